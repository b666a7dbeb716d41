//! Handles *misses*, which are packets whose session on this director is either unknown or possibly stale. The worker
//! (a forwarding thread) holds such a packet while this module sends a *query* to ask the other directors for the
//! session. A *denial* is their answer that the session does not exist.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use holdfast_director::core::{FETCH_WAIT_NS, MissAnswer, MissKind, MissQuery};
use holdfast_director::director::WorkerId;
use holdfast_schema::cluster::{ClusterState, Member, MemberState};
use holdfast_state_store::MissVerdict;
use holdfast_state_store::witness::FETCH_TIMEOUT_US;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Semaphore, oneshot};

use super::Sessions;
use crate::traffic::forward::use_control_priority;
use crate::traffic::persistence::service::Persistence;
use crate::traffic::syn_cookies::SynCookies;

/// Maximum number of concurrent queries, unless they are fetches.
pub const MAX_CONCURRENT_QUERIES: usize = 1_024;

/// Maximum number of concurrent fetches. It exceeds the waiting rooms, because a fetch can outlast its packet.
const MAX_CONCURRENT_FETCHES: usize = 4_096;

// A worker must have stopped waiting when a fetch that no replica has answered ends.
const _: () = assert!(FETCH_TIMEOUT_US * 1_000 > FETCH_WAIT_NS);

/// The maximum time to wait for the other directors' answers. A worker holds a packet for only 20 ms, and a later
/// answer is useless, so this deadline is slightly shorter than 20 ms. The store extends it for a fetch.
const DEADLINE: Duration = Duration::from_millis(18);

/// The deadline for a persistence claim, for which a worker holds a packet for 100 ms.
pub const CLAIM_DEADLINE: Duration = Duration::from_millis(98);

/// Sends queries to the other directors and passes their answers to the workers.
pub struct MissHandler {
    sessions: Arc<Sessions>,
    persistence: Arc<Persistence>,
    syn_cookies: Arc<SynCookies>,
    runtime: Handle,
    /// Dropping the sender ends the runtime's thread.
    _stop: oneshot::Sender<()>,
    permits: Arc<Semaphore>,
    fetch_permits: Arc<Semaphore>,
    /// The queries in progress, which are tracked so that duplicates can be dropped. A worker repeats its query after
    /// 5 ms. The repetition is unnecessary, because the store decides when to repeat a query.
    in_progress: Arc<Mutex<HashSet<(WorkerId, u64)>>>,
}

