//! Handles packets whose session is unknown, possibly stale or duplicated. These packets wait while the director
//! queries the other directors or probes the connection's client and backend.

pub(super) mod duplicate_session;
pub(super) mod miss;
pub(super) mod revalidation;
pub(super) mod tcp_probe;
pub(super) mod unknown_session;
pub(super) mod waiting_release;
pub(super) mod waiting_room;
