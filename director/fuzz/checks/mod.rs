//! The fuzzed functions. Each takes any bytes and panics only if the director violates an invariant. The libFuzzer
//! targets and the replay of the corpus in `cargo test` share them.

pub mod oracle;
pub mod parsers;
mod reference;
pub mod script;
pub mod setup;
pub mod traffic;
