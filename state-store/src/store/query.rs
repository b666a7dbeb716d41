//! Looks up a session on other directors after a miss. [`Query`] decides which queries to send and evaluates the
//! replies. This module supplies the network and the clock.
//!
//! A query goes to the leader of the session's shard and to the session's witnesses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::FuturesUnordered;
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{Incarnation, SessionLookup};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Store;
use super::member::{Groups, Member};
use super::types::MissVerdict;
use crate::codec::wire::{Lookup, Lookups, Replies, Request, Response};
use crate::codec::{self, Framed};
use crate::metrics::count;
use crate::peer::TrafficClass;
use crate::raft::Input;
use crate::witness::{AckTag, Answer, Query, Recipients, bucket_of, local_answer};

/// For this long after a membership change, a "no such session" answer is not authoritative.
const SETTLING_TIME: Duration = Duration::from_secs(10);

/// The reason for a query.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// A packet has no session, or only this possibly stale one.
    Miss(Option<Incarnation>),
    /// A client's ACK has this number, which the local session does not expect.
    Duplicate(u32),
    /// A packet will open a session unless one exists.
    Opening,
    /// Like `Opening` or `Miss(None)`, but outside the shard the packet waits long enough for a fetch.
    Fetch { opens_session: bool },
}

/// Sends a batch unless the link is congested, because a full queue would drop Raft's messages.
fn send_batch(member: &Member, to: DirectorId, batch: &impl Framed) {
    if !member.transport.is_congested(to, TrafficClass::Control) {
        member.transport.send(to, TrafficClass::Control, codec::encode(batch).into());
    }
}

/// Whether this director must confirm its leadership of the shard before it gives this answer.
fn needs_confirmation(member: &Member, lookup: &Lookup, answer: &Answer) -> bool {
    lookup.confirm
        && matches!(answer, Answer::NotFound { .. })
        && member.shard_state(lookup.shard).is_some_and(|s| s.progress().is_leader)
}

