//! Forwards the packets of known sessions.

mod admit;
pub(super) mod fast_lane_admission;
pub(super) mod fast_lane_forwarding;
pub(super) mod forward;
pub(super) mod fragment;
pub(super) mod fragmenter;
pub(super) mod listener_edits;
pub(super) mod notices;
pub(super) mod proxy_guard;
mod send;
mod track;
mod tunnel_errors;
