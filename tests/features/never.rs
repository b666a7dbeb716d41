//! Cargo requires a target.

fn main() {}
