//! Sends queries for unknown sessions and answers the queries of other directors.

use holdfast_director::core::{MissAnswer, MissQuestion};
use holdfast_node::node::NO_DENIAL_MS;
use holdfast_node::sessions::misses;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::format::Format;
use holdfast_schema::session::SessionSink;
use holdfast_state_store::homes::{AckTag, Answer, Whom, bucket_of};

use super::{Effects, Miss, Process};
use crate::director::message::Message;
use crate::plan::Without;

impl Process {
    /// Whether this process is of a release that does not know [`AckTag`].
    fn is_older_release(&self) -> bool {
        self.reads < Format::NEWEST
    }

    /// A worker's query as this process sends it.
    pub(super) fn as_sent(&self, question: MissQuestion) -> MissQuestion {
        let omits = self.is_older_release() || self.without == Some(Without::AckInQuery);
        MissQuestion { ack: question.ack.filter(|_| !omits), ..question }
    }

    /// The directors that must answer a query.
    pub(super) fn whom(&self, now_ms: u64, question: &MissQuestion) -> Whom {
        let cluster = &self.cluster;
        let key = &question.key;
        let leader = self.share.leader_of(cluster.shards.shard(bucket_of(cluster, key)));
        let unchanged = self.calm_for_ms(now_ms) >= NO_DENIAL_MS;
        let doubted = question.known.and_then(|_| self.table.find(key).session());
        let whom = self.young.part().whom(now_ms, cluster, key, leader, unchanged);
        let mut whom = whom.unwrap_or_default().and_carriers(cluster, doubted.as_ref());
        whom.settled |= self.without == Some(Without::Authority);
        whom.silent = question.known.map_or_else(Vec::new, |_| self.liveness.silent(now_ms));
        whom
    }

    /// Sends the queries that are due and delivers the verdicts to the workers.
    pub(super) fn go_on_asking(&mut self, now_us: u64, out: &mut Effects) {
        let now_ms = now_us / 1_000;
        for (to, id, question) in self.questions.sends(now_us) {
            let (key, tag) = (question.key, question.ack.map(AckTag::of));
            match to == self.me {
                true => self.asked(now_us, self.me, id, (key, tag), out),
                false => out.messages.push((to, Message::Ask { id, key, tag })),
            }
        }
        let counts =
            self.without == Some(Without::Authority) || self.calm_for_ms(now_ms) >= NO_DENIAL_MS;
        let down = self.cluster.members.values().any(|m| m.down);
        for (worker, question, verdict) in self.questions.decided(now_us) {
            let answer = misses::answer(&question, verdict, counts);
            out.misses.push(match answer {
                MissAnswer::Found { .. } => Miss::Found,
                MissAnswer::NoWithAuthority { .. } => Miss::Denied,
                MissAnswer::DontKnow { .. } if counts && down => Miss::SomebodyDown,
                MissAnswer::DontKnow { .. } => Miss::Unknown,
            });
            let sent = |sent| out.sent.push(sent);
            self.packets.answer(worker, &self.tables, now_us * 1_000, &answer, sent);
        }
        self.take_opened(now_us);
    }

    /// Handles a query for a session.
    pub(super) fn asked(
        &mut self,
        now_us: u64,
        from: DirectorId,
        id: u64,
        (key, tag): (FlowKey, Option<AckTag>),
        out: &mut Effects,
    ) {
        if let Some(tag) = tag {
            let known = match self.is_older_release() {
                // An older release reads the tag as a shard that it does not have, and therefore denies nothing.
                true => match self.young.look(now_us / 1_000, &self.cluster, &key) {
                    Answer::No { .. } => Answer::DontKnow,
                    known => known,
                },
                false => self.young.look_by_ack(now_us / 1_000, &self.cluster, &key, tag),
            };
            return self.tell(now_us, from, id, known, out);
        }
        let known = self.young.look(now_us / 1_000, &self.cluster, &key);
        let shard = self.cluster.shards.shard(bucket_of(&self.cluster, &key));
        let no = matches!(known, Answer::No { .. });
        if no && self.share.confirm(now_us, from, id, key, shard) {
            return; // The answer follows with the confirmation.
        }
        let known = if no && !self.share.knows(shard) { Answer::DontKnow } else { known };
        self.tell(now_us, from, id, known, out);
    }

    fn tell(&mut self, now_us: u64, to: DirectorId, id: u64, answer: Answer, out: &mut Effects) {
        match to == self.me {
            true => self.questions.answer(now_us, self.me, id, answer),
            false => out.messages.push((to, Message::Answer { id, answer })),
        }
    }

    /// Answers the queries that were waiting for a quorum to confirm leadership.
    pub(super) fn tell_confirmed(&mut self, now_us: u64, out: &mut Effects) {
        let mut confirmed = Vec::new();
        self.share.confirmed(|from, id, key, yes| confirmed.push((from, id, key, yes)));
        for (from, id, key, yes) in confirmed {
            // What was committed before the confirmation has been applied now.
            let answer = match self.young.look(now_us / 1_000, &self.cluster, &key) {
                Answer::No { as_home, .. } => Answer::No { as_leader: yes, as_home },
                known => known,
            };
            self.tell(now_us, from, id, answer, out);
        }
    }
}
