//! Defines the verdict that the packet core gives a frame.

use crate::drop_reason::DropReason;
pub use crate::wire::frame::{Frame, HEADROOM};

/// The outcome of processing a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Send the frame. It was rewritten in place, or a reply was built in its place.
    Transmit,
    /// Drop the frame. The drop is counted under this reason.
    Drop(DropReason),
    /// The packet was copied into a buffer, where it waits until its session is available. The frame may be reused.
    Parked,
}

/// A callback for the frames that the core emits outside a batch: packets that have waited, and segments of its own. The
/// callback borrows the frame and receives the frame's verdict ([`Verdict::Transmit`] or [`Verdict::Drop`]).
pub type Release<'r> = dyn FnMut(&mut Frame<'_>, Verdict) + 'r;

/// Passes a frame to `release`, unless its packet waits again.
pub(crate) fn emit(release: &mut Release<'_>, frame: &mut Frame<'_>, verdict: Verdict) {
    if verdict != Verdict::Parked {
        release(frame, verdict);
    }
}
