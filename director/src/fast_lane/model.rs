//! Models the XDP program of `bpf/fast_lane.h` in Rust. Simulations use the model, and tests compare the real program
//! with the model.
//!
//! The XDP program forwards packets of established sessions inside the kernel (the *fast lane*), and passes other
//! packets to a worker thread. A *flow entry* holds the key to match and the rewrite to apply for one direction of a
//! session. A *ticket* is a serial number that the program prepends to a packet that it passes to the worker. The
//! worker reports the ticket once it has finished with the packet, so that later packets do not overtake that packet.
#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use super::forward::ParsedHeaders;
use super::layout::{CLEAR, DONE, MAX_IN_A_ROW, QUEUE_WORDS, control, word};
use super::{FastLane, TICKETED};

/// The action that the XDP program takes for a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum XdpOutcome {
    /// The packet was rewritten and is sent.
    Forwarded,
    /// The packet is passed to the worker. The packet gets a ticket if its flow has a flow entry or may get one later.
    ToWorker(Option<u32>),
}

impl FastLane {
    /// Processes a frame for this director that arrived on `queue`, exactly as the XDP program would.
    pub fn run_model(&self, queue: u32, frame: &mut [u8], now_ms: u64) -> XdpOutcome {
        self.try_run_model(queue, frame, now_ms).unwrap_or(XdpOutcome::ToWorker(None))
    }

    fn try_run_model(&self, queue: u32, frame: &mut [u8], now_ms: u64) -> Option<XdpOutcome> {
        let mut headers = ParsedHeaders::parse(frame)?;
        self.prefetch(&mut headers);
        let read_control = |index: usize| self.memory.control.get()[index].load(Ordering::Acquire);
        let mac = read_control(control::MAC).to_ne_bytes();
        if mac != [0; 8] && frame.first_chunk::<6>()? != mac.first_chunk::<6>()? {
            return None;
        }
        let queue =
            self.memory.queues.get().get(queue as usize * QUEUE_WORDS..)?.get(..QUEUE_WORDS)?;
        let next_ticket = || (queue[0].fetch_add(1, Ordering::Relaxed) + 1) as u32;
        let Some(entry) = self.find(&headers) else {
            return Some(XdpOutcome::ToWorker(Some(next_ticket())));
        };
        let open = u64::from(entry.generation()) == read_control(control::GENERATION)
            && read_control(control::LEASE) > now_ms;
        let hop = self.eligible_hop(&headers, &entry, frame).filter(|_| open);
        let order = &entry.words[word::ORDER];
        let before = order.load(Ordering::Acquire);
        let done = queue[DONE].load(Ordering::Acquire);
        let kind = before & 0xff << 32;
        let last = if kind == TICKETED { before } else { queue[0].load(Ordering::Relaxed) };
        let has_left = (done as u32).wrapping_sub(last as u32).cast_signed() >= 0;
        let may_be_parked = kind != TICKETED && done >> 32 != 0;
        let in_order = has_left && !may_be_parked || before >> 40 >= MAX_IN_A_ROW;
        let Some(hop) = hop.filter(|_| kind == CLEAR || in_order) else {
            let ticket = next_ticket();
            let in_a_row = if kind == TICKETED { (before >> 40) + 1 } else { 0 };
            order.store(in_a_row << 40 | TICKETED | u64::from(ticket), Ordering::Relaxed);
            return Some(XdpOutcome::ToWorker(Some(ticket)));
        };
        order.store(CLEAR, Ordering::Relaxed);
        let bytes = headers.bytes();
        let (from_backend, counter_slot) = FastLane::apply(&headers, &entry, hop, frame, now_ms)?;
        let side = usize::from(from_backend);
        let cpu_stats = self.memory.cpu_stats.get();
        cpu_stats[side].fetch_add(1, Ordering::Relaxed);
        cpu_stats[2 + side].fetch_add(bytes, Ordering::Relaxed);
        self.traffic().count(counter_slot, from_backend, bytes);
        Some(XdpOutcome::Forwarded)
    }
}
