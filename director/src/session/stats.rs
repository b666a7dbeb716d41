//! Defines the statistics of the session table.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering};

use holdfast_schema::cluster::{BackendId, DirectorId};
use parking_lot::Mutex;

use crate::session::state::State;

/// Session counts from one complete pass of the sweep.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct PassCounts {
    /// Sessions whose owner is this director.
    pub owned: u64,
    /// Sessions that are established and not closing.
    pub established: u64,
    /// Sessions that are neither established nor closing.
    pub half_open: u64,
    /// Sessions that are closing, after both FINs or a reset.
    pub closing: u64,
    /// Sessions that this director owns and that are not closing. A draining director still has to hand them over.
    pub owned_open: u64,
    /// Sessions that the store has acknowledged.
    pub replicated: u64,
    /// Established sessions of this director whose listeners disable replication.
    pub never_replicated: u64,
    /// Sessions that have expired and are kept until their client and backend have been probed.
    pub expiring: u64,
}

/// A bit set of the counters that include a session. Bit `n` stands for field `n` of [`PassCounts`].
#[derive(Clone, Copy, Default)]
pub(super) struct Categories(u8);

impl Categories {
    /// The categories of a session with this state word.
    pub(super) fn of(state: State) -> Categories {
        let flags = state.flags();
        let owned = state.is_owned();
        let closing = flags.closing();
        let expiring = !closing && state.is_expiring();
        let established = !closing && !expiring && flags.established();
        let half_open = !closing && !flags.established();
        let owned_open = owned && !closing && !expiring;
        let replicated = state.is_stored();
        let never = owned && established && state.is_never_replicated();
        let all = [owned, established, half_open, closing, owned_open, replicated, never, expiring];
        Categories(all.into_iter().rev().fold(0, |set, is_in| set << 1 | u8::from(is_in)))
    }
}

impl PassCounts {
    /// Moves a session from its `old` categories to its `new` ones.
    pub(super) fn replace(&mut self, old: Categories, new: Categories) {
        let counts = [
            &mut self.owned,
            &mut self.established,
            &mut self.half_open,
            &mut self.closing,
            &mut self.owned_open,
            &mut self.replicated,
            &mut self.never_replicated,
            &mut self.expiring,
        ];
        for (bit, count) in counts.into_iter().enumerate() {
            *count = *count + u64::from(new.0 >> bit & 1) - u64::from(old.0 >> bit & 1);
        }
    }
}

/// The table's gauges, and its counters since creation.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct TableStats {
    /// The maximum number of sessions.
    pub capacity: u32,
    /// The current number of sessions, without a witness's copies.
    pub sessions: u32,
    /// The number of session records that have ever been used.
    pub high_water: u32,
    /// The limit on half-open sessions that were opened on this director.
    pub max_half_open: u32,
    /// The current number of half-open sessions that were opened on this director.
    pub half_open: u32,
    /// Sessions that a flush has to wait for now.
    pub unreplicated: u64,
    /// The counts of the sweep's latest complete pass.
    pub pass: PassCounts,
    /// The number of complete passes of the sweep.
    pub passes: u64,
    /// Sessions opened on this director.
    pub opened: u64,
    /// Sessions that came from other directors.
    pub received: u64,
    /// Sessions freed.
    pub freed: u64,
    /// Lookups and attempts to open a session that were deferred because another thread held a lock.
    pub contended: u64,
    /// New sessions that were refused because the table was full.
    pub full: u64,
    /// New sessions that were refused because the limit on half-open sessions was reached.
    pub half_open_full: u64,
    /// New sessions that were refused because half-open sessions held too many of the suitable local ports.
    pub class_full: u64,
    /// Sessions from other directors that were refused because the table was full, because another session had one of
    /// their keys, or because their listener or backend was removed.
    pub refused: u64,
    /// Sessions that were ended because their listener or backend was removed.
    pub removed: u64,
    /// Sessions replaced by a newer session, or by a session with a better claim to the same backend-side flow key.
    pub superseded: u64,
    /// Expiries that were cancelled, because this director saw a packet within the idle timeout or a probe reply showed
    /// that the connection is alive.
    pub expiries_cancelled: u64,
    /// Open TCP sessions that reached their idle timeout and were kept so that the client and backend could be probed.
    pub expired: u64,
    /// Clients and backends of expired sessions that answered no probe.
    pub ends_unanswered: u64,
    /// Clients and backends of expired sessions whose probes were cut short, because new sessions needed the room.
    pub ends_unprobed: u64,
    /// Sessions whose ownership this director took over from another director.
    pub adopted: u64,
    /// Half-open sessions that were evicted to make room for newer half-open sessions.
    pub half_open_evicted: u64,
    /// Sessions recovered from this director's previous process.
    pub recovered: u64,
    /// Half-open sessions that were replaced by a duplicate (another director's session for the same connection).
    pub duplicates_adopted: u64,
    /// Sessions that were kept although another director had registered a duplicate first.
    pub duplicates_rejected: u64,
}

#[derive(Default)]
pub(super) struct Counts {
    pub sessions: AtomicU32,
    pub half_open: AtomicU32,
    pub unreplicated: AtomicI64,
    /// The unreplicated sessions that are half-open.
    pub unreplicated_half_open: AtomicI64,
    pub passes: AtomicU64,
    pub opened: AtomicU64,
    pub received: AtomicU64,
    pub freed: AtomicU64,
    pub contended: AtomicU64,
    pub full: AtomicU64,
    pub half_open_full: AtomicU64,
    pub class_full: AtomicU64,
    pub refused: AtomicU64,
    pub removed: AtomicU64,
    pub superseded: AtomicU64,
    pub expiries_cancelled: AtomicU64,
    pub expired: AtomicU64,
    pub ends_unanswered: AtomicU64,
    pub ends_unprobed: AtomicU64,
    pub adopted: AtomicU64,
    /// The open sessions that were adopted from each departed director, by backend. No worker takes this lock.
    pub adopted_from: Mutex<BTreeMap<(DirectorId, BackendId), u64>>,
    pub recovered: AtomicU64,
    pub half_open_evicted: AtomicU64,
}

pub(super) fn count(counter: &AtomicU64) {
    count_many(counter, 1);
}

pub(super) fn count_many(counter: &AtomicU64, n: u64) {
    counter.fetch_add(n, Ordering::Relaxed);
}
