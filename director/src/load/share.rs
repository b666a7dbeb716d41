//! Counts sessions in a cluster whose directors do not store every shard. This module does no I/O.
//!
//! Each open session then belongs to the *share* of one director, and every director reports the counts of its share.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize};

use holdfast_schema::bucket::{ShardId, ShardSet};
use holdfast_schema::cluster::{BackendId, DirectorId, ListenerId};
use zerocopy::FromZeros;

use super::report::MAX_CLIENT_CELLS;
use super::{Counted, Load, Subject};
use crate::tables::ForwardingTables;

/// The maximum number of directors in a cluster.
const MAX_OWNERS: usize = 256;
/// The codes that `Subject::encode` produces for *client cells*, the session counters that clients share. Reports
/// identify each counter by its code. Listeners and backends have lower codes.
const CLIENT_CODES: Range<u64> =
    Subject::ClientCell(0).encode()..Subject::ClientCell(u32::MAX).encode();

/// One entry of a report: the encoded `Subject`, and its counts of open sessions and of connected sessions.
pub type ShareLine = (u64, [u32; 2]);

/// Defines a director's *share*: the sessions that it counts and reports. The default share is empty.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ShareRule {
    /// The directors that count their own sessions, sorted by ID.
    pub owners: Vec<DirectorId>,
    /// In these shards, this director also counts the replicated sessions whose owner is not in `owners`.
    pub shards: ShardSet,
}

/// A [`ShareRule`] that workers can read. A reader may see a mixture of two rules while the rule changes.
#[derive(FromZeros)]
pub(crate) struct AtomicRule {
    owner_count: AtomicUsize,
    shards: AtomicU64,
    owners: [AtomicU32; MAX_OWNERS],
}

impl AtomicRule {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.owner_count.load(Relaxed) == 0
    }

    /// Whether this director counts a replicated session in place of the session's owner.
    pub(crate) fn replaces(&self, owner: DirectorId, shard: ShardId) -> bool {
        let mut owners = self.owners.iter().take(self.owner_count.load(Acquire));
        ShardSet(self.shards.load(Relaxed)).contains(shard)
            && owners.all(|counting| counting.load(Relaxed) != owner.0)
    }
}

impl Load {
    /// Changes the rule for this director's share. The new rule applies to an existing session at its next transition
    /// or recount.
    pub fn set_share_rule(&self, rule: &ShareRule) {
        self.rule.owners.iter().zip(&rule.owners).for_each(|(to, id)| to.store(id.0, Relaxed));
        self.rule.shards.store(rule.shards.0, Relaxed);
        self.rule.owner_count.store(rule.owners.len(), Release);
    }

    /// The number of a listener's open sessions in this director's share, or `None` if no shares are counted.
    pub fn listener_share(&self, id: ListenerId) -> Option<u32> {
        (!self.rule.is_empty()).then(|| self.share(Subject::Listener(id)).1[Counted::Open as usize])
    }

    /// Like [`Load::listener_share`], for a backend.
    pub fn backend_share(&self, id: BackendId) -> Option<u32> {
        (!self.rule.is_empty()).then(|| self.share(Subject::Backend(id)).1[Counted::Open as usize])
    }

    fn share(&self, subject: Subject) -> ShareLine {
        let counts = self.cell(subject).map(|cell| {
            cell.gauges.each_ref().map(|gauge| gauge.share.load(Relaxed).max(0).cast_unsigned())
        });
        (subject.encode(), counts.unwrap_or_default())
    }

    /// Returns the session counts that this director reports for listeners and backends. Omits counts that are zero or
    /// that the tables do not need.
    pub fn share_lines(&self, tables: &ForwardingTables) -> Vec<ShareLine> {
        let (listeners, backends) = tables.counted();
        let subjects = listeners.iter().map(|id| Subject::Listener(*id));
        let subjects = subjects.chain(backends.iter().map(|id| Subject::Backend(*id)));
        subjects.map(|subject| self.share(subject)).filter(|line| line.1 != [0, 0]).collect()
    }
}

