//! Looks up a session on other directors after a miss. [`Query`] decides which queries to send and evaluates the
//! replies. This module supplies the network and the clock.
//!
//! A query goes to the leader of the session's shard and to the session's witnesses.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::FuturesUnordered;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{Incarnation, SessionLookup};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Store;
use super::member::{Groups, Member};
use super::types::MissVerdict;
use crate::codec::wire::{Request, Response};
use crate::metrics::count;
use crate::raft::Input;
use crate::witness::{AckTag, Answer, Query, Recipients, bucket_of, local_answer};

/// For this long after a membership change, a "no such session" answer is not authoritative.
const SETTLING_TIME: Duration = Duration::from_secs(10);

/// Converts a peer's response into an answer.
fn answer_from_response(response: Response) -> Answer {
    match response {
        Response::Found(record) => Answer::Found(record),
        Response::No { as_leader, as_witness } => Answer::NotFound { as_leader, as_witness },
        _ => Answer::Unknown,
    }
}

/// Converts an answer into the response for a peer.
fn response_from_answer(answer: Answer) -> Response {
    match answer {
        Answer::Found(record) => Response::Found(record),
        Answer::NotFound { as_leader, as_witness } => Response::No { as_leader, as_witness },
        Answer::Unknown | Answer::Failed => Response::DontKnow,
    }
}

impl Store {
    /// Queries the key's witnesses and the shard's leader for the key's session. The caller must already have searched
    /// the local session table. This director is nevertheless queried too if it is a witness or the leader. If the
    /// query checks whether a local record is stale, `known` is that record's incarnation, which distinguishes
    /// successive connections with the same key.
    pub async fn query(
        &self,
        key: FlowKey,
        known: Option<Incarnation>,
        deadline: Duration,
    ) -> MissVerdict {
        self.count_verdict(self.run_query(key, known, None, deadline)).await
    }

    /// Like [`Store::query`], for a client whose ACK does not match this director's half-open session. A retransmitted
    /// SYN may have opened a duplicate session on another director. The query looks for the duplicate whose backend
    /// expects the acknowledgement number `ack`.
    pub async fn query_by_ack(&self, key: FlowKey, ack: u32, deadline: Duration) -> MissVerdict {
        self.count_verdict(self.run_query(key, None, Some(ack), deadline)).await
    }

    async fn count_verdict(&self, query: impl Future<Output = MissVerdict>) -> MissVerdict {
        let metrics = &self.shared.metrics;
        count(&metrics.misses_asked);
        let verdict = query.await;
        count(match verdict {
            MissVerdict::Found(_) => &metrics.misses_found,
            MissVerdict::Denied => &metrics.misses_denied,
            MissVerdict::NotFound | MissVerdict::Unknown => &metrics.misses_unsure,
        });
        verdict
    }

    async fn run_query(
        &self,
        key: FlowKey,
        known: Option<Incarnation>,
        ack: Option<u32>,
        deadline: Duration,
    ) -> MissVerdict {
        let Ok(member) = self.member() else { return MissVerdict::Unknown };
        let Some(view) = self.shared.published.view() else { return MissVerdict::Unknown };
        let cluster = &view.cluster;
        let shard = cluster.shards.shard(bucket_of(cluster, &key)).0;
        let leader = member.shard_state(shard).map(|s| s.progress().leader);
        let leader = leader.and_then(|replica| view.director_of(replica));
        let unchanged = member.last_change.lock().elapsed() > SETTLING_TIME;
        let Some(recipients) = member.young.recipients(cluster, &key, leader, unchanged) else {
            return MissVerdict::Unknown;
        };
        let stale = known.and_then(|_| self.lookup_table(&key).session());
        let recipients = Recipients {
            silent: known.map_or_else(Vec::new, |_| member.transport.silent()),
            ..recipients.with_forwarders(cluster, stale.as_ref())
        };
        let started = Instant::now();
        let now_us = || started.elapsed().as_micros() as u64;
        let mut query = Query::start(0, deadline.as_micros() as u64, recipients)
            .revalidating(member.me, known)
            .with_ack(ack);
        let shard = ack.map_or(shard, |ack| AckTag::of(ack).to_wire());
        let mut answers: FuturesUnordered<BoxFuture<'_, (DirectorId, Answer)>> =
            FuturesUnordered::new();
        loop {
            for to in query.poll_recipients(now_us()) {
                answers.push(self.query_director(&member, to, key, shard, deadline).boxed());
            }
            if let Some(verdict) = query.verdict(now_us()) {
                return verdict;
            }
            let wake = started + Duration::from_micros(query.wake_us());
            tokio::select! {
                Some((from, answer)) = answers.next() => query.on_answer(now_us(), from, answer),
                () = tokio::time::sleep_until(wake) => {}
            }
        }
    }

