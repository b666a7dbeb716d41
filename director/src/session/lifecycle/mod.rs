//! Implements the life cycle of a session on one director: opening, port reuse, expiry and removal.

pub(super) mod adoption;
pub(super) mod binding;
mod endpoint_probes;
pub(super) mod finished;
mod flow_timeout;
pub(super) mod forced_removal;
mod half_closed;
mod holding;
pub(super) mod idle_expiry;
pub(super) mod open;
mod outage;
pub(super) mod port_reuse;
mod proposals;
pub(super) mod room;
mod split_handshake;
pub(super) mod sweep;
pub(super) mod syn_flood;
pub(super) mod tentative;
pub(super) mod unreported_closes;
