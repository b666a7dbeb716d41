//! Lists and counts the sessions of the whole cluster, by querying every director and merging the results.
//!
//! Several directors usually hold a record of the same session. The session's *owner* is the director that forwards the
//! client's side. When the client's packets move to another director, that director *adopts* the session and becomes
//! the owner.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use holdfast_admin::{SessionCount, SessionEntry, SessionList, SessionQuery};
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{ClusterState, DirectorId, ListenerId};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::SessionRecord;

use super::{Sessions, coverage};
use crate::sessions::messages::{HeldCount, HeldSessions, Request, ResourceSet, Response};

/// The maximum time to wait for another director's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The response of each director that responded to a request, and the IDs of the directors that did not respond.
type Answers<T> = (Vec<(DirectorId, T)>, Vec<DirectorId>);

/// Sends a request to every live director, including this one.
async fn query_all<T>(
    sessions: &Arc<Sessions>,
    request: Request,
    take: impl Fn(Response) -> Option<T>,
) -> Answers<T> {
    let (node, own, own_request) = (&sessions.node, sessions.clone(), request.clone());
    let local = tokio::task::spawn_blocking(move || own.respond(own_request));
    let others = node.live_others();
    let requests = others.iter().map(|id| node.request(*id, &request, RESPONSE_TIMEOUT));
    let answers = futures_util::future::join_all(requests).await;
    let (mut received, mut missing) = (Vec::new(), Vec::new());
    for (id, answer) in others.into_iter().zip(answers) {
        match answer.ok().and_then(&take) {
            Some(answer) => received.push((id, answer)),
            None => missing.push(id),
        }
    }
    received.extend(node.me().zip(local.await.ok().and_then(take)));
    (received, missing)
}

/// Translates IDs into the configured names, for display.
struct Names<'c>(Option<&'c ClusterState>);

impl Names<'_> {
    fn director(&self, id: DirectorId) -> String {
        let member = self.0.and_then(|c| c.members.get(&id));
        member.map_or_else(|| format!("director {id}"), |m| m.name.clone())
    }

    fn listeners(&self) -> HashMap<ListenerId, &str> {
        let listeners = self.0.iter().flat_map(|c| &c.listeners);
        listeners.map(|(name, listener)| (listener.id, name.as_str())).collect()
    }
}

/// The sessions of all live directors.
pub async fn list(sessions: &Arc<Sessions>, query: SessionQuery) -> SessionList {
    let take = |response| match response {
        Response::Sessions(held) => Some(held),
        _ => None,
    };
    let (answers, missing) = query_all(sessions, Request::Sessions(query.clone()), take).await;
    let cluster = sessions.node.cluster();
    let names = Names(cluster.as_deref());
    let mut list = merge(&names, answers, query.effective_limit());
    list.missing.extend(missing.into_iter().map(|id| names.director(id)));
    list
}

/// One session, merged from the records of several directors.
struct Merged {
    record: SessionRecord,
    replicated: bool,
    holders: Vec<DirectorId>,
    /// The director that last received a packet from the client, and therefore forwards the client's side.
    forwarder: DirectorId,
    /// The number of milliseconds since the client's last packet arrived. `None` if none of the responding directors
    /// has received a packet from the client.
    seen_ms: Option<u32>,
}

fn merge(names: &Names<'_>, answers: Vec<(DirectorId, HeldSessions)>, limit: usize) -> SessionList {
    let uncovered = coverage::uncovered(names.0, answers.iter().map(|(_, held)| &held.lacking));
    let mut truncated = false;
    let mut sessions: BTreeMap<FlowKey, Merged> = BTreeMap::new();
    for (from, held) in answers {
        truncated |= held.truncated;
        let seen = held.client_seen_ms;
        for (index, (record, replicated)) in held.sessions.into_iter().enumerate() {
            let seen_ms = seen.as_ref().and_then(|seen| *seen.get(index)?);
            // A replicated record has the approximate age of the client's last packet, but does not identify the
            // director that received the packet. If the responding director has received no packet from the client,
            // assume that the owner receives the client's packets.
            let forwarder = if seen_ms.is_some() { from } else { record.owner };
            let fresh = Merged { holders: vec![from], forwarder, seen_ms, record, replicated };
            match sessions.get_mut(&fresh.record.key) {
                Some(known) if known.record.incarnation == fresh.record.incarnation => {
                    known.merge_from(fresh);
                }
                // The client reused its port. Keep the newer session and ignore the older record.
                Some(known) if known.record.incarnation > fresh.record.incarnation => {}
                _ => {
                    sessions.insert(fresh.record.key, fresh);
                }
            }
        }
    }
    truncated |= sessions.len() > limit;
    let listeners = names.listeners();
    let backends = names.0.map(ClusterState::backend_names).unwrap_or_default();
    let listener =
        |id| listeners.get(&id).map_or_else(|| format!("listener {id}"), |name| name.to_string());
    let backend = |id| match backends.get(&id) {
        Some((group, name)) => format!("{group}/{name}"),
        None => format!("backend {id}"),
    };
    let entries = sessions.into_values().take(limit).map(|merged| SessionEntry {
        state: merged.record.flags.state_name().to_owned(),
        listener: listener(merged.record.listener),
        backend: backend(merged.record.backend),
        director: names.director(merged.forwarder),
        replicated: merged.replicated,
        holders: merged.holders.iter().map(|id| names.director(*id)).collect(),
        record: merged.record,
    });
    SessionList { sessions: entries.collect(), truncated, missing: Vec::from_iter(uncovered) }
}

