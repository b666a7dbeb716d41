//! Runs the proxy.

fn main() {}
