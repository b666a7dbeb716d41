//! Provides the functions that are fuzzed. Each function takes arbitrary bytes and panics only if the director violates
//! an invariant. Both the libFuzzer targets and the corpus replay in `cargo test` call these functions.

pub mod oracle;
pub mod parsers;
mod reference;
pub mod script;
pub mod setup;
pub mod traffic;
