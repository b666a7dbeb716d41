//! Packets whose session is unknown, possibly stale or duplicated: they wait while other directors are queried or the
//! connection's ends are probed.

pub(super) mod duplicate_session;
pub(super) mod miss;
pub(super) mod revalidation;
pub(super) mod tcp_probe;
pub(super) mod unknown_session;
pub(super) mod waiting_release;
pub(super) mod waiting_room;
