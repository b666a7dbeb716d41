//! Chooses a backend for each new flow, and chooses another one when the flow's backend has failed.

pub(super) mod dead_backend;
pub(super) mod open_session;
