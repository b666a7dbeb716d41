//! Compares the local control log with those of the other members, because a reverted disk or an outdated take-over can
//! give them different histories. See [`crate::control::continuity`].
//!
//! While the cluster is not steady, each member compares its log with a peer's once a second. It yields if a majority
//! has another history. A cluster with more than two members follows a take-over only if that take-over continues its
//! own log.

use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::cluster::{ClusterState, DirectorId};

use super::{Action, End, Facts, Life, Logs, PeerLog, Purpose, RETRY_DELAY, Recreation, Restart};
use crate::codec::wire::LogState;
use crate::control::continuity::{self, Continuity};
use crate::control::take_over::{is_take_over, partner};

const AUDIT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Audit {
    /// The number of connections that peers have opened.
    connections: u64,
    /// The number of those connections that a comparison has covered, or that needed none.
    verified: u64,
    /// The number of connections that the comparison under way will cover.
    comparing: Option<u64>,
    compare_at: Option<Duration>,
    round: Round,
    rounds: usize,
    /// The leader at the last audit.
    leader: Option<DirectorId>,
    /// Whether another audit must follow, even in a steady cluster.
    repeats: bool,
}

#[derive(Default, Clone, Copy, PartialEq)]
enum Round {
    #[default]
    Idle,
    Due(Duration),
    AskingOne,
    AskingAll,
}

impl Audit {
    pub(super) fn deadline(&self) -> Option<Duration> {
        let audit = if let Round::Due(at) = self.round { Some(at) } else { None };
        audit.into_iter().chain(self.compare_at).min()
    }
}

/// The other director of a pair, if the two must compare their logs after each new connection.
pub(super) fn compared_partner(cluster: &ClusterState, me: DirectorId) -> Option<DirectorId> {
    partner(cluster, me).filter(|_| cluster.is_bare_pair()).map(|other| other.id)
}

impl Life {
    /// Notes that a peer has opened a connection. Call this before its first message, and [`Life::step`] soon after.
    pub fn note_connection(&mut self, cluster: &ClusterState) {
        self.audit.repeats = true;
        self.audit.connections += u64::from(compared_partner(cluster, self.run.me).is_some());
    }

    /// Whether Raft messages may be received. In a pair, the two logs must be compared first.
    pub fn admits_raft(&self) -> bool {
        self.audit.verified == self.audit.connections
    }

    pub(super) fn advance_audit(&mut self, facts: &Facts<'_>) {
        let (cluster, others) = (&facts.view.cluster, self.others(facts));
        let audit = &mut self.audit;
        audit.compare_at.take_if(|at| facts.now >= *at);
        if audit.verified < audit.connections
            && audit.comparing.or(audit.compare_at.map(|_| 0)).is_none()
        {
            match compared_partner(cluster, self.run.me) {
                Some(other) => {
                    audit.comparing = Some(audit.connections);
                    self.actions.push(Action::ReadLogs(Purpose::Comparison, vec![other]));
                }
                None => audit.verified = audit.connections,
            }
        }
        let is_needed = !facts.is_steady || facts.leader.is_none() || facts.leader != audit.leader;
        match audit.round {
            Round::Idle if is_needed || audit.repeats => {
                audit.round = Round::Due(facts.now + AUDIT_INTERVAL);
            }
            Round::Due(at) if facts.now >= at => {
                (audit.repeats, audit.leader) = (is_needed, facts.leader);
                audit.rounds += 1;
                let running =
                    Vec::from_iter(others.into_iter().filter(|id| (facts.is_running)(*id)));
                let in_turn = running.get(audit.rounds % running.len().max(1)).copied();
                audit.round = match facts.leader.filter(|id| running.contains(id)).or(in_turn) {
                    Some(peer) => {
                        self.actions.push(Action::ReadLogs(Purpose::Audit, vec![peer]));
                        Round::AskingOne
                    }
                    None if is_needed => Round::Due(facts.now + AUDIT_INTERVAL),
                    None => Round::Idle,
                };
            }
            _ => {}
        }
    }

    /// Takes over if the other director of a pair has lost committed entries. That director then joins the new
    /// generation, as it would after any take-over.
    pub(super) fn compare(&mut self, facts: &Facts<'_>, logs: &Logs) {
        let Some((own, other)) = logs.own.as_ref().zip(logs.peers.first()) else {
            return self.compare_later(facts);
        };
        match continuity::compare(own, &other.log) {
            Continuity::Intact => {
                self.audit.verified = self.audit.comparing.take().unwrap_or(self.audit.verified);
            }
            Continuity::Broken => {
                self.actions.push(Action::Recreate(Recreation::ReplaceReverted(other.incarnation)));
            }
            Continuity::Pending => self.compare_later(facts),
        }
    }

    pub(super) fn compare_later(&mut self, facts: &Facts<'_>) {
        (self.audit.comparing, self.audit.compare_at) = (None, Some(facts.now + RETRY_DELAY));
    }

    pub(super) fn on_audit(&mut self, facts: &Facts<'_>, logs: &Logs) {
        let round = std::mem::take(&mut self.audit.round);
        let Some(own) = &logs.own else { return };
        let (cluster, me) = (&facts.view.cluster, self.run.me);
        match (round, &logs.peers[..]) {
            (Round::AskingOne, [PeerLog { log, members, .. }]) => {
                // One of the members that this director does not know may be the leader.
                let has_newcomer = members.iter().any(|m| m.id >= cluster.first_unknown_director());
                if has_newcomer {
                    self.actions.push(Action::Connect(members.clone()));
                }
                if is_take_over(own.generation, log.generation) && !cluster.is_bare_pair() {
                    self.audit.repeats = true;
                    if continuity::may_follow(own, log, facts.leader.is_some()) {
                        self.actions.push(Action::Follow(log.generation));
                    }
                } else if continuity::diverge(own, log)
                    || is_take_over(log.generation, own.generation) && members.len() > 2
                {
                    let all = members.iter().map(|m| m.id).filter(|id| *id != me).collect();
                    (self.audit.repeats, self.audit.round) = (true, Round::AskingAll);
                    self.actions.push(Action::ReadLogs(Purpose::Audit, all));
                }
            }
            (Round::AskingAll, peers) => self.yield_to_majority(facts, own, peers),
            _ => {}
        }
    }

    /// Restarts without the local log if a majority has another history.
    fn yield_to_majority(&mut self, facts: &Facts<'_>, own: &LogState, peers: &[PeerLog]) {
        let cluster = &facts.view.cluster;
        let logs = Vec::from_iter(peers.iter().map(|peer| peer.log.clone()));
        let members = peers.iter().map(|peer| peer.members.len());
        let members = members.fold(cluster.control_members().count(), usize::max);
        let restart = |reason, boot_count, saved| {
            End::Restart(Restart {
                reason,
                boot_count,
                discards_sessions: true,
                discards_log: true,
                saved,
            })
        };
        if continuity::is_outvoted(own, &logs, members) {
            self.finish(restart(
                "a majority has another control log, because a disk has returned to an older state; restarting to \
                 fetch that log",
                0,
                None,
            ));
        } else if let Some(generation) = continuity::overruling_generation(own, &logs) {
            let mut saved = cluster.as_ref().clone();
            saved.control.generation = generation;
            saved.members.values_mut().for_each(|member| member.down = false);
            self.finish(restart(
                "the take-over is void, because another member had joined while this director was away; restarting to \
                 fetch the cluster's state, without the changes that were made here",
                0,
                Some(Arc::new(saved)),
            ));
        }
    }
}
