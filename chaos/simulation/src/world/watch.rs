//! Traces how each director's record of the watched session changes. The user selects that session to debug a run.

use super::World;
use super::trace_event::TraceEvent;
use crate::plan::forwarding;

impl World {
    /// Adds a director's record of the watched session to the trace if the record has changed.
    pub(super) fn trace_watched(&mut self, id: u32) {
        let Some(flow) = self.plan.watch else { return };
        let now_us = self.queue.now_us();
        let director = &self.directors[id as usize - 1];
        let now_ms = director.clock.local_us(now_us) / 1_000;
        let Some(process) = &director.process else { return };
        let mut known = Vec::new();
        process.table.inspection().for_each(now_ms, |record, acknowledged| {
            if forwarding::encode_socket(record.key.source()) == flow {
                let stored = if acknowledged { ", stored" } else { "" };
                known.push(format!(
                    "{} created by {}, counter {} ({:?}, owner {}{stored})",
                    record.reply,
                    record.incarnation.creator,
                    record.incarnation.counter & 0xffff_ffff,
                    record.flags,
                    record.owner
                ));
            }
        });
        let text = if known.is_empty() { "none".to_owned() } else { known.join("; ") };
        let before = self.watched.insert(id, text.clone());
        if before.is_some_and(|before| before != text) {
            self.trace.annotate(now_us, flow, TraceEvent::RecordChanged(id, text));
        }
    }
}
