//! Models the XDP program of `bpf/fast_lane.h` in Rust. Simulations use the model, and tests compare the real program
//! with the model.
#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use super::layout::{
    CARD_QUEUES, CLEAR, DONE, MAX_IN_A_ROW, QUEUE_WORDS, TICKETED, UNKNOWN, control, word,
};
use super::{FastLane, Notice, ParsedHeaders};
use crate::wire::frame::{Frame, HEADROOM};
use crate::wire::{ethernet, tcp, tcp_fields};
use crate::xdp::MAX_QUEUES;

/// The action that the XDP program takes for a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum XdpOutcome {
    /// The packet was rewritten and is sent.
    Forwarded,
    /// The packet is passed to the worker. The packet gets a ticket if its flow has a flow entry or may get one later.
    ToWorker(Option<u32>),
}

impl FastLane {
    /// Processes a frame that arrived on `queue`, exactly as the XDP program would. If `queue` is a hash bucket rather
    /// than a receive queue, the frame counts as arriving at the first interface's tc hook.
    pub fn run_model(&self, queue: u32, frame: &mut Vec<u8>, now_ms: u64) -> XdpOutcome {
        let len = frame.len();
        frame.splice(..0, [0; HEADROOM]);
        let mut in_chunk = Frame::new(frame, HEADROOM, len);
        let outcome = self.try_run_model(queue, &mut in_chunk, now_ms);
        let start = in_chunk.offset();
        frame.drain(..start);
        outcome.unwrap_or(XdpOutcome::ToWorker(None))
    }

    fn try_run_model(&self, queue: u32, frame: &mut Frame<'_>, now_ms: u64) -> Option<XdpOutcome> {
        let headers = ParsedHeaders::parse(frame.packet())?;
        let read_control = |index: usize| self.memory.control.get()[index].load(Ordering::Acquire);
        let is_tc = queue >= CARD_QUEUES;
        let port = (queue / MAX_QUEUES) as u8;
        let mac = self.port(if is_tc { 0 } else { port }).mac;
        if mac != [0; 6] && *frame.packet().first_chunk()? != mac {
            return None;
        }
        let worker = if is_tc { queue - CARD_QUEUES } else { queue % MAX_QUEUES } % self.workers();
        let ring = self.notice_rings(worker).next().filter(|ring| ring.has_room(now_ms));
        let queue =
            self.memory.queues.get().get(queue as usize * QUEUE_WORDS..)?.get(..QUEUE_WORDS)?;
        let next_ticket = || (queue[0].fetch_add(1, Ordering::Relaxed) + 1) as u32;
        let found = self.find(&headers.key, self.hash(&headers.key));
        let Some(entry) = found.and_then(|found| self.read::<false>(found, &headers.key)) else {
            return Some(XdpOutcome::ToWorker(Some(next_ticket())));
        };
        let open = entry.has_generation(read_control(control::GENERATION) as u32)
            && read_control(control::LEASE) > now_ms;
        let to = entry.rewrite.hop.port();
        let can_send = if is_tc {
            self.port(to).index != 0
        } else {
            to % crate::port::COUNT == port || to < crate::port::COUNT && self.port(to).accepts_xdp
        };
        let step = self.admit(&headers, &entry, frame, is_tc);
        let step = step.filter(|step| open && can_send && (step.events == 0 || ring.is_some()));
        let order = &entry.words[word::ORDER];
        let set_order = |new: u32| {
            let with_low_half = |word: u64| Some(word >> 32 << 32 | u64::from(new));
            let _ = order.try_update(Ordering::Relaxed, Ordering::Relaxed, with_low_half);
        };
        let pass = |in_a_row: u32| {
            let ticket = next_ticket();
            set_order((in_a_row.min(MAX_IN_A_ROW) + 1) * TICKETED + ticket % TICKETED);
            Some(XdpOutcome::ToWorker(Some(ticket)))
        };
        let before = order.load(Ordering::Acquire) as u32;
        let done = queue[DONE].load(Ordering::Acquire);
        let sent = queue[0].load(Ordering::Relaxed) as u32;
        let in_flight = sent.wrapping_sub(done as u32).cast_signed();
        let in_order = match before {
            CLEAR => true,
            UNKNOWN => in_flight <= 0 && done >> 32 == 0,
            _ => {
                in_flight <= i32::from(sent.wrapping_sub(before) as u16)
                    || before / TICKETED > MAX_IN_A_ROW
            }
        };
        let Some(step) = step.filter(|_| in_order) else { return pass(before / TICKETED) };
        set_order(CLEAR);
        if let Some(mss) = step.new_mss {
            let start = ethernet::HEADER_LEN + headers.packet().header_len;
            let segment = frame.packet_mut().get_mut(start..)?;
            tcp_fields::overwrite(segment, tcp::HEADER_LEN + 2, &mss.to_be_bytes())?;
        }
        let end = FastLane::forward_eligible(&headers, &entry, frame, now_ms)?;
        if step.events != 0 {
            self.progress(entry.slot())?.record(step.events, entry.rewrite.from_backend, end);
            ring?.write(Notice { slot: entry.slot(), offer: step.offer });
        }
        self.resolve_aliases(frame.packet_mut());
        let bytes = (ethernet::HEADER_LEN + entry.rewrite.new_len(&headers.packet())) as u64;
        let from_backend = entry.rewrite.from_backend;
        let side = usize::from(from_backend);
        let cpu_stats = self.memory.cpu_stats.get();
        cpu_stats[side].fetch_add(1, Ordering::Relaxed);
        cpu_stats[2 + side].fetch_add(bytes, Ordering::Relaxed);
        self.traffic().count(entry.counter_slot, from_backend, bytes);
        Some(XdpOutcome::Forwarded)
    }
}
