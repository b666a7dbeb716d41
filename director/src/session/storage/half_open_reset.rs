//! Defines a pending reset of a backend, which both an eviction and a duplicate session can cause.
#![forbid(unsafe_code)]

use holdfast_schema::flow::FlowKey;

use crate::counter_slots::CounterSlot;

/// The backend's side of a half-open connection that is to be reset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HalfOpenReset {
    /// The flow key from the backend to the LIP.
    pub reply: FlowKey,
    /// The sequence number to send. A reset uses the number that the backend expects next, and a probe uses the number
    /// of the original SYN.
    pub seq: u32,
    /// Whether to repeat the SYN instead of sending a reset, to learn whether the connection is still half-open.
    pub is_probe: bool,
    /// The index of the counters for the session's listener and backend. `None` if this reset follows a probe that was
    /// already counted.
    pub(crate) counter_slot: Option<CounterSlot>,
}
