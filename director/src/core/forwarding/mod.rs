//! Forwards the packets of known sessions.

pub(super) mod fast_lane_admission;
pub(super) mod fast_lane_forwarding;
pub(super) mod forward;
pub(super) mod fragment;
pub(super) mod fragmenter;
pub(super) mod general_path;
pub(super) mod listener_edits;
pub(super) mod proxy_guard;
