//! Compares a segment's sequence numbers with those that a session has recorded. These functions change nothing.

pub(super) mod handshake;
pub(super) mod idle;
pub(super) mod matching;
