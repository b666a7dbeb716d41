//! Keeps the bindings of session persistence equal on all directors. A *binding* assigns a client to a backend.
//!
//! [`exchange`] decides what to broadcast and when to copy another director's bindings, and [`claims`] decides which
//! director arbitrates for a new client. Those two modules do no I/O. [`service`] performs the I/O, [`operator`] lists
//! and clears bindings, and [`saved`] keeps the bindings of a cluster's only director across its restarts.

pub mod claims;
pub mod exchange;
pub mod operator;
pub mod saved;
pub mod service;