    async fn query_director(
        &self,
        member: &Arc<Member>,
        to: DirectorId,
        key: FlowKey,
        shard: u16,
        timeout: Duration,
    ) -> (DirectorId, Answer) {
        if to == member.me {
            return (to, self.compute_answer(member, &key, shard).await);
        }
        let request = Request::Miss { key, shard };
        let answer = self.request(member, to, &request, timeout).await;
        (to, answer.map_or(Answer::Failed, answer_from_response))
    }

    /// Returns this director's response to another director's query for `key`.
    pub(super) async fn answer_miss(&self, member: &Member, key: &FlowKey, shard: u16) -> Response {
        response_from_answer(self.compute_answer(member, key, shard).await)
    }

    async fn compute_answer(&self, member: &Member, key: &FlowKey, shard: u16) -> Answer {
        if let Some(tag) = AckTag::from_wire(shard) {
            let Some(view) = self.shared.published.view() else { return Answer::Unknown };
            let bucket = bucket_of(&view.cluster, key);
            return member.young.find_by_ack((bucket, key), tag, || self.lookup_table(key));
        }
        let answer = self.lookup_local(member, key);
        if !matches!(answer, Answer::NotFound { .. }) {
            return answer;
        }
        let leads = member.shard_state(shard).is_some_and(|s| s.progress().is_leader);
        let confirmed = match member.sessions.get() {
            Some(sessions) if leads => confirm_leadership(sessions, shard).await,
            // A director that is not the leader, or no longer is, cannot rule out the session on the shard's behalf.
            _ => false,
        };
        if !member.shard_state(shard).is_some_and(|s| s.is_sink_complete()) {
            return Answer::Unknown;
        }
        // All entries that were committed before the leadership was confirmed have now been applied, so look again.
        match self.lookup_local(member, key) {
            Answer::NotFound { as_witness, .. } => {
                Answer::NotFound { as_leader: confirmed, as_witness }
            }
            answer => answer,
        }
    }

    /// Looks up a key in the local witness store and session table.
    fn lookup_local(&self, member: &Member, key: &FlowKey) -> Answer {
        let Some(view) = self.shared.published.view() else { return Answer::Unknown };
        let sink = self.shared.sink.read().clone();
        let witnessed = member.young.find((bucket_of(&view.cluster, key), key), sink.as_deref());
        local_answer(witnessed, self.lookup_table(key))
    }

    fn lookup_table(&self, key: &FlowKey) -> SessionLookup {
        let sink = self.shared.sink.read().clone();
        sink.map_or(SessionLookup::Inconclusive, |sink| sink.find(key))
    }
}

/// Asks a quorum to confirm that this director still leads the group. On success, every entry committed before the call
/// has been applied locally.
pub(super) async fn confirm_leadership(groups: &Groups, group: u16) -> bool {
    let (reply, confirmed) = oneshot::channel();
    groups.handle.send(Input::Confirm(group, reply)) && confirmed.await.is_ok()
}
