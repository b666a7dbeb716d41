//! Divides the counting of sessions among directors that do not store every shard. This module does no I/O.
//!
//! Each director counts the sessions that it owns, which form its *share*. Replicating a session or moving a replica
//! therefore changes no count. If a session's owner is down or removed, the session is counted by the first of its
//! shard's replicas that currently stores the shard.
//!
//! Limits use the sum of the shares or the local count, whichever is higher. A failed director's share is dropped only
//! after other directors have recounted its sessions, so the count is briefly too high instead of too low.

use std::collections::BTreeMap;
use std::ops::Range;

use holdfast_director::load::{Load, ReceivedShare, SentClients, ShareLine, ShareRule};
use holdfast_director::session::SessionTable;
use holdfast_director::tables::ForwardingTables;
use holdfast_node_cluster::absence::ABSENT_MS;
use holdfast_schema::bucket::{ShardId, ShardSet};
use holdfast_schema::cluster::{ClusterState, DirectorId};
use serde::{Deserialize, Serialize};

/// An unchanged report is repeated after this time. An idle director calls `turn` once a second, so a value just under
/// a second makes every call send a report.
const REPEAT_MS: u64 = 900;
/// A director counts as silent after this time without a report.
const SILENT_MS: u64 = 3_000;
/// A starting director waits at most this long for the other directors' session counts.
const COPY_MS: u64 = 10_000;
/// The number of session records to recount in one call of `ShareExchange::turn`.
const RECOUNT_BUDGET: u32 = 1 << 18;
/// The number of passes over the session table after a change in which sessions this director counts. The second pass
/// corrects the sessions that another thread was modifying at the time of the change.
const RECOUNT_PASSES: u8 = 2;

/// A director's report on its *share*: the sessions that it is responsible for counting.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ShareReport {
    /// The time of the sender's first report. A new value shows that the sender has restarted.
    started_ms: u64,
    /// The shards that the sender does not store.
    lacking: Vec<ShardId>,
    /// The directors that the sender expects to count their own sessions. The sender's reports may omit those sessions.
    owners: Vec<DirectorId>,
    lines: Vec<ShareLine>,
    /// A range of client counters (*cells*). `lines` resends all of them, even those that have not changed.
    repeated: Range<u64>,
}

/// Another director's last report.
#[derive(Default)]
struct Peer {
    share: ReceivedShare,
    started_ms: u64,
    lacking: ShardSet,
    owners: Vec<DirectorId>,
    at_ms: u64,
}

/// The state with which a director reports its share of the session counts, and collects the other directors' shares.
#[derive(Default)]
pub struct ShareExchange {
    /// The time at which this director stops exchanging shares. It is postponed as long as some director does not store
    /// every shard.
    until_ms: u64,
    rule: ShareRule,
    /// The directors that were declared down or were silent for `ABSENT_MS`, and have sent no report since.
    absent: Vec<DirectorId>,
    peers: BTreeMap<DirectorId, Peer>,
    passes_left: u8,
    next_slot: u32,
    clients: SentClients,
    /// The number of reports still needed to resend all client counters. Each report carries one range of them.
    repeats_left: usize,
    repeated_ms: u64,
    /// A copy of the last report sent, without the per-client counters.
    sent: Option<ShareReport>,
    first_turn_ms: Option<u64>,
    has_copied: bool,
}

fn is_live(cluster: &ClusterState, id: DirectorId) -> bool {
    cluster.members.get(&id).is_some_and(|member| !member.down)
}

impl ShareExchange {
    /// Whether this director is still waiting for its peers' session counts after a start. Until they arrive, its
    /// totals are too low.
    pub fn is_copying(&self) -> bool {
        !self.has_copied
    }

    /// Whether the next call of `turn` may be delayed by one second.
    pub fn is_idle(&self, table: &SessionTable, tables: &ForwardingTables) -> bool {
        let (listeners, backends) = tables.counted();
        let counts = !self.rule.owners.is_empty() && listeners.len() + backends.len() > 0;
        self.has_copied && self.passes_left == 0 && !(counts && table.sessions() > 0)
    }

    /// Updates this director's share, and returns the report to broadcast, if one is due.
    ///
    /// No report is sent until `has_caught_up` returns true. The first report replaces the counts from before this
    /// director's restart, so it must be complete.
    pub fn turn(
        &mut self,
        (table, tables): (&SessionTable, &ForwardingTables),
        cluster: &ClusterState,
        has_caught_up: impl FnOnce() -> bool,
        now_ms: u64,
    ) -> Option<ShareReport> {
        let (listeners, backends) = tables.counted();
        let mut others = cluster.members.values().filter(|m| !m.down && m.id != table.me());
        self.has_copied |= !cluster.is_placed()
            || listeners.len() + backends.len() == 0
            || now_ms >= *self.first_turn_ms.get_or_insert(now_ms) + COPY_MS
            || others.all(|m| self.peers.get(&m.id).is_some_and(|peer| peer.share.is_complete()));
        let stored = table.shards().stored();
        let lacking = || (0..cluster.shard_count).map(ShardId).filter(|s| !stored.contains(*s));
        if cluster.is_placed() || now_ms < self.until_ms && lacking().next().is_some() {
            self.until_ms = now_ms + SILENT_MS;
        }
        if now_ms >= self.until_ms {
            self.recount(table, ShareRule::default());
            for p in std::mem::take(&mut self.peers).values_mut() {
                p.share.clear(table.load());
            }
            self.sent = None;
            return None;
        }
        let silent = self.peers.iter().filter(|(_, peer)| now_ms >= peer.at_ms + ABSENT_MS);
        self.absent.extend(silent.map(|(id, _)| *id));
        let rule = self.next_rule(cluster, table.me(), stored);
        self.recount(table, rule);
        self.drop_replaced_shares(table.load(), cluster, now_ms);
        if self.sent.is_none() && !(self.is_recounted() && has_caught_up()) {
            return None;
        }
        self.report(table.load(), tables, lacking().collect(), now_ms)
    }

