//! Asks other directors for sessions that this director does not know, and answers such queries from other directors.

use holdfast_director::core::{MissAnswer, MissKind, MissQuery};
use holdfast_node::cluster::node::NO_DENIAL_MS;
use holdfast_node::traffic::sessions::misses;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::format::Format;
use holdfast_schema::session::SessionSink;
use holdfast_state_store::MissVerdict;
use holdfast_state_store::witness::{AckTag, Answer, Recipients, bucket_of};

use super::{Effects, Miss, Process};
use crate::director::message::Message;
use crate::plan::Without;

impl Process {
    /// Whether this process runs a software release from before format 3, which does not support [`AckTag`].
    fn is_older_release(&self) -> bool {
        self.max_format < Format::THIRD
    }

    /// Returns a worker's query as this process sends it, which may be without the acknowledgement number.
    pub(super) fn outgoing_query(&self, query: MissQuery) -> MissQuery {
        let omits = self.is_older_release() || self.without == Some(Without::AckInQuery);
        MissQuery { ack: query.ack.filter(|_| !omits), ..query }
    }

    /// The directors that must answer a query.
    pub(super) fn recipients(&self, now_ms: u64, query: &MissQuery) -> Recipients {
        let cluster = &self.cluster;
        let key = &query.key;
        let shard = cluster.shards.shard(bucket_of(cluster, key));
        let leader = self.store.leader_of(shard);
        let state = self.store.shard_states().get(usize::from(shard.0));
        let unchanged = self.stable_for_ms(now_ms) >= NO_DENIAL_MS;
        let has_record = query.known.is_some() || query.ack.is_some();
        let stale_record = has_record.then(|| self.table.find(key).session()).flatten();
        let recipients = self.young.state().recipients(now_ms, cluster, key, leader, unchanged);
        let mut recipients = recipients
            .unwrap_or_default()
            .with_voters(cluster, || state.map(|s| s.replica_config()).unwrap_or_default())
            .with_forwarders(cluster, stale_record.as_ref());
        recipients.settled |= self.without == Some(Without::Authority);
        recipients.silent = query.known.map_or_else(Vec::new, |_| self.liveness.silent(now_ms));
        recipients
    }

    /// Sends the queries that are due, and delivers the result of each finished query to the worker that asked.
    pub(super) fn poll_queries(&mut self, now_us: u64, out: &mut Effects) {
        let now_ms = now_us / 1_000;
        for (to, id, query) in self.queries.take_due(now_us) {
            let (key, tag) = (query.key, query.ack.map(AckTag::of));
            match to == self.me {
                true => self.handle_query(now_us, self.me, id, (key, tag), out),
                false => out.messages.push((to, Message::Query { id, key, tag })),
            }
        }
        let may_deny =
            self.without == Some(Without::Authority) || self.stable_for_ms(now_ms) >= NO_DENIAL_MS;
        let down = self.cluster.members.values().any(|m| m.down);
        for (worker, query, verdict) in self.queries.take_decided(now_us) {
            let opens = matches!(query.kind, MissKind::Syn(_) | MissKind::Udp);
            let is_ignored = opens && self.without == Some(Without::PlacementQuery);
            let verdict = if is_ignored { MissVerdict::NotFound } else { verdict };
            let verdict = misses::verdict_for_syn(&query, verdict, &self.cluster);
            let answer = misses::answer(&query, verdict, may_deny);
            let shard = self.cluster.shards.shard(bucket_of(&self.cluster, &query.key));
            let is_outside = !self.cluster.is_placed_on(shard, self.me);
            out.misses.push(match answer {
                MissAnswer::Found { .. } if query.kind.is_placement() => Miss::SynFound,
                MissAnswer::Found { .. } if is_outside => Miss::FoundOutsideShard,
                MissAnswer::Found { .. } => Miss::Found,
                MissAnswer::Denied { .. } => Miss::Denied,
                MissAnswer::Unknown { .. } if may_deny && down => Miss::MemberDown,
                MissAnswer::Unknown { .. } => Miss::Unknown,
            });
            let sent = |sent| out.sent.push(sent);
            self.packets.answer(worker, &self.tables, now_us * 1_000, &answer, sent);
        }
        self.take_opened(now_us);
    }

    /// Handles a query for a session.
    pub(super) fn handle_query(
        &mut self,
        now_us: u64,
        from: DirectorId,
        id: u64,
        (key, tag): (FlowKey, Option<AckTag>),
        out: &mut Effects,
    ) {
        if let Some(tag) = tag {
            let known = match self.is_older_release() {
                // An older release interprets the tag as the number of a shard (a Raft group that stores sessions). It
                // has no shard with that number, and therefore never answers "no such session".
                true => match self.young.lookup(now_us / 1_000, &self.cluster, &key) {
                    Answer::NotFound { .. } => Answer::Unknown,
                    known => known,
                },
                false => self.young.lookup_by_ack(now_us / 1_000, &self.cluster, &key, tag),
            };
            return self.send_answer(now_us, from, id, known, out);
        }
        let known = self.young.lookup(now_us / 1_000, &self.cluster, &key);
        let shard = self.cluster.shards.shard(bucket_of(&self.cluster, &key));
        let is_negative = matches!(known, Answer::NotFound { .. });
        if is_negative && self.store.confirm_leadership(now_us, from, id, key, shard) {
            return; // `answer_confirmed` sends the answer once a quorum has responded.
        }
        let state = self.store.shard_states().get(usize::from(shard.0));
        let awaits_replica =
            state.is_some_and(|s| s.is_subscriber()) && self.cluster.is_placed_on(shard, self.me);
        let known = if is_negative && (awaits_replica || !self.store.is_shard_caught_up(shard)) {
            Answer::Unknown
        } else {
            known
        };
        self.send_answer(now_us, from, id, known, out);
    }

    fn send_answer(
        &mut self,
        now_us: u64,
        to: DirectorId,
        id: u64,
        answer: Answer,
        out: &mut Effects,
    ) {
        match to == self.me {
            true => self.queries.answer(now_us, self.me, id, answer),
            false => out.messages.push((to, Message::Answer { id, answer })),
        }
    }

    /// Answers the queries that were waiting for a quorum to confirm leadership.
    pub(super) fn answer_confirmed(&mut self, now_us: u64, out: &mut Effects) {
        let mut confirmed = Vec::new();
        self.store
            .drain_confirmed(|from, id, key, is_leader| confirmed.push((from, id, key, is_leader)));
        for (from, id, key, is_leader) in confirmed {
            // All entries that were committed before the confirmation have now been applied.
            let answer = match self.young.lookup(now_us / 1_000, &self.cluster, &key) {
                Answer::NotFound { as_witness, .. } => {
                    Answer::NotFound { as_leader: is_leader, as_witness }
                }
                known => known,
            };
            self.send_answer(now_us, from, id, answer, out);
        }
    }
}
