//! Sends this director's session queries to other directors, and answers their queries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::SessionRecord;
use tokio::sync::oneshot;

use super::Store;
use super::member::{Groups, Member};
use crate::codec::wire::{Lookup, Lookups, Replies, Request, Response};
use crate::codec::{self, Framed};
use crate::peer::TrafficClass;
use crate::raft::Input;
use crate::witness::{Answer, Recipients, bucket_of};

/// Receives a director's answers, each with the ID of its lookup. It must not block.
pub(super) type AnswerSink = Box<dyn Fn(DirectorId, Vec<(u64, Answer)>) + Send + Sync>;

/// For this long after a membership change, a "no such session" answer is not authoritative.
const SETTLING_TIME: Duration = Duration::from_secs(10);

/// Sends a batch, or drops it if the link is congested. Batches share their queue with Raft's messages, which would be
/// dropped if the queue filled up.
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
        Answer::Unknown => Response::DontKnow,
    }
}

impl Store {
    /// The directors that may have a key's session. `local` is this director's record, if it has one.
    pub fn recipients(&self, key: &FlowKey, local: Option<&SessionRecord>) -> Option<Recipients> {
        let (member, view) = (self.shared.member()?, self.shared.published.view()?);
        let (cluster, young) = (&view.cluster, &member.young);
        let shard = member.shard_state(cluster.shards.shard(bucket_of(cluster, key)).0);
        let leader = shard.and_then(|shard| view.director_of(shard.progress().leader));
        let unchanged = member.last_change.lock().elapsed() > SETTLING_TIME;
        let recipients = young.roles.recipients(young.now_ms(), cluster, key, leader, unchanged)?;
        let config = || shard.map(|shard| shard.replica_config()).unwrap_or_default();
        Some(recipients.with_voters(cluster, config).with_forwarders(cluster, local))
    }

    /// Sets the callback that receives the answers to this director's lookups.
    pub fn on_answers(&self, receive: AnswerSink) {
        *self.shared.answers.write() = Some(receive);
    }

    /// Sends lookups in one message.
    pub fn send_lookups(&self, to: DirectorId, lookups: Vec<Lookup>) {
        match self.shared.member() {
            Some(member) if to == member.me => {
                self.answer_lookups(&member, to, Lookups { lookups })
            }
            Some(member) => send_batch(&member, to, &Lookups { lookups }),
            None => {}
        }
    }

    /// Sends one lookup to another director on a stream of its own, where no other message can delay it.
    pub async fn request_lookup(
        &self,
        to: DirectorId,
        lookup: Lookup,
        timeout: Duration,
    ) -> Option<Answer> {
        let request = Request::Miss { key: lookup.key, shard: lookup.shard };
        let member = self.shared.member()?;
        self.request(&member, to, &request, timeout).await.ok().map(answer_from_response)
    }

    /// Passes the replies from director `from` to the callback that `on_answers` has set.
    pub(super) fn deliver(&self, from: DirectorId, Replies { replies }: Replies) {
        if let Some(receive) = &*self.shared.answers.read() {
            receive(
                from,
                replies.into_iter().map(|(id, reply)| (id, answer_from_response(reply))).collect(),
            );
        }
    }

    fn reply(&self, member: &Member, to: DirectorId, replies: Vec<(u64, Response)>) {
        if to == member.me {
            self.deliver(to, Replies { replies })
        } else {
            send_batch(member, to, &Replies { replies })
        }
    }

    /// Returns this director's response to another director's query for `key`.
    pub(super) async fn answer_miss(&self, member: &Member, key: &FlowKey, shard: u16) -> Response {
        let lookup = Lookup { id: 0, key: *key, shard, confirm: true };
        response_from_answer(self.compute_answer(member, &lookup).await)
    }

    /// Replies to a batch of queries. A "no such session" answer that requires confirmed leadership is sent later.
    /// Leadership is confirmed once per shard for the whole batch.
    pub(super) fn answer_lookups(&self, member: &Arc<Member>, from: DirectorId, batch: Lookups) {
        let mut replies = Vec::with_capacity(batch.lookups.len());
        let mut unconfirmed: BTreeMap<u16, Vec<Lookup>> = BTreeMap::new();
        for lookup in batch.lookups {
            let answer = self.current_answer(member, &lookup, false);
            if needs_confirmation(member, &lookup, &answer) {
                unconfirmed.entry(lookup.shard).or_default().push(lookup)
            } else {
                replies.push((lookup.id, response_from_answer(answer)))
            }
        }
        if !replies.is_empty() {
            self.reply(member, from, replies);
        }
        // These tasks cannot pile up, because the driver's input queue is bounded and each confirmation has a timeout.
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
                store.reply(&member, from, lookups.iter().map(reply).collect());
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
        // A requester trusts a "no such session" answer from any director in the shard's placement. This director may
        // be in the placement before it has a replica, while it is still a subscriber. It must then treat its sessions
        // as incomplete.
        let is_listed = || {
            view.cluster.replicas(ShardId(lookup.shard)).is_none_or(|all| all.contains(&member.me))
        };
        let is_complete = member
            .shard_state(lookup.shard)
            .is_some_and(|s| s.is_sink_complete() && !(s.is_subscriber() && is_listed()));
        let Some(sink) = self.shared.sink.read().clone() else { return Answer::Unknown };
        match member.young.roles.answer(
            member.young.now_ms(),
            &view.cluster,
            lookup,
            &*sink,
            is_complete,
        ) {
            Answer::NotFound { as_witness, .. } => Answer::NotFound { as_leader, as_witness },
            answer => answer,
        }
    }
}

/// Asks a quorum to confirm that this director still leads the group. On success, every entry committed before the call
/// has been applied locally.
pub(super) async fn confirm_leadership(groups: &Groups, group: u16) -> bool {
    let (reply, confirmed) = oneshot::channel();
    groups.handle.send(Input::Confirm(group, reply)) && confirmed.await.is_ok()
}
