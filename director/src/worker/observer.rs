//! Observes a worker's packets for `holdfast explain` and `holdfast capture`: it records drops in the worker's journal,
//! and passes frames to the tap of a running capture.

use std::sync::Arc;

use holdfast_schema::flow::{FlowKey, Protocol};

use crate::capture::{Tap, TapSlot};
use crate::core::{Core, DropReason, Frame, Verdict};
use crate::inspect::{Headers, Journal};
use crate::session::SessionTable;
use crate::tables::ForwardingTables;
use crate::xdp::monotonic_ns;

/// The maximum number of drops that are recorded in one millisecond. It bounds the cost in a flood.
const DROPS_PER_MS: u32 = 32;

pub(crate) struct Observer {
    sessions: Arc<SessionTable>,
    journal: Arc<Journal>,
    slot: Arc<TapSlot>,
    tap: Option<Box<Tap>>,
    /// The current millisecond, and the number of drops that were recorded in it.
    recorded: (u64, u32),
}

impl Observer {
    pub(crate) fn new(
        sessions: Arc<SessionTable>,
        journal: Arc<Journal>,
        slot: Arc<TapSlot>,
    ) -> Observer {
        Observer { sessions, journal, slot, tap: None, recorded: (0, 0) }
    }

    /// Starts or stops capturing, if a capture has started or ended. Call this method between batches.
    #[inline]
    pub(crate) fn follow_capture(&mut self, core: &mut Core) {
        self.slot.follow(&mut self.tap, |filter| core.set_captured(filter));
    }

    #[inline]
    pub(crate) fn before_batch(&mut self, frames: &[Frame<'_>]) {
        if let Some(tap) = &mut self.tap {
            tap.before_batch(frames, monotonic_ns());
        }
    }

    #[inline]
    pub(crate) fn after_batch(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        frames: &[Frame<'_>],
        verdicts: &[Verdict],
    ) {
        if let Some(tap) = &mut self.tap {
            tap.after_batch((tables, &self.sessions), frames, verdicts, monotonic_ns());
        }
        for (frame, verdict) in frames.iter().zip(verdicts) {
            if let Verdict::Drop(reason) = verdict
                && !self.record_drop(frame.packet(), *reason, now_ns)
            {
                break;
            }
        }
    }

    /// Observes a frame that has left the waiting room, or that the director created.
    pub(crate) fn released(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        frame: &[u8],
        verdict: Verdict,
    ) {
        if let Some(tap) = &mut self.tap {
            tap.released((tables, &self.sessions), frame, verdict, monotonic_ns());
        }
        if let Verdict::Drop(reason) = verdict {
            self.record_drop(frame, reason, now_ns);
        }
    }

    /// Records a drop under the address of its client. Returns false if this millisecond's budget is used up.
    #[cold]
    fn record_drop(&mut self, frame: &[u8], reason: DropReason, now_ns: u64) -> bool {
        let now_ms = now_ns / 1_000_000;
        if self.recorded.0 != now_ms {
            self.recorded = (now_ms, 0);
        }
        if self.recorded.1 == DROPS_PER_MS {
            return false;
        }
        self.recorded.1 += 1;
        let Some(headers) = Headers::parse(frame) else { return true };
        let (key, from_backend) = match (headers.session_of_received(&self.sessions), headers.flow)
        {
            (Some(session), flow) => (session.key, flow == Some(session.reply)),
            (None, Some(flow)) => (flow, false),
            (None, None) => {
                let Some(protocol) = Protocol::from_number(headers.protocol) else { return true };
                let (src, dst) = (headers.src, headers.dst);
                (FlowKey { src, dst, src_port: 0, dst_port: 0, protocol }, false)
            }
        };
        self.journal.record_drop(&key, reason, from_backend, now_ns);
        true
    }
}
