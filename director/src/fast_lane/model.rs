//! A Rust model of the XDP program in `bpf/fast_lane.h`, used in simulations and to test the program against it.
#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use super::layout::{CLEAR, DONE, PATIENCE, QUEUE, control, word};
use super::quick::Glance;
use super::{FastLane, TICKETED};

/// What the program does with a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Passage {
    /// The packet was rewritten and is sent.
    Forwarded,
    /// The packet is passed to the worker. It has a ticket if its direction has a flow entry or may get one.
    Up(Option<u32>),
}

impl FastLane {
    /// Processes a frame for this director that arrived on `queue`, exactly as the XDP program would.
    pub fn pass(&self, queue: u32, frame: &mut [u8], now_ms: u64) -> Passage {
        self.try_pass(queue, frame, now_ms).unwrap_or(Passage::Up(None))
    }

    fn try_pass(&self, queue: u32, frame: &mut [u8], now_ms: u64) -> Option<Passage> {
        let mut glance = Glance::at(frame)?;
        self.prefetch(&mut glance);
        let told = |what: usize| self.memory.control.get()[what].load(Ordering::Acquire);
        let station = told(control::STATION).to_ne_bytes();
        if station != [0; 8] && frame.first_chunk::<6>()? != station.first_chunk::<6>()? {
            return None;
        }
        let queue = self.memory.queues.get().get(queue as usize * QUEUE..)?.get(..QUEUE)?;
        let next_ticket = || (queue[0].fetch_add(1, Ordering::Relaxed) + 1) as u32;
        let Some(line) = self.find(&glance) else { return Some(Passage::Up(Some(next_ticket()))) };
        let open = u64::from(line.generation()) == told(control::GENERATION)
            && told(control::LEASE) > now_ms;
        let hop = self.fits(&glance, &line, frame).filter(|_| open);
        let order = &line.words[word::ORDER];
        let before = order.load(Ordering::Acquire);
        let done = queue[DONE].load(Ordering::Acquire);
        let kind = before & 0xff << 32;
        let last = if kind == TICKETED { before } else { queue[0].load(Ordering::Relaxed) };
        let has_left = (done as u32).wrapping_sub(last as u32).cast_signed() >= 0;
        let may_be_parked = kind != TICKETED && done >> 32 != 0;
        let follows = has_left && !may_be_parked || before >> 40 >= PATIENCE;
        let Some(hop) = hop.filter(|_| kind == CLEAR || follows) else {
            let ticket = next_ticket();
            let in_a_row = if kind == TICKETED { (before >> 40) + 1 } else { 0 };
            order.store(in_a_row << 40 | TICKETED | u64::from(ticket), Ordering::Relaxed);
            return Some(Passage::Up(Some(ticket)));
        };
        order.store(CLEAR, Ordering::Relaxed);
        let bytes = glance.bytes();
        let (from_backend, account) = FastLane::apply(&glance, &line, hop, frame, now_ms)?;
        let side = usize::from(from_backend);
        let tally = self.memory.tallies.get();
        tally[side].fetch_add(1, Ordering::Relaxed);
        tally[2 + side].fetch_add(bytes, Ordering::Relaxed);
        self.traffic().count(account, from_backend, bytes);
        Some(Passage::Forwarded)
    }
}