impl MissHandler {
    /// Creates a handler, and starts the thread that runs its queries. Packets wait for that thread, so it has a raised
    /// priority. The workers' is higher still, so that a flood's queries do not make their rings overflow.
    pub fn new(
        sessions: Arc<Sessions>,
        persistence: Arc<Persistence>,
        syn_cookies: Arc<SynCookies>,
    ) -> std::io::Result<MissHandler> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (handle, (_stop, stopped)) = (runtime.handle().clone(), oneshot::channel());
        std::thread::Builder::new().name("hf-queries".to_owned()).spawn(move || {
            use_control_priority();
            let _ = runtime.block_on(stopped);
        })?;
        Ok(MissHandler {
            sessions,
            persistence,
            syn_cookies,
            runtime: handle,
            _stop,
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_QUERIES)),
            fetch_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_FETCHES)),
            in_progress: Arc::default(),
        })
    }

    /// Queries the other directors and passes the result to the worker. Does nothing if the same query is already in
    /// progress.
    pub fn handle(&self, worker: WorkerId, query: MissQuery) {
        // A claim is never repeated, so the workers' waiting rooms bound the number of claims.
        if let MissKind::Cookie(_) = query.kind {
            let (sessions, cookies, id) =
                (self.sessions.clone(), self.syn_cookies.clone(), query.id);
            let decided = move |granted| match granted {
                true => reply(&sessions, worker, MissAnswer::Denied { id }),
                false => reply(&sessions, worker, MissAnswer::Unknown { id }),
            };
            self.runtime.spawn(async move { cookies.claim(&query, decided).await });
            return;
        }
        // IP fragments are easy to forge, so queries about fragments are refused once half of the capacity is in use,
        // and so are those for new connections. The other half remains for queries about existing sessions.
        let crowded = self.permits.available_permits() < MAX_CONCURRENT_QUERIES / 2;
        if crowded && (query.kind == MissKind::Fragment || query.kind.is_placement()) {
            return reply(&self.sessions, worker, MissAnswer::Unknown { id: query.id });
        }
        let query_id = (worker, query.id);
        if !self.in_progress.lock().insert(query_id) {
            return;
        }
        let is_fetch =
            may_be_fetch(&query) && self.sessions.node.cluster().is_some_and(|c| c.is_placed());
        let (permits, wait) = match is_fetch {
            true => (&self.fetch_permits, Duration::from_nanos(FETCH_WAIT_NS)),
            false => (&self.permits, DEADLINE),
        };
        let Ok(permit) = permits.clone().try_acquire_owned() else {
            self.in_progress.lock().remove(&query_id);
            self.sessions.counters.misses_overflow.fetch_add(1, Ordering::Relaxed);
            // The worker repeats an unanswered fetch, whereas an answer would mean that no replica has the session.
            if !is_fetch {
                reply(&self.sessions, worker, MissAnswer::Unknown { id: query.id });
            }
            return;
        };
        self.sessions.counters.misses_pending.fetch_add(1, Ordering::Relaxed);
        let (sessions, in_progress) = (self.sessions.clone(), self.in_progress.clone());
        let persistence = self.persistence.clone();
        let queued = Instant::now();
        self.runtime.spawn(async move {
            let node = &sessions.node;
            let verdict = match query.ack {
                // The worker has stopped waiting, and no retransmission would use the answer.
                _ if matches!(
                    query.kind,
                    MissKind::Fragment | MissKind::Udp | MissKind::Syn(_)
                ) && queued.elapsed() > wait =>
                {
                    MissVerdict::Unknown
                }
                // The worker finds the result of a claim among its persistence entries.
                _ if matches!(query.kind, MissKind::Claim(_)) => {
                    match persistence.claim(&query, CLAIM_DEADLINE).await {
                        true => MissVerdict::Denied,
                        false => MissVerdict::Unknown,
                    }
                }
                Some(ack) => node.store.query_by_ack(query.key, ack, DEADLINE).await,
                None if is_fetch => {
                    node.store.fetch(query.key, opens_session(query.kind), DEADLINE).await
                }
                None if query.known.is_none() && opens_session(query.kind) => {
                    node.store.query_before_opening(query.key, DEADLINE).await
                }
                None => node.store.query(query.key, query.known, DEADLINE).await,
            };
            if !matches!(verdict, MissVerdict::Found(_)) {
                tracing::debug!(key = %query.key, kind = ?query.kind, ?verdict, "not found");
            }
            let verdict = match node.cluster() {
                Some(cluster) => verdict_for_syn(&query, verdict, &cluster),
                None => verdict,
            };
            let answer = answer(&query, verdict, node.denial_is_authoritative());
            in_progress.lock().remove(&query_id);
            reply(&sessions, worker, answer);
            sessions.counters.misses_pending.fetch_sub(1, Ordering::Relaxed);
            drop(permit);
        });
    }
}

/// Whether a query is a *fetch* if this director does not store the session's shard.
fn may_be_fetch(query: &MissQuery) -> bool {
    use MissKind::{IcmpError, LipReply, Tcp, Udp};
    matches!(
        query,
        MissQuery { kind: Tcp | Udp | IcmpError | LipReply, known: None, ack: None, .. }
    )
}

/// Whether the packet opens a session if its query finds none.
pub fn opens_session(kind: MissKind) -> bool {
    kind == MissKind::Udp || kind.is_placement()
}

