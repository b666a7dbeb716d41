//! Assigns clients to backends: for new flows, and again when a backend has failed.

pub(super) mod dead_backend;
pub(super) mod open_session;
