//! Admits new flows and chooses their backends, and chooses another backend when a flow's backend has failed.

pub(super) mod backend_choice;
mod choice;
pub(super) mod dead_backend;
mod draining_backend;
mod fenced_backend;
mod handshake;
mod hashed_ack;
mod hashed_syn;
mod holding;
pub(super) mod inspection;
mod limits;
pub(super) mod open_session;
mod overload;
pub(super) mod prediction;
pub(super) mod time_wait;
mod udp_replies;
