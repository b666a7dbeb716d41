//! Lists and counts the sessions that this director holds.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_admin::SessionQuery;
use holdfast_node_os::clock::mono_ms;
use holdfast_schema::cluster::{Backend, BackendId, ClusterState};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::SessionRecord;

use super::Sessions;
use super::coverage::lacking_during;
use crate::sessions::messages::{HeldCount, HeldSessions, OwnerCounts, ResourceSet};

/// An operator's session query, with its backend name resolved to backend IDs.
pub struct Filter {
    query: SessionQuery,
    /// The selected backends; `None` selects all.
    backends: Option<BTreeSet<BackendId>>,
}

/// Lists all backends, each with its group's name, its full name (`GROUP/NAME`) and its ID.
pub fn backends(cluster: &ClusterState) -> impl Iterator<Item = (&str, String, BackendId)> {
    cluster.groups.iter().flat_map(|(group, g)| {
        let named =
            move |(name, b): (&String, &Backend)| (group.as_str(), format!("{group}/{name}"), b.id);
        g.backends.iter().map(named)
    })
}

impl Filter {
    /// Resolves the query's backend name. An unknown name matches no session and is not an error: the requesting
    /// director has already validated the name, and the backend may have been removed since.
    pub fn new(query: &SessionQuery, cluster: Option<&ClusterState>) -> Filter {
        let backends = query.backend.as_ref().map(|requested| {
            let all = cluster.into_iter().flat_map(backends);
            all.filter(|(_, name, _)| name == requested).map(|(.., id)| id).collect()
        });
        Filter { query: query.clone(), backends }
    }

    /// Whether a session matches.
    pub fn matches(&self, record: &SessionRecord) -> bool {
        let query = &self.query;
        query.client.is_none_or(|c| c.matches(record.key.source()))
            && query.vip.is_none_or(|v| v.matches(record.key.destination()))
            && query.state.as_deref().is_none_or(|s| s == record.flags.state_name())
            && self.backends.as_ref().is_none_or(|b| b.contains(&record.backend))
    }
}

/// Lists the local sessions that match the query, up to the query's limit.
pub fn list(sessions: &Sessions, query: &SessionQuery) -> HeldSessions {
    let mut lowest = LowestKeys::new(query.effective_limit());
    let (cluster, table) =
        (sessions.node.cluster(), sessions.forwarder.get().map(|f| &**f.sessions()));
    let filter = Filter::new(query, cluster.as_deref());
    let lacking = lacking_during(cluster.as_deref(), table, |table| {
        table.inspection().for_each_seen(mono_ms(), |record, replicated, seen_ms| {
            if filter.matches(record) {
                lowest.offer(record, replicated, seen_ms);
            }
        });
    });
    HeldSessions { lacking, ..lowest.into() }
}

/// Keeps the sessions with the lowest flow keys, up to a limit. The lists of all directors are later merged into one.
/// Because every director selects sessions in the same way, a session that appears in the merged list is reported by
/// every director that holds it, however low the limit is.
struct LowestKeys {
    limit: usize,
    kept: BTreeMap<FlowKey, (SessionRecord, bool, Option<u32>)>,
    truncated: bool,
}

impl LowestKeys {
    fn new(limit: usize) -> LowestKeys {
        LowestKeys { limit, kept: BTreeMap::new(), truncated: false }
    }

    fn offer(&mut self, record: &SessionRecord, replicated: bool, seen_ms: Option<u32>) {
        if self.kept.len() >= self.limit && !self.kept.contains_key(&record.key) {
            self.truncated = true;
            match self.kept.last_entry() {
                Some(last) if record.key < *last.key() => last.remove(),
                _ => return,
            };
        }
        self.kept.insert(record.key, (record.clone(), replicated, seen_ms));
    }
}

impl From<LowestKeys> for HeldSessions {
    fn from(lowest: LowestKeys) -> HeldSessions {
        let mut held = HeldSessions { truncated: lowest.truncated, ..HeldSessions::default() };
        let mut seen = Vec::with_capacity(lowest.kept.len());
        for (record, replicated, seen_ms) in lowest.kept.into_values() {
            held.sessions.push((record, replicated));
            seen.push(seen_ms);
        }
        held.client_seen_ms = Some(seen);
        held
    }
}

/// Counts the local sessions that match.
pub fn count(sessions: &Sessions, query: &SessionQuery) -> HeldCount {
    let filter = Filter::new(query, sessions.node.cluster().as_deref());
    tally(sessions, |record| filter.matches(record))
}

/// Counts the local open sessions that use any of these resources.
pub fn live(sessions: &Sessions, uses: &ResourceSet) -> HeldCount {
    tally(sessions, |record| uses.is_used_by(record) && !record.flags.closing())
}

fn tally(sessions: &Sessions, matches: impl Fn(&SessionRecord) -> bool) -> HeldCount {
    let (cluster, table) =
        (sessions.node.cluster(), sessions.forwarder.get().map(|f| &**f.sessions()));
    let cluster = cluster.as_deref();
    let is_catching_up = sessions.node.store.caught_up().is_err();
    let mut counts = BTreeMap::<_, u64>::new();
    let lacking = lacking_during(cluster, table, |table| {
        table.inspection().for_each(mono_ms(), |record, _| {
            if matches(record) {
                let shard = cluster.map(|c| c.shards.shard(record.bucket(&c.bucket_key)));
                *counts.entry((shard, record.owner, record.flags.state_name())).or_default() += 1;
            }
        });
    });
    let (mut by_owner, mut by_shard) = (OwnerCounts::new(), BTreeMap::<_, OwnerCounts>::new());
    for ((shard, owner, state), n) in counts {
        let of_shard = shard.map(|shard| by_shard.entry(shard).or_default());
        for owners in of_shard.into_iter().chain([&mut by_owner]) {
            *owners.entry(owner).or_default().entry(state.to_owned()).or_default() += n;
        }
    }
    HeldCount { by_owner, by_shard: cluster.map(|_| by_shard), lacking, is_catching_up }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sessions::gather::tests::record;

    #[test]
    fn lowest_keys_are_kept_regardless_of_input_order() {
        let listed = |ports: &[u16]| {
            let mut lowest = LowestKeys::new(3);
            for port in ports.iter() {
                lowest.offer(&record(*port, 1, 0), true, Some(u32::from(*port)));
            }
            let held = HeldSessions::from(lowest);
            let ports: Vec<u16> =
                held.sessions.iter().map(|(r, _)| r.key.source().port()).collect();
            (ports, held.client_seen_ms.unwrap(), held.truncated)
        };
        let expected = (vec![1, 2, 3], vec![Some(1), Some(2), Some(3)], true);
        assert_eq!(listed(&[5, 3, 1, 4, 2]), expected);
        assert_eq!(listed(&[1, 2, 3, 4, 5]), expected);
        assert_eq!(listed(&[3, 1, 2]), (expected.0, expected.1, false));
    }
}
