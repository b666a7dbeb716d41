//! Implements a minimal forwarder, which swaps a frame's MAC addresses and sends the frame back.

use holdfast_director::core::{DropReason, Frame, Verdict};
use holdfast_director::worker::{PacketCore, SendPacket};

/// A stateless stand-in for the director's packet processing. It sends every frame back.
pub struct Reflector;

impl PacketCore for Reflector {
    fn process(&mut self, _now_ns: u64, frames: &mut [Frame<'_>], verdicts: &mut [Verdict]) {
        for (frame, verdict) in frames.iter_mut().zip(verdicts) {
            if let Some(macs) = frame.packet_mut().get_mut(..12) {
                macs.rotate_left(6);
                *verdict = Verdict::Transmit;
            }
        }
    }

    fn run_pending(&mut self, _now_ns: u64, _received: usize, _send: &mut SendPacket<'_>) {}

    fn has_waiting_packets(&self) -> bool {
        false
    }

    fn on_unsent(&mut self, _reason: DropReason) {}

    fn on_discarded(&mut self, _frames: u64, _bytes: u64) {}
}