    fn next_rule(&mut self, cluster: &ClusterState, me: DirectorId, stored: ShardSet) -> ShareRule {
        let counts =
            |id: &DirectorId| *id == me || is_live(cluster, *id) && !self.absent.contains(id);
        let (owners, absent): (Vec<_>, _) = cluster.members.keys().copied().partition(counts);
        self.absent = absent;
        if !is_live(cluster, me) {
            // Resend all of this director's counts, because peers discard the counts of a director that is declared
            // down.
            self.repeats_left = self.clients.ranges();
        }
        let is_first = |shard: &ShardId| {
            let stores = |id: &&DirectorId| {
                if **id == me {
                    stored.contains(*shard)
                } else {
                    self.peers.get(id).map_or(cluster.is_placed_on(*shard, **id), |peer| {
                        !peer.lacking.contains(*shard)
                    })
                }
            };
            // Try the shard's assigned replicas first. Any other director that stores the shard is about to drop it.
            let replicas = cluster.replicas(*shard).unwrap_or_default().iter().chain(&owners);
            replicas.filter(|id| owners.contains(id)).find(stores) == Some(&me)
        };
        let shards = (0..cluster.shard_count).map(ShardId).filter(is_first).collect();
        ShareRule { owners, shards }
    }

    /// Recounts the next portion of the existing sessions under `rule`.
    fn recount(&mut self, table: &SessionTable, rule: ShareRule) {
        if rule != self.rule {
            table.load().set_share_rule(&rule);
            // If a pass over the table is in progress, let it finish and run the full passes afterwards. Restarting it
            // on every rule change could keep it from ever reaching the last slots.
            (self.rule, self.passes_left) = (rule, RECOUNT_PASSES + u8::from(self.next_slot > 0));
        }
        if self.passes_left > 0 {
            let next = table.counters().recount(self.next_slot, RECOUNT_BUDGET);
            self.passes_left -= u8::from(next.is_none());
            self.next_slot = next.unwrap_or(0);
        }
    }

    fn is_recounted(&self) -> bool {
        self.passes_left < RECOUNT_PASSES
    }

    /// Discards the session counts of a director that is down or removed, once the other directors count its sessions.
    fn drop_replaced_shares(&mut self, load: &Load, cluster: &ClusterState, now_ms: u64) {
        let is_omitted = |owner: &DirectorId| {
            let mut live = self.peers.iter().filter(|(id, _)| is_live(cluster, **id));
            live.any(|(_, peer)| now_ms < peer.at_ms + SILENT_MS && peer.owners.contains(owner))
        };
        let gone = self.peers.keys().copied().filter(|id| !self.rule.owners.contains(id));
        let replaced: Vec<_> = gone.filter(|id| self.is_recounted() && !is_omitted(id)).collect();
        for mut peer in replaced.iter().filter_map(|id| self.peers.remove(id)) {
            peer.share.clear(load);
        }
    }

    fn report(
        &mut self,
        load: &Load,
        tables: &ForwardingTables,
        lacking: Vec<ShardId>,
        now_ms: u64,
    ) -> Option<ShareReport> {
        let mut clients = Vec::new();
        let is_complete = self.clients.add_changes(load, &mut clients) && self.is_recounted();
        let unfinished = self.sent.as_ref().filter(|_| !is_complete);
        let mut report = ShareReport {
            started_ms: self.sent.as_ref().map_or(now_ms, |sent| sent.started_ms),
            lacking,
            owners: unfinished.map_or(&self.rule.owners, |sent| &sent.owners).clone(),
            lines: load.share_lines(tables),
            repeated: Range::default(),
        };
        let has_changed = self.sent.replace(report.clone()) != self.sent || !clients.is_empty();
        if self.repeats_left > 0 || now_ms >= self.repeated_ms + REPEAT_MS {
            (self.repeats_left, self.repeated_ms) = (self.repeats_left.saturating_sub(1), now_ms);
            report.repeated = self.clients.repeat(&mut clients);
        } else if !has_changed {
            return None;
        }
        report.lines.extend(clients);
        Some(report)
    }

    /// Applies another director's report. The counts stay until other directors count the sender's sessions, which
    /// survive if it restarts or is cut off.
    pub fn apply(
        &mut self,
        load: &Load,
        cluster: &ClusterState,
        (from, report): (DirectorId, ShareReport),
        now_ms: u64,
    ) {
        if !report.lacking.is_empty() {
            self.until_ms = now_ms + SILENT_MS;
        }
        if !is_live(cluster, from) || now_ms >= self.until_ms && !cluster.is_placed() {
            return;
        }
        self.absent.retain(|id| *id != from);
        let peer = self.peers.entry(from).or_default();
        if peer.started_ms != report.started_ms || now_ms >= peer.at_ms + SILENT_MS {
            self.repeats_left = self.clients.ranges();
        }
        peer.share.apply(load, &report.lines, &report.repeated);
        peer.lacking = report.lacking.into_iter().collect();
        (peer.started_ms, peer.owners, peer.at_ms) = (report.started_ms, report.owners, now_ms);
        if self.rule.owners.contains(&from) {
            self.drop_replaced_shares(load, cluster, now_ms);
        }
    }
}
