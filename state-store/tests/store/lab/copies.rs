//! Keeps a witness's copies for the tests of this crate, which has no session table.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use holdfast_schema::bucket::Bucket;
use holdfast_schema::copies::{BatchId, CopyStats, CopyTable, SessionCopy};
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::Incarnation;
use parking_lot::Mutex;

/// Copies that neither age nor end.
#[derive(Default)]
pub struct MemoryCopies {
    copies: Mutex<HashMap<FlowKey, SessionCopy>>,
    pub resyncs: Mutex<Vec<BatchId>>,
    pub is_incomplete: AtomicBool,
    pub orphans: AtomicU64,
}

impl CopyTable for MemoryCopies {
    fn copy(&self, key: &FlowKey) -> Option<SessionCopy> {
        let copies = self.copies.lock();
        copies.get(key).or_else(|| copies.values().find(|c| c.record.reply == *key)).cloned()
    }

    fn put_copy(&self, copy: &SessionCopy, expected: Option<Incarnation>) -> bool {
        let (mut copies, key) = (self.copies.lock(), copy.record.key);
        let is_expected = copies.get(&key).map(|c| c.record.incarnation) == expected;
        copies.extend(is_expected.then(|| (key, copy.clone())));
        is_expected
    }

    fn may_lack_copies(&self, _: Protocol, _: Bucket) -> bool {
        self.is_incomplete.load(Ordering::Relaxed)
    }

    fn set_resyncs(&self, resyncs: Vec<BatchId>) {
        *self.resyncs.lock() = resyncs;
    }

    fn copy_stats(&self) -> CopyStats {
        CopyStats {
            records: self.copies.lock().len() as u64,
            orphans: self.orphans.load(Ordering::Relaxed),
            ..CopyStats::default()
        }
    }
}
