//! Handles three kinds of packets: those whose session is unknown, those whose session may be stale, and those whose
//! connection may have a second session on another director. These packets wait while the director queries the other
//! directors, or asks the connection's client and backend for their sequence numbers.

mod confirmation;
pub(super) mod denials;
pub(super) mod duplicate_session;
pub(super) mod kinds;
pub(super) mod limiter;
pub(super) mod miss;
pub(super) mod revalidation;
pub(super) mod tcp_probe;
pub mod tuning;
pub(super) mod unknown_session;
mod waiting_entry;
pub(super) mod waiting_release;
pub(super) mod waiting_room;
