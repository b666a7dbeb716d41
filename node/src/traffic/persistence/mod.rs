//! Keeps the bindings of session persistence equal on all directors.
//!
//! [`exchange`] decides what to broadcast and when to copy another director's bindings, and [`claims`] decides which
//! director arbitrates for a new client. Those two modules do no I/O. [`service`] exchanges the [`messages`], and
//! [`saved`] keeps the bindings of a cluster's only director across its restarts.

pub mod claims;
pub mod exchange;
pub mod messages;
pub mod saved;
pub mod selection;
pub mod service;
