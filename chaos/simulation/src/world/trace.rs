//! Records the trace of a run. The trace has a hash of all events, which shows whether two runs were identical. It also
//! keeps the last events of every flow (the traffic of one client socket) for the failure report.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write;
use std::hash::{Hash, Hasher};

/// Number of events that are kept per flow.
const MAX_FLOW_EVENTS: usize = 60;

/// Number of global events (those that belong to no flow) that are kept.
const MAX_GLOBAL_EVENTS: usize = 200;

/// A client socket, encoded as an integer.
pub type FlowId = u64;

/// A trace event. It is formatted only on demand.
pub trait Note: Hash + std::fmt::Display {}

impl<T: Hash + std::fmt::Display> Note for T {}

/// A hash that is the same on every platform (FNV-1a over 64-bit words).
struct StableHasher(u64);

impl Hasher for StableHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.write_u64(u64::from_le_bytes(word));
        }
    }

    fn write_u64(&mut self, word: u64) {
        self.0 = (self.0 ^ word).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23);
    }

    fn write_u8(&mut self, n: u8) {
        self.write_u64(n.into());
    }

    fn write_u16(&mut self, n: u16) {
        self.write_u64(n.into());
    }

    fn write_u32(&mut self, n: u32) {
        self.write_u64(n.into());
    }

    fn write_usize(&mut self, n: usize) {
        self.write_u64(n as u64);
    }
}

/// The trace of a run.
pub struct Trace<N> {
    hash: StableHasher,
    events: u64,
    flows: BTreeMap<FlowId, VecDeque<(u64, N)>>,
    watched: Option<FlowId>,
    /// The flow that most recently had an event.
    latest: Option<FlowId>,
    global: VecDeque<(u64, N)>,
}

impl<N> Default for Trace<N> {
    fn default() -> Trace<N> {
        Trace {
            hash: StableHasher(0xcbf2_9ce4_8422_2325),
            events: 0,
            flows: BTreeMap::new(),
            watched: None,
            latest: None,
            global: VecDeque::new(),
        }
    }
}

fn push_bounded<N>(ring: &mut VecDeque<(u64, N)>, limit: usize, event: (u64, N)) {
    if ring.len() == limit {
        ring.pop_front();
    }
    ring.push_back(event);
}

impl<N: Note> Trace<N> {
    /// Selects the watched flow. The trace keeps all events of that flow instead of only the last ones.
    pub fn watch(&mut self, flow: Option<FlowId>) {
        self.watched = flow;
    }

    /// Adds a note to the trace of the watched flow. The note affects neither the hash nor the event count.
    pub fn annotate(&mut self, now_us: u64, flow: FlowId, note: N) {
        self.flows.entry(flow).or_default().push_back((now_us, note));
    }

    /// Records an event of a flow, or a global event if `flow` is `None`.
    pub fn note(&mut self, now_us: u64, flow: Option<FlowId>, note: N) {
        self.events += 1;
        self.hash.write_u64(now_us);
        note.hash(&mut self.hash);
        self.latest = flow.or(self.latest);
        match flow {
            Some(flow) => {
                let limit = if self.watched == Some(flow) { usize::MAX } else { MAX_FLOW_EVENTS };
                push_bounded(self.flows.entry(flow).or_default(), limit, (now_us, note));
            }
            None => {
                let limit = if self.watched.is_some() { usize::MAX } else { MAX_GLOBAL_EVENTS };
                push_bounded(&mut self.global, limit, (now_us, note));
            }
        }
    }

    /// Returns the hash of all events so far and the number of those events.
    pub fn hash(&self) -> (u64, u64) {
        (self.hash.finish(), self.events)
    }

    /// Returns the flow that most recently had an event.
    pub fn latest(&self) -> Option<FlowId> {
        self.latest
    }

    /// Formats the last events of a flow, merged with the global events.
    pub fn format(&self, flow: Option<FlowId>) -> String {
        let flow_events = flow.and_then(|flow| self.flows.get(&flow)).into_iter().flatten();
        let from_us = flow_events.clone().next().map_or(0, |(at, _)| *at);
        let mut events: Vec<_> =
            flow_events.chain(self.global.iter().filter(|(at, _)| *at >= from_us)).collect();
        events.sort_by_key(|(at, _)| *at);
        let mut text = String::new();
        for (at_us, note) in events {
            // Writing to a string does not fail.
            let _ = writeln!(text, "  {:>12.6} s  {note}", *at_us as f64 / 1e6);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_depends_on_order_and_time_of_events() {
        let hash = |notes: &[(u64, &'static str)]| {
            let mut trace = Trace::default();
            for (at, note) in notes.iter() {
                trace.note(*at, None, *note);
            }
            trace.hash()
        };
        assert_eq!(hash(&[(1, "a"), (2, "b")]), hash(&[(1, "a"), (2, "b")]));
        assert_ne!(hash(&[(1, "a"), (2, "b")]), hash(&[(1, "b"), (2, "a")]));
        assert_ne!(hash(&[(1, "a")]), hash(&[(2, "a")]));
    }

    #[test]
    fn flow_trace_includes_global_events() {
        let mut trace = Trace::default();
        trace.note(1, None, "long ago");
        trace.note(2, Some(7), "first");
        trace.note(3, Some(8), "of another");
        trace.note(4, None, "fault");
        let text = trace.format(Some(7));
        assert!(text.contains("first") && text.contains("fault"));
        assert!(!text.contains("another") && !text.contains("long ago"));
        assert_eq!(trace.latest(), Some(8));
    }
}
