//! Combines the answers to one lookup, and decides how long to wait for each queried director.

use holdfast_director::core::tuning::{PATIENCE_NS, PLACEMENT_NS};
use holdfast_director::core::{Audience, MissAnswer, MissQuery, Proof, Row, Silence};
use holdfast_schema::cluster::{ClusterState, DirectorId, MemberState};
use holdfast_schema::session::{Incarnation, SessionRecord};
use holdfast_schema::witness::WITNESSES;
use holdfast_state_store::codec::wire;
use holdfast_state_store::witness::{
    AckTag, Answer, Recipients, awaited_ack, bucket_of, prefer_acknowledged,
};

use super::live;
use super::peers::Peers;
use crate::syn_cookies::claims::commits;

/// One recipient's answer, without its record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Pending,
    Found(Incarnation),
    /// The recipient has no such session. The flag is true if this answer is authoritative. A recipient that was asked
    /// both as a witness and as the leader must be authoritative in both roles.
    Absent(bool),
    Unknown,
}

/// One round of a lookup.
pub(super) struct Lookup {
    query: MissQuery,
    row: Row,
    recipients: Recipients,
    states: Vec<(DirectorId, State)>,
    best: Option<Box<SessionRecord>>,
}

impl Lookup {
    pub(super) fn new(
        query: MissQuery,
        recipients: Recipients,
        cluster: &ClusterState,
        peers: &Peers,
    ) -> Lookup {
        let Recipients { witnesses, leader, others, .. } = &recipients;
        // If the witnesses are silent, query all live directors. Without a quorum, failed witnesses are not replaced,
        // so a young session may exist only on its owner.
        let lacks_witnesses =
            witnesses.iter().filter(|id| peers.is_silent(**id)).count() >= WITNESSES;
        let row = query.kind.row();
        let asks_all = row.to == Audience::Everyone || lacks_witnesses && !query.is_bulk;
        let all = live(cluster).filter(|_| asks_all);
        let ids = witnesses.iter().chain(leader).chain(others).copied().chain(all);
        let mut states: Vec<_> = ids.map(|id| (id, State::Pending)).collect();
        states.sort_unstable_by_key(|(id, _)| *id);
        states.dedup();
        Lookup { query, row, recipients, states, best: None }
    }

    /// The message for the recipients.
    pub(super) fn message(&self, id: u64, cluster: &ClusterState) -> wire::Lookup {
        let MissQuery { key, ack, is_bulk, .. } = self.query;
        let shard = cluster.shards.shard(bucket_of(cluster, &key)).0;
        let confirm = self.row.proof == Proof::Authority && !is_bulk;
        wire::Lookup { id, key, shard: ack.map_or(shard, |ack| AckTag::of(ack).to_wire()), confirm }
    }

    /// The recipients that have not answered.
    pub(super) fn pending(&self) -> impl Iterator<Item = DirectorId> {
        self.states.iter().filter(|(_, state)| *state == State::Pending).map(|(id, _)| *id)
    }

    /// Records an answer. Returns false if no answer from that director was pending.
    pub(super) fn record(&mut self, from: DirectorId, answer: Answer, me: DirectorId) -> bool {
        let Some((_, state)) =
            self.states.iter_mut().find(|entry| **entry == (from, State::Pending))
        else {
            return false;
        };
        let MissQuery { known, ack, .. } = self.query;
        *state = match answer {
            // Do not count this director's own copy as a confirmation, because it is the record being revalidated.
            Answer::Found(record) if from == me && known == Some(record.incarnation) => {
                State::Unknown
            }
            Answer::Found(record) => {
                let found = State::Found(record.incarnation);
                self.best = Some(match self.best.take() {
                    Some(best) => prefer_acknowledged(best, record, |r| {
                        ack.is_some() && awaited_ack(r) == ack
                    }),
                    None => record,
                });
                found
            }
            Answer::NotFound { as_leader, as_witness } => State::Absent(
                (as_leader || self.recipients.leader != Some(from))
                    && (as_witness || !self.recipients.witnesses.contains(&from)),
            ),
            Answer::Unknown => State::Unknown,
        };
        true
    }

    /// The best record so far, or `None` if that record does not satisfy the query.
    pub(super) fn wanted(&self) -> Option<&SessionRecord> {
        let MissQuery { known, ack, .. } = self.query;
        self.best.as_deref().filter(|record| match (self.row.proof, known) {
            (Proof::SynAck | Proof::NoSynAck, _) if !record.flags.awaits_backend() => true,
            (_, Some(known)) => record.incarnation > known,
            _ => ack.is_none() || record.flags.established() || awaited_ack(record) == ack,
        })
    }