/// Withholds the denial of a SYN while a serving director is down, so that a hash chooses the backend. That director
/// may only be cut off. If the SYN's retransmission reaches it, it cannot find the session, and uses the hash too.
pub fn verdict_for_syn(
    query: &MissQuery,
    verdict: MissVerdict,
    cluster: &ClusterState,
) -> MissVerdict {
    let is_missing = |member: &Member| {
        member.down && matches!(member.state, MemberState::Active | MemberState::Draining)
    };
    match (query.kind, &verdict) {
        (MissKind::Syn(_), MissVerdict::Denied | MissVerdict::NotFound)
            if cluster.members.values().any(is_missing) =>
        {
            MissVerdict::Unknown
        }
        _ => verdict,
    }
}

/// Converts the result of the store's query into the answer for a worker.
pub fn answer(
    query: &MissQuery,
    verdict: MissVerdict,
    denial_is_authoritative: bool,
) -> MissAnswer {
    let id = query.id;
    match verdict {
        MissVerdict::Found(record) => MissAnswer::Found { id, record: *record },
        MissVerdict::Denied if denial_is_authoritative => MissAnswer::Denied { id },
        // For UDP and for a SYN, a denial only makes this director create a new session. That is harmless, whereas
        // waiting for an authoritative answer would block new flows for seconds.
        MissVerdict::Denied | MissVerdict::NotFound if opens_session(query.kind) => {
            MissAnswer::Denied { id }
        }
        MissVerdict::Denied | MissVerdict::NotFound | MissVerdict::Unknown => {
            MissAnswer::Unknown { id }
        }
    }
}

fn reply(sessions: &Sessions, worker: WorkerId, answer: MissAnswer) {
    if let Some(forwarder) = sessions.forwarder.get() {
        forwarder.answer(worker, answer);
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::flow::{FlowKey, Protocol};

    use super::*;

    #[test]
    fn syn_is_not_denied_while_a_serving_director_is_down() {
        let mut cluster = crate::cluster::fixture::cluster();
        let address = "192.0.2.1:7411".parse().unwrap();
        let id = holdfast_schema::cluster::DirectorId(9);
        let member = holdfast_state_store::control::founder(
            id,
            "d9".to_owned(),
            address,
            [0; 32],
            Vec::new(),
        );
        let key = FlowKey::new(Protocol::Tcp, address, address);
        for (kind, state, down, expected) in [
            (MissKind::Syn(1), MemberState::Active, true, MissVerdict::Unknown),
            (MissKind::Syn(1), MemberState::Active, false, MissVerdict::NotFound),
            (MissKind::Syn(1), MemberState::Drained, true, MissVerdict::NotFound),
            (MissKind::Udp, MemberState::Active, true, MissVerdict::NotFound),
        ] {
            cluster.members = [(id, Member { state, down, ..member.clone() })].into();
            let query = MissQuery { id: 7, key, kind, known: None, ack: None };
            assert_eq!(verdict_for_syn(&query, MissVerdict::NotFound, &cluster), expected);
        }
    }

    #[test]
    fn non_authoritative_denial_is_accepted_only_for_udp() {
        let query = |kind| {
            let key = ([192, 0, 2, 1], 1).into();
            MissQuery {
                id: 7,
                key: FlowKey::new(Protocol::Tcp, key, key),
                kind,
                known: None,
                ack: None,
            }
        };
        let (denied, unsure) = (MissAnswer::Denied { id: 7 }, MissAnswer::Unknown { id: 7 });
        for (kind, verdict, stable, expected) in [
            (MissKind::Tcp, MissVerdict::Denied, true, &denied),
            (MissKind::Tcp, MissVerdict::Denied, false, &unsure),
            (MissKind::Tcp, MissVerdict::NotFound, true, &unsure),
            (MissKind::LipReply, MissVerdict::NotFound, true, &unsure),
            (MissKind::Udp, MissVerdict::Denied, false, &denied),
            (MissKind::Udp, MissVerdict::NotFound, false, &denied),
            (MissKind::Udp, MissVerdict::Unknown, true, &unsure),
        ] {
            let got = answer(&query(kind), verdict.clone(), stable);
            assert_eq!(&got, expected, "{kind:?} {verdict:?} {stable}");
        }
    }
}
