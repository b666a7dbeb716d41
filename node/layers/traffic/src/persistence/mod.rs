//! Keeps the bindings of session persistence equal on all directors.
//!
//! [`exchange`] decides what to broadcast and when to copy another director's bindings, and [`claims`] decides which
//! director arbitrates for a new client. Those two modules do no I/O. [`service`] exchanges the [`messages`]. In a
//! cluster of one director, [`saved`] preserves the bindings across restarts.

pub mod claims;
pub mod exchange;
pub mod messages;
pub mod saved;
pub mod selection;
pub mod service;