/// The client cells that this director has reported. They do not all fit into one report, so each report contains the
/// changed cells and repeats one range of the other cells.
#[derive(Default)]
pub struct SentClients {
    counts: BTreeMap<u64, [u32; 2]>,
    /// The position (a word index) in the bitmap of changed cells at which the next report starts scanning.
    next_word: usize,
    next_repeated: u64,
}

impl SentClients {
    /// Appends a report line for each client cell whose counts have changed. Returns false if some changes did not fit
    /// into this report.
    pub fn add_changes(&mut self, load: &Load, lines: &mut Vec<ShareLine>) -> bool {
        let Some(clients) = load.clients.get() else { return true };
        let limit = lines.len() + MAX_CLIENT_CELLS;
        for position in (self.next_word..clients.changed.len()).chain(0..self.next_word) {
            if lines.len() >= limit {
                self.next_word = position;
                return false;
            }
            let word = &clients.changed[position];
            let mut bits = if word.load(Relaxed) == 0 { 0 } else { word.swap(0, AcqRel) };
            while bits != 0 {
                let index = position as u32 * 64 + bits.trailing_zeros();
                bits &= bits - 1;
                let line = load.share(Subject::ClientCell(index));
                if replace(&mut self.counts, line) != line.1 {
                    lines.push(line);
                }
            }
        }
        true
    }

    /// Appends the counts of the next range of client cells, whether or not they have changed. Returns that range.
    pub fn repeat(&mut self, lines: &mut Vec<ShareLine>) -> Range<u64> {
        let start = self.next_repeated.max(CLIENT_CODES.start);
        let mut rest = self.counts.range(start..).map(|(code, counts)| (*code, *counts));
        lines.extend(rest.by_ref().take(MAX_CLIENT_CELLS));
        let next = rest.next().map(|(code, _)| code);
        self.next_repeated = next.unwrap_or(0);
        start..next.unwrap_or(CLIENT_CODES.end)
    }

    /// How many calls of [`SentClients::repeat`] it takes to cover all client cells.
    pub fn ranges(&self) -> usize {
        self.counts.len().div_ceil(MAX_CLIENT_CELLS) + 1
    }
}

/// Stores the counts for `code`, and returns the previous counts.
fn replace(all: &mut BTreeMap<u64, [u32; 2]>, (code, counts): ShareLine) -> [u32; 2] {
    let before = if counts == [0, 0] { all.remove(&code) } else { all.insert(code, counts) };
    before.unwrap_or_default()
}

/// The session counts that another director has reported.
#[derive(Default)]
pub struct ReceivedShare {
    counts: BTreeMap<u64, [u32; 2]>,
    /// The reports so far have covered every client cell whose code is below this value.
    known_until: u64,
}

impl ReceivedShare {
    /// Whether the reports have covered all cells.
    pub fn is_complete(&self) -> bool {
        self.known_until >= CLIENT_CODES.end
    }

    /// Applies a report of the other director's session counts. The report is complete for listeners, backends, and the
    /// client cells in the range `repeated`: if it omits such a count, that count becomes zero.
    pub fn apply(&mut self, load: &Load, lines: &[ShareLine], repeated: &Range<u64>) {
        if repeated.start <= self.known_until.max(CLIENT_CODES.start) {
            self.known_until = self.known_until.max(repeated.end);
        }
        let clients =
            self.counts.range(repeated.start..).take_while(|(code, _)| **code < repeated.end);
        let replaced = self.counts.range(..CLIENT_CODES.start).chain(clients);
        let mut new: BTreeMap<_, _> = replaced.map(|(code, _)| (*code, [0, 0])).collect();
        new.extend(lines.iter().copied());
        for (code, counts) in new {
            let Some(cell) = Subject::decode(code).and_then(|subject| load.cell(subject)) else {
                continue;
            };
            let before = replace(&mut self.counts, (code, counts));
            for (kind, gauge) in cell.gauges.iter().enumerate() {
                let change = counts[kind].wrapping_sub(before[kind]).cast_signed();
                gauge.other_shares.fetch_add(change, Relaxed);
            }
        }
    }

    /// Subtracts the other director's reported sessions from the counts in `load`.
    pub fn clear(&mut self, load: &Load) {
        self.apply(load, &[], &CLIENT_CODES);
    }
}
