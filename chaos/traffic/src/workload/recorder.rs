//! Keeps the records of all connections of one client process.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;

use tokio::sync::Notify;

use super::messages::{ConnectionCounts, Flow};
use super::record::{Cohort, Record, SilenceLimits, Transport};
use crate::clock::now_ms;

/// All connection records of this process. The process's tasks share the records and all run on one thread.
#[derive(Clone, Default)]
pub struct Recorder {
    entries: Rc<RefCell<Vec<Entry>>>,
    /// The offset that is added to the record IDs to make them unique across processes.
    base: u64,
}

struct Entry {
    record: Record,
    wake: Rc<Notify>,
}

/// A handle to one connection's record.
#[derive(Clone)]
pub struct RecordHandle {
    recorder: Recorder,
    index: usize,
    wake: Rc<Notify>,
}

impl Recorder {
    /// Creates an empty recorder whose record IDs start at `base`.
    pub fn new(base: u64) -> Recorder {
        Recorder { entries: Rc::default(), base }
    }

    /// Adds a record for a new connection and returns its handle.
    pub fn open(&self, cohort: Cohort, transport: Transport, remote: SocketAddr) -> RecordHandle {
        let mut entries = self.entries.borrow_mut();
        let (index, wake) = (entries.len(), Rc::new(Notify::new()));
        let record = Record::new(self.base + index as u64, cohort, transport, remote, now_ms());
        entries.push(Entry { record, wake: wake.clone() });
        RecordHandle { recorder: self.clone(), index, wake }
    }

    /// A copy of all records.
    pub fn records(&self) -> Vec<Record> {
        self.entries.borrow().iter().map(|e| e.record.clone()).collect()
    }

    /// The connections that are open or connecting, or have ended since `since_ms`.
    pub fn flows(&self, since_ms: u64) -> Vec<Flow> {
        let entries = self.entries.borrow();
        let records = entries.iter().map(|e| &e.record);
        let current = records.filter(|r| r.ended_ms().is_none_or(|at| at >= since_ms));
        current
            .filter_map(|r| {
                let (id, transport, remote) = (r.id, r.transport, r.remote);
                r.local.map(|local| Flow { id, transport, local, remote })
            })
            .collect()
    }

    /// Returns the current connection counts.
    pub fn counts(
        &self,
        since_ms: u64,
        connected_before_ms: u64,
        silence_limit_ms: u64,
    ) -> ConnectionCounts {
        let now = now_ms();
        let patience = SilenceLimits::uniform(silence_limit_ms);
        let mut counts = ConnectionCounts::default();
        let mut pending = std::collections::BTreeMap::new();
        for Entry { record, .. } in self.entries.borrow().iter() {
            let lost = record.lost_with(&patience, now).is_some();
            if lost && record.cohort == Cohort::Young {
                counts.young_lost += 1;
            } else if lost {
                counts.lost += 1;
            }
            if record.ended.is_some() {
                continue;
            }
            counts.short_lived += u64::from(!lost && record.cohort.is_short_lived());
            let Some(connected) = record.connected_ms else { continue };
            counts.open += u64::from(record.cohort != Cohort::Young);
            if lost {
                continue;
            }
            counts.overdue_ms = counts.overdue_ms.max(now.saturating_sub(record.due_ms));
            if connected <= connected_before_ms && record.last_ms.is_none_or(|l| l < since_ms) {
                *pending.entry(record.cohort).or_insert(0) += 1;
            }
        }
        counts.pending = pending.into_iter().collect();
        counts
    }

    /// Returns the wake-up handles of the idle connections that have exchanged nothing since `since_ms`.
    pub fn idle_since(&self, since_ms: u64) -> Vec<Rc<Notify>> {
        let entries = self.entries.borrow();
        let silent = entries.iter().filter(|e| {
            e.record.cohort == Cohort::Idle
                && e.record.ended.is_none()
                && e.record.connected_ms.is_some()
                && e.record.last_ms.is_none_or(|l| l < since_ms)
        });
        silent.map(|e| e.wake.clone()).collect()
    }
}

impl RecordHandle {
    /// Changes the record.
    pub fn update<T>(&self, change: impl FnOnce(&mut Record) -> T) -> T {
        change(&mut self.recorder.entries.borrow_mut()[self.index].record)
    }

    /// Records the socket's local address, if it has one.
    pub fn local(&self, address: std::io::Result<SocketAddr>) {
        if let Ok(local) = address {
            self.update(|r| r.local = Some(local));
        }
    }

    /// Records a failure that the client itself detected.
    pub fn failed(&self, error: impl std::fmt::Display) {
        self.update(|r| r.failed(now_ms(), error.to_string(), None));
    }

    /// Records a failure with its OS error.
    pub fn io_failed(&self, operation: &str, error: &std::io::Error) {
        self.update(|r| r.failed(now_ms(), format!("{operation}: {error}"), error.raw_os_error()));
    }

    /// Waits for `pause_ms`, or until the connection is woken to send its next request early.
    pub async fn pause(&self, pause_ms: u64) {
        let pause = std::time::Duration::from_millis(pause_ms);
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = self.wake.notified() => {}
        }
        self.update(|r| r.expect_reply(now_ms()));
    }
}