async fn confirm_shard(member: &Member, shard: u16) -> bool {
    let Some(sessions) = member.sessions.get() else { return false };
    confirm_leadership(sessions, shard).await
}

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
        self.count_verdict(self.run_query(key, Purpose::Miss(known), deadline)).await
    }

    /// Like [`Store::query`], for a client whose ACK does not match this director's half-open session. A retransmitted
    /// SYN may have opened a duplicate session on another director. The query looks for the duplicate whose backend
    /// expects the acknowledgement number `ack`.
    pub async fn query_by_ack(&self, key: FlowKey, ack: u32, deadline: Duration) -> MissVerdict {
        self.count_verdict(self.run_query(key, Purpose::Duplicate(ack), deadline)).await
    }

    /// Like [`Store::query`], for a packet that opens a session if none is found. The denial need not be authoritative,
    /// which can save the shard's leader a round trip to its quorum.
    pub async fn query_before_opening(&self, key: FlowKey, deadline: Duration) -> MissVerdict {
        self.count_verdict(self.run_query(key, Purpose::Opening, deadline)).await
    }

    /// Like [`Store::query_before_opening`] or [`Store::query`], for a packet without a session that waits longer if this
    /// director does not store the shard.
    pub async fn fetch(
        &self,
        key: FlowKey,
        opens_session: bool,
        deadline: Duration,
    ) -> MissVerdict {
        self.count_verdict(self.run_query(key, Purpose::Fetch { opens_session }, deadline)).await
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

    async fn run_query(&self, key: FlowKey, purpose: Purpose, deadline: Duration) -> MissVerdict {
        let (known, ack) = match purpose {
            Purpose::Miss(known) => (known, None),
            Purpose::Duplicate(ack) => (None, Some(ack)),
            Purpose::Opening | Purpose::Fetch { .. } => (None, None),
        };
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
        let recipients = recipients.with_voters(cluster, || {
            member.shard_state(shard).map(|s| s.replica_config()).unwrap_or_default()
        });
        let has_record = known.is_some() || ack.is_some();
        let stale = has_record.then(|| self.lookup_table(&key).session()).flatten();
        let recipients = Recipients {
            silent: known.map_or_else(Vec::new, |_| member.transport.silent()),
            ..recipients.with_forwarders(cluster, stale.as_ref())
        };
        let batches = &member.young.queries;
        let is_fetch = matches!(purpose, Purpose::Fetch { .. })
            && member.shard_state(shard).is_some_and(|s| s.is_subscriber());
        let started = Instant::now();
        let delay = if is_fetch { batches.fetch_delay(started) } else { Duration::ZERO };
        let now_us = || started.elapsed().as_micros() as u64;
        let opens_session =
            matches!(purpose, Purpose::Opening | Purpose::Fetch { opens_session: true });
        let mut query = Query::start(0, (deadline + delay).as_micros() as u64, recipients)
            .revalidating(member.me, known)
            .before_opening(opens_session)
            .with_ack(ack);
        let shard = ack.map_or(shard, |ack| AckTag::of(ack).to_wire());
        let mut answers: FuturesUnordered<BoxFuture<'_, (DirectorId, Answer)>> =
            FuturesUnordered::new();
        // A placement implies format 9. Without a placement, queries are rare and each has its own stream.
        let mut ticket = cluster.is_placed().then(|| batches.begin());
        let id = ticket.as_ref().map_or(0, |ticket| ticket.id);
        let lookup = Lookup { id, key, shard, confirm: !opens_session };
        let mut is_repeat = false;
        loop {
            // While many queries are in progress, QUIC detects a lost packet by the batches that follow it. Repetitions
            // would multiply the load of slow directors, so a batch that a congested link has dropped is not repeated either.
            let is_busy = ticket.is_some() && (!delay.is_zero() || batches.is_busy());
            for to in query.poll_recipients(now_us()) {
                if ticket.is_none() || to == member.me {
                    answers.push(self.query_director(&member, to, lookup, deadline).boxed());
                } else if !(is_repeat && is_busy) {
                    let member = member.clone();
                    let send = move |to, batch| send_batch(&member, to, &batch);
                    batches.submit(to, lookup, delay, send);
                }
            }
            is_repeat = true;
            if is_busy {
                query.cancel_repeats();
            }
            if let Some(verdict) = query.verdict(now_us()) {
                return verdict;
            }
            let wake = started + Duration::from_micros(query.wake_us());
            tokio::select! {
                Some((from, answer)) = answers.next() => query.on_answer(now_us(), from, answer),
                Some((from, reply)) = async { ticket.as_mut()?.replies.recv().await } => {
                    query.on_answer(now_us(), from, answer_from_response(reply));
                }
                () = tokio::time::sleep_until(wake) => {}
            }
            // A task that runs after its deadline must not ignore replies that have arrived.
            while let Some((from, reply)) = ticket.as_mut().and_then(|t| t.replies.try_recv().ok())
            {
                query.on_answer(now_us(), from, answer_from_response(reply));
            }
        }
    }

    async fn query_director(
        &self,
        member: &Arc<Member>,
        to: DirectorId,
        lookup: Lookup,
        timeout: Duration,
    ) -> (DirectorId, Answer) {
        if to == member.me {
            return (to, self.compute_answer(member, &lookup).await);
        }
        let request = Request::Miss { key: lookup.key, shard: lookup.shard };
        let answer = self.request(member, to, &request, timeout).await;
        (to, answer.map_or(Answer::Failed, answer_from_response))
    }

    /// Returns this director's response to another director's query for `key`.
    pub(super) async fn answer_miss(&self, member: &Member, key: &FlowKey, shard: u16) -> Response {
        let lookup = Lookup { id: 0, key: *key, shard, confirm: true };
        response_from_answer(self.compute_answer(member, &lookup).await)
    }

    /// Replies to a batch of queries. A leader's denials follow separately, after one confirmation for each shard.
    pub(super) fn answer_lookups(&self, member: &Arc<Member>, from: DirectorId, batch: Lookups) {
        let mut replies = Vec::with_capacity(batch.lookups.len());
        let mut unconfirmed: BTreeMap<u16, Vec<Lookup>> = BTreeMap::new();
        for lookup in batch.lookups {
            let answer = self.current_answer(member, &lookup, false);
            match needs_confirmation(member, &lookup, &answer) {
                true => unconfirmed.entry(lookup.shard).or_default().push(lookup),
                false => replies.push((lookup.id, response_from_answer(answer))),
            }
        }
        if !replies.is_empty() {
            send_batch(member, from, &Replies { replies });
        }
        // The driver's queue and the timeout of its rounds limit the number of these tasks.
        for (shard, lookups) in unconfirmed {
            let (store, member) = (self.clone(), member.clone());
            tokio::spawn(async move {
                let confirmed = confirm_shard(&member, shard).await;
                let reply = |lookup: &Lookup| {
                    (
                        lookup.id,
                        response_from_answer(store.current_answer(&member, lookup, confirmed)),
                    )
                };
                send_batch(
                    &member,
                    from,
                    &Replies { replies: lookups.iter().map(reply).collect() },
                );
            });
        }
    }

    async fn compute_answer(&self, member: &Member, lookup: &Lookup) -> Answer {
        let answer = self.current_answer(member, lookup, false);
        if !needs_confirmation(member, lookup, &answer) {
            return answer;
        }
        let confirmed = confirm_shard(member, lookup.shard).await;
        // All entries that were committed before the leadership was confirmed have now been applied, so look again.
        self.current_answer(member, lookup, confirmed)
    }

    /// Answers from the local state. `as_leader` states whether a quorum has confirmed this director's leadership.
    fn current_answer(&self, member: &Member, lookup: &Lookup, as_leader: bool) -> Answer {
        let Some(view) = self.shared.published.view() else { return Answer::Unknown };
        let (key, bucket) = (&lookup.key, bucket_of(&view.cluster, &lookup.key));
        if let Some(tag) = AckTag::from_wire(lookup.shard) {
            return member.young.find_by_ack((bucket, key), tag, || self.lookup_table(key));
        }
        // The requester takes a listed replica's denial for the shard's, even if that replica has yet to be created.
        let is_listed = || {
            view.cluster.replicas(ShardId(lookup.shard)).is_none_or(|all| all.contains(&member.me))
        };
        let is_complete = member
            .shard_state(lookup.shard)
            .is_some_and(|s| s.is_sink_complete() && !(s.is_subscriber() && is_listed()));
        let sink = self.shared.sink.read().clone();
        let witnessed = member.young.find((bucket, key), sink.as_deref());
        match local_answer(witnessed, self.lookup_table(key)) {
            Answer::NotFound { .. } if !is_complete => Answer::Unknown,
            Answer::NotFound { as_witness, .. } => Answer::NotFound { as_leader, as_witness },
            answer => answer,
        }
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