    /// Whether the lookup must still wait for a replica of the shard. An answer from a witness that is not a replica is
    /// not enough, because such a witness is not notified when its copy becomes obsolete. A replica's `Unknown` is not
    /// enough either, because that replica may still be receiving the shard.
    fn lacks_replica(&self) -> bool {
        let mut replicas =
            self.states.iter().filter(|(id, _)| self.recipients.replicas.contains(id));
        replicas.clone().any(|(_, state)| *state == State::Pending)
            && replicas.all(|(_, state)| matches!(state, State::Pending | State::Unknown))
    }

    /// The least time to wait for a recipient with current heartbeats. A new session soon proceeds without one reply,
    /// because a rival session has a second copy, and the commit detects a split SYN.
    pub(super) fn least_patience_ns(&self, peers: &Peers) -> u64 {
        let is_brief = self.query.kind.is_placement()
            && self.pending().filter(|id| !peers.is_silent(*id)).count() == 1
            && !self.lacks_replica();
        if is_brief { PLACEMENT_NS } else { PATIENCE_NS }
    }

    /// Whether a failed owner may have committed the session to a witness that this round has not queried.
    pub(super) fn may_miss_witness(&self, cluster: &ClusterState, peers: &Peers) -> bool {
        let was_queried = |id| self.states.iter().any(|(to, _)| *to == id);
        self.wanted().is_none()
            && !self.query.is_bulk
            && cluster.members.values().any(|member| member.down || peers.is_silent(member.id))
            && live(cluster).any(|id| !was_queried(id) && !peers.is_silent(id))
    }

    /// How long to wait for a recipient's answer. `timeout_ns` is that recipient's timeout for a single request.
    pub(super) fn patience_ns(&self, timeout_ns: u64, is_silent: bool, least_ns: u64) -> u64 {
        let found = self
            .wanted()
            .filter(|_| !self.lacks_replica())
            .map(|best| State::Found(best.incarnation));
        match self.states.iter().filter(|(_, state)| Some(*state) == found).count() {
            2.. => 0,
            1 => timeout_ns,
            0 if is_silent => timeout_ns,
            // Wait one timeout for the first request, and two more for the repeated request.
            0 if self.query.has_record() => 3 * timeout_ns,
            0 => least_ns.max(3 * timeout_ns),
        }
    }

    /// Whether this lookup may have reached the queried directors before the session's record did.
    pub(super) fn may_be_early(&self, cluster: &ClusterState) -> bool {
        let misses_owner = || !self.query.has_record() && self.states.len() < live(cluster).count();
        self.wanted().is_none()
            && !self.query.is_bulk
            && match self.row {
                Row { proof: Proof::Record, .. } => true,
                Row { to: Audience::HoldersAgain, .. } => misses_owner(),
                _ => self.query.ack.is_some(),
            }
    }

    /// The lookup's result, given the answers so far. `is_stable` is true if no flows can have moved recently.
    pub(super) fn result(
        &self,
        cluster: &ClusterState,
        peers: &Peers,
        is_stable: bool,
    ) -> MissAnswer {
        let (MissQuery { id, is_fetch, .. }, Row { proof, on_silence, .. }) =
            (self.query, self.row);
        let is_complete = self.pending().next().is_none();
        let is_unreachable = || {
            on_silence == Silence::Reset
                && is_stable
                && !(self.query.has_record() || is_fetch && self.lacks_replica())
                && peers.has_lasting_failure(cluster)
                && self.pending().all(|id| peers.is_absent(id))
        };
        let all = |holds: fn(&State) -> bool| {
            !self.states.is_empty() && self.states.iter().all(|(_, s)| holds(s))
        };
        let is_denied = if matches!(proof, Proof::Replies | Proof::Agreement) {
            let mut down = cluster.members.values().filter(|m| m.down && proof == Proof::Agreement);
            all(|state| matches!(state, State::Absent(_)))
                && !down.any(|m| matches!(m.state, MemberState::Active | MemberState::Draining))
        } else {
            let Recipients { witnesses, leader, settled, .. } = &self.recipients;
            is_stable
                && *settled
                && leader.is_some()
                && !witnesses.is_empty()
                && all(|s| *s == State::Absent(true))
        };
        // Answer a `Challenge` lookup with `Denied` if all members have answered and none has the wanted record. This
        // cannot miss a session that was already committed. The director that receives the backend's SYN-ACK registers
        // the session before it commits, so a witness has the record even if that director has failed.
        let has_all_answers =
            || is_complete && commits(cluster) && live(cluster).count() == cluster.members.len();
        match &self.best {
            Some(_) if proof == Proof::NoSynAck && self.wanted().is_none() && has_all_answers() => {
                MissAnswer::Denied { id }
            }
            Some(best) => MissAnswer::Found { id, record: (**best).clone() },
            None if is_denied => MissAnswer::Denied { id },
            None if is_unreachable() => MissAnswer::Unreachable { id },
            None if is_complete || is_fetch && !self.lacks_replica() => MissAnswer::Unknown { id },
            None => MissAnswer::Unanswered { id },
        }
    }
}
