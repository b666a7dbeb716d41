//! Forwards the packets of known sessions, and decides which sessions the fast lane may forward.

mod admit;
mod confirmation;
mod fast_lane_admission;
pub(super) mod fast_lane_forwarding;
mod forward;
pub(super) mod fragment;
pub(super) mod fragmenter;
mod listener_edits;
pub(super) mod notices;
pub(super) mod proxy_guard;
pub(super) mod requests;
mod send;
mod track;

use crate::fast_lane::Notice;
use crate::inspect::Filter;

/// The part of the core that forwards packets with their sessions.
pub(crate) struct Forwarding {
    /// The filter of the running capture, whose sessions must not enter the fast lane.
    captured: Option<Filter>,
    /// The fast lane's notices that were read, and the ring at which the next reading begins.
    notices: Vec<Notice>,
    next_ring: usize,
    /// The last time at which this worker read a notice, or left a handshake to the fast lane.
    handshake_ns: u64,
}

impl Forwarding {
    pub(crate) fn new() -> Forwarding {
        Forwarding {
            captured: None,
            notices: Vec::with_capacity(notices::MAX_NOTICES),
            next_ring: 0,
            handshake_ns: 0,
        }
    }

    pub(crate) fn set_captured(&mut self, filter: Option<Filter>) {
        self.captured = filter;
    }

    pub(crate) fn handshake_ns(&self) -> u64 {
        self.handshake_ns
    }
}
