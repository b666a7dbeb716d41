//! This file exists only because Cargo requires every package to have a target.

fn main() {}