impl Merged {
    /// Returns the sort key of a record; the lowest key is best. The best record comes from the director that most
    /// recently received a packet from the client. In a tie, the record with the most recent adoption is best.
    fn rank(&self) -> (u32, Reverse<u32>, u32) {
        let SessionRecord { generation, client, .. } = &self.record;
        (self.seen_ms.unwrap_or(u32::MAX), Reverse(*generation), client.age_ms)
    }

    fn merge_from(&mut self, other: Merged) {
        let is_better = other.rank() < self.rank();
        self.holders.extend(other.holders);
        self.holders.sort_unstable();
        self.replicated |= other.replicated;
        let flags = self.record.flags.with(other.record.flags);
        let backend_seen = if other.record.backend_seen.age_ms < self.record.backend_seen.age_ms {
            other.record.backend_seen
        } else {
            self.record.backend_seen
        };
        if is_better {
            (self.forwarder, self.seen_ms) = (other.forwarder, other.seen_ms);
            self.record = other.record;
        }
        self.record.flags = flags;
        self.record.backend_seen = backend_seen;
    }
}

/// Counts the matching sessions across all live directors.
pub async fn count(sessions: &Arc<Sessions>, query: SessionQuery) -> SessionCount {
    total(sessions, Request::Count(query)).await
}

/// Counts the open sessions that use any of these resources, across all live directors.
pub async fn live(sessions: &Arc<Sessions>, uses: ResourceSet) -> SessionCount {
    total(sessions, Request::Live(uses)).await
}

async fn total(sessions: &Arc<Sessions>, request: Request) -> SessionCount {
    let take = |response| match response {
        Response::Count(held) => Some(held),
        _ => None,
    };
    let (answers, missing) = query_all(sessions, request, take).await;
    let cluster = sessions.node.cluster();
    let names = Names(cluster.as_deref());
    let mut total = sum_counts(&names, answers);
    total.missing.extend(missing.into_iter().map(|id| names.director(id)));
    total
}

/// Sums the session counts of all owners, using each owner's own count. If an owner did not respond or is catching up,
/// uses the highest count that any director reports for that owner.
///
/// If any director lacks shards, this choice is made separately for each shard. A director that does not store a shard
/// may have stale copies that name a former owner. Unless no replica of the shard has responded, such a director is
/// therefore trusted only for its own sessions.
fn sum_counts(names: &Names<'_>, answers: Vec<(DirectorId, HeldCount)>) -> SessionCount {
    let uncovered = coverage::uncovered(names.0, answers.iter().map(|(_, held)| &held.lacking));
    let is_split = answers.iter().any(|(_, held)| !held.lacking.is_empty())
        && answers.iter().all(|(_, held)| held.by_shard.is_some());
    let mut owned: BTreeMap<_, (bool, u64, BTreeMap<String, u64>)> = BTreeMap::new();
    let lacking: Vec<_> = answers.iter().map(|(_, held)| held.lacking.clone()).collect();
    let has_replica = |shard| lacking.iter().any(|shards| !shards.contains(&shard));
    for (from, held) in answers {
        let shards = held
            .by_shard
            .filter(|_| is_split)
            .unwrap_or_else(|| [(ShardId(0), held.by_owner)].into());
        let rows = shards
            .into_iter()
            .flat_map(|(shard, owners)| owners.into_iter().map(move |row| (shard, row)));
        for (shard, (owner, states)) in rows {
            if is_split && owner != from && held.lacking.contains(&shard) && has_replica(shard) {
                continue;
            }
            let sum = states.values().sum();
            let from_owner = owner == from && !held.is_catching_up;
            let known = owned.entry((owner, shard)).or_default();
            if from_owner || (!known.0 && sum > known.1) {
                *known = (from_owner, sum, states);
            }
        }
    }
    let mut by_state: BTreeMap<String, u64> = BTreeMap::new();
    let mut by_owner: BTreeMap<DirectorId, u64> = BTreeMap::new();
    for ((owner, _), (_, sum, states)) in &owned {
        *by_owner.entry(*owner).or_default() += sum;
        for (state, n) in states {
            *by_state.entry(state.clone()).or_default() += n;
        }
    }
    SessionCount {
        total: by_owner.values().sum(),
        by_director: by_owner.iter().map(|(id, sum)| (names.director(*id), *sum)).collect(),
        by_state: by_state.into_iter().collect(),
        missing: Vec::from_iter(uncovered),
    }
}

#[cfg(test)]
pub(crate) mod tests;
