//! Captures the packets that the workers receive, send and drop.
//!
//! A capture lends each worker a *tap*, which copies matching frames into preallocated rings. The XDP program takes no
//! part: the matching sessions leave the fast lane for the duration of the capture.
//!
//! The CLI reads each director's packets separately, so a failed director does not delay the others. A capture runs
//! under a lease, which each read renews. Reads are small and paced, because they share a connection with session
//! queries.
#![forbid(unsafe_code)]

mod tap;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use holdfast_schema::inspect::CaptureStage;
use parking_lot::Mutex;

use crate::core::Verdict;
use crate::fast_lane::FastLane;
use crate::hook::Hook;
use crate::inspect::{Filter, SessionFacts};
use crate::session::SessionTable;
use crate::tables::ForwardingTables;
use tap::Reader;
pub(crate) use tap::Tap;

/// The buffer for the frames of all workers together, and the least that one worker gets.
const BUFFER_BYTES: usize = 16 << 20;
const MIN_WORKER_BYTES: usize = 1 << 20;

/// How long to wait for the workers to start or stop copying frames for a capture.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// The description of a captured frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Record {
    /// The time of CLOCK_MONOTONIC.
    pub time_ns: u64,
    /// The point of capture.
    pub stage: CaptureStage,
    /// The packet core's decision.
    pub verdict: Verdict,
    /// The frame's full length.
    pub length: u32,
    /// The frame's session, after the frame was processed.
    pub session: Option<SessionFacts>,
}

/// The reason why a capture cannot start.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CaptureError {
    /// A director runs one capture at a time.
    #[error("another capture is running")]
    Busy,
    /// A worker did not take its tap.
    #[error("a worker does not respond")]
    Stalled,
}

/// The place where a capture and a worker hand over a tap. The worker neither allocates nor frees the tap.
#[derive(Default)]
pub(crate) struct TapSlot {
    pub(crate) wake: Hook,
    wanted: AtomicBool,
    /// The tap, while the worker does not hold it.
    parked: Mutex<Option<Box<Tap>>>,
}

impl std::fmt::Debug for TapSlot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TapSlot").field("wanted", &self.wanted).finish_non_exhaustive()
    }
}

impl TapSlot {
    /// Takes or returns the worker's tap if a capture has started or ended, and then passes the new filter to `changed`.
    #[inline]
    pub(crate) fn follow(&self, held: &mut Option<Box<Tap>>, changed: impl FnOnce(Option<Filter>)) {
        if self.wanted.load(Ordering::Acquire) != held.is_some()
            && let Some(mut parked) = self.parked.try_lock()
        {
            match held.take() {
                Some(tap) => *parked = Some(tap),
                None => *held = parked.take(),
            }
            changed(held.as_ref().map(|tap| tap.filter().clone()));
        }
    }
}

/// A running capture. Dropping it ends the capture.
pub struct Capture {
    /// The workers' slots. The list is empty once the capture has stopped.
    slots: Vec<Arc<TapSlot>>,
    readers: Vec<Reader>,
    lost: Arc<AtomicU64>,
    fast_lane: Option<Arc<FastLane>>,
    /// `None` once the capture has stopped.
    filter: Option<Arc<Filter>>,
}

impl Capture {
    pub(crate) fn start(
        slots: Vec<Arc<TapSlot>>,
        filter: &Filter,
        snap_length: usize,
        sessions: &SessionTable,
        tables: &ForwardingTables,
    ) -> Result<Capture, CaptureError> {
        let bytes = (BUFFER_BYTES / slots.len().max(1)).max(MIN_WORKER_BYTES);
        let mut capture = Capture {
            slots: Vec::new(),
            readers: Vec::new(),
            lost: Arc::default(),
            fast_lane: sessions.fast_lane().cloned(),
            filter: Some(Arc::new(filter.clone())),
        };
        for slot in slots {
            let (tap, reader) = Tap::new(filter.clone(), snap_length, bytes, capture.lost.clone());
            let mut parked = slot.parked.lock();
            if slot.wanted.swap(true, Ordering::AcqRel) {
                return Err(CaptureError::Busy);
            }
            *parked = Some(Box::new(tap));
            drop(parked);
            capture.slots.push(slot);
            capture.readers.push(reader);
        }
        if !capture.wait_for_workers(true) {
            return Err(CaptureError::Stalled);
        }
        // From now on no worker adds a matching session to the fast lane, so this scan finds all of them.
        sessions.flow_entries().pause_where(|_, session| filter.matches_session(tables, session));
        Ok(capture)
    }

    /// The filter, for as long as the capture runs.
    pub(crate) fn running_filter(&self) -> Weak<Filter> {
        self.filter.as_ref().map(Arc::downgrade).unwrap_or_default()
    }

    /// Waits until all workers hold their taps, or until none does. Returns false after a timeout.
    fn wait_for_workers(&self, holding: bool) -> bool {
        let deadline = Instant::now() + HANDOVER_TIMEOUT;
        while self.slots.iter().any(|slot| slot.parked.lock().is_none() != holding) {
            if Instant::now() >= deadline {
                return false;
            }
            self.slots.iter().for_each(|slot| slot.wake.call());
            std::thread::sleep(Duration::from_millis(1));
        }
        true
    }

    /// Stops capturing, and blocks until the workers have stopped. The buffered frames can still be taken. Each session
    /// returns to the fast lane with its next packet.
    pub fn stop(&mut self) {
        self.filter = None;
        self.slots.iter().for_each(|slot| slot.wanted.store(false, Ordering::Release));
        // A stalled worker returns its tap later, and the next capture frees it.
        self.wait_for_workers(false);
        self.slots.drain(..).for_each(|slot| *slot.parked.lock() = None);
    }

    /// Takes the oldest buffered frame.
    pub fn take(&mut self) -> Option<(Record, Vec<u8>)> {
        let waiting = self.readers.iter_mut().filter_map(|r| Some((r.next_time_ns()?, r)));
        let (record, mut frame) = waiting.min_by_key(|(time_ns, _)| *time_ns)?.1.take()?;
        if let Some(fast_lane) = &self.fast_lane {
            fast_lane.resolve_aliases(&mut frame);
        }
        Some((record, frame))
    }

    /// The number of matching frames that did not fit in the buffer.
    pub fn lost(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        self.stop();
    }
}
