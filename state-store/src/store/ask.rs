//! Miss queries: looking up a session on other directors. [`Asking`] decides which queries to send and evaluates the
//! replies. This module supplies the network and the clock.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::FuturesUnordered;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{Incarnation, Known};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Store;
use super::member::{Groups, Member};
use super::types::MissVerdict;
use crate::codec::wire::{Request, Response};
use crate::homes::{AckTag, Answer, Asking, Whom, bucket_of, known};
use crate::metrics::count;
use crate::raft::Input;

/// For this long after a membership change, a "no such session" answer is not authoritative.
const SETTLED: Duration = Duration::from_secs(10);

/// Converts a peer's response into an answer.
fn understood(response: Response) -> Answer {
    match response {
        Response::Found(record) => Answer::Found(record),
        Response::No { as_leader, as_home } => Answer::No { as_leader, as_home },
        _ => Answer::DontKnow,
    }
}

/// Converts an answer into the response for a peer.
fn said(answer: Answer) -> Response {
    match answer {
        Answer::Found(record) => Response::Found(record),
        Answer::No { as_leader, as_home } => Response::No { as_leader, as_home },
        Answer::DontKnow | Answer::Failed => Response::DontKnow,
    }
}

impl Store {
    /// Queries the witnesses of the key's bucket and the shard's leader for the key's session. The caller must already
    /// have searched the local table, but this director still answers in its role as witness or leader. `known` is the
    /// incarnation of a possibly stale local record that is being revalidated.
    pub async fn ask(
        &self,
        key: FlowKey,
        known: Option<Incarnation>,
        deadline: Duration,
    ) -> MissVerdict {
        self.counted(self.ask_all(key, known, None, deadline)).await
    }

    /// Like [`Store::ask`], but looks for the duplicate session whose backend sent the number that the client
    /// acknowledges. This director has a half-open session with this client key.
    pub async fn ask_by_ack(&self, key: FlowKey, ack: u32, deadline: Duration) -> MissVerdict {
        self.counted(self.ask_all(key, None, Some(ack), deadline)).await
    }

    async fn counted(&self, query: impl Future<Output = MissVerdict>) -> MissVerdict {
        let metrics = &self.shared.metrics;
        count(&metrics.misses_asked);
        let verdict = query.await;
        count(match verdict {
            MissVerdict::Found(_) => &metrics.misses_found,
            MissVerdict::NoWithAuthority => &metrics.misses_denied,
            MissVerdict::Nobody | MissVerdict::DontKnow => &metrics.misses_unsure,
        });
        verdict
    }

    async fn ask_all(
        &self,
        key: FlowKey,
        known: Option<Incarnation>,
        ack: Option<u32>,
        deadline: Duration,
    ) -> MissVerdict {
        let Ok(member) = self.member() else { return MissVerdict::DontKnow };
        let Some(view) = self.shared.published.view() else { return MissVerdict::DontKnow };
        let cluster = &view.cluster;
        let shard = cluster.shards.shard(bucket_of(cluster, &key)).0;
        let leader = member.shard_state(shard).map(|s| s.progress().leader);
        let leader = leader.and_then(|replica| view.director_of(replica));
        let unchanged = member.changed.lock().elapsed() > SETTLED;
        let Some(whom) = member.young.whom(cluster, &key, leader, unchanged) else {
            return MissVerdict::DontKnow;
        };
        let doubted = known.and_then(|_| self.in_table(&key).session());
        let whom = Whom {
            silent: known.map_or_else(Vec::new, |_| member.transport.silent()),
            ..whom.and_carriers(cluster, doubted.as_ref())
        };
        let begun = Instant::now();
        let now_us = || begun.elapsed().as_micros() as u64;
        let mut asking = Asking::start(0, deadline.as_micros() as u64, whom)
            .beyond(member.me, known)
            .acknowledging(ack);
        let shard = ack.map_or(shard, |ack| AckTag::of(ack).to_wire());
        let mut answers: FuturesUnordered<BoxFuture<'_, (DirectorId, Answer)>> =
            FuturesUnordered::new();
        loop {
            for to in asking.sends(now_us()) {
                answers.push(self.ask_one(&member, to, key, shard, deadline).boxed());
            }
            if let Some(verdict) = asking.verdict(now_us()) {
                return verdict;
            }
            let wake = begun + Duration::from_micros(asking.wake_us());
            tokio::select! {
                Some((from, answer)) = answers.next() => asking.answer(now_us(), from, answer),
                () = tokio::time::sleep_until(wake) => {}
            }
        }
    }

    async fn ask_one(
        &self,
        member: &Arc<Member>,
        to: DirectorId,
        key: FlowKey,
        shard: u16,
        patience: Duration,
    ) -> (DirectorId, Answer) {
        if to == member.me {
            return (to, self.know(member, &key, shard).await);
        }
        let request = Request::Miss { key, shard };
        let answer = self.request(member, to, &request, patience).await;
        (to, answer.map_or(Answer::Failed, understood))
    }

    /// This director's answer to a miss.
    pub(super) async fn answer_miss(&self, member: &Member, key: &FlowKey, shard: u16) -> Response {
        said(self.know(member, key, shard).await)
    }

    async fn know(&self, member: &Member, key: &FlowKey, shard: u16) -> Answer {
        if let Some(tag) = AckTag::from_wire(shard) {
            let Some(view) = self.shared.published.view() else { return Answer::DontKnow };
            let bucket = bucket_of(&view.cluster, key);
            return member.young.find_by_ack((bucket, key), tag, || self.in_table(key));
        }
        let answer = self.look(member, key);
        if !matches!(answer, Answer::No { .. }) {
            return answer;
        }
        let leads = member.shard_state(shard).is_some_and(|s| s.progress().leads);
        let confirmed = match member.sessions.get() {
            Some(sessions) if leads => confirm(sessions, shard).await,
            // A deposed leader's "no" carries no more authority than that of any other director.
            _ => false,
        };
        if !member.shard_state(shard).is_some_and(|s| s.sink_knows_all()) {
            return Answer::DontKnow;
        }
        // What was committed before the confirmation has been applied now.
        match self.look(member, key) {
            Answer::No { as_home, .. } => Answer::No { as_leader: confirmed, as_home },
            answer => answer,
        }
    }

    /// Looks up a key in the local witness store and session table.
    fn look(&self, member: &Member, key: &FlowKey) -> Answer {
        let Some(view) = self.shared.published.view() else { return Answer::DontKnow };
        let kept = member.young.find(bucket_of(&view.cluster, key), key);
        known(kept, self.in_table(key))
    }

    fn in_table(&self, key: &FlowKey) -> Known {
        let sink = self.shared.sink.read().clone();
        sink.map_or(Known::Unsure, |sink| sink.find(key))
    }
}

/// Asks a quorum to confirm that this director still leads the group. On success, every entry committed before the call
/// has been applied locally.
pub(super) async fn confirm(groups: &Groups, group: u16) -> bool {
    let (reply, confirmed) = oneshot::channel();
    groups.handle.say(Input::Confirm(group, reply)) && confirmed.await.is_ok()
}
