//! Delivers commands to the leader of the control group and retries them.

use std::collections::BTreeMap;

use holdfast_schema::cluster::{
    ClusterState, ControlCommand, ControlOutcome, DirectorId, RequestId,
};
use holdfast_state_store::codec;
use holdfast_state_store::codec::wire::{Address, ControlEntry, Proposal};
use holdfast_state_store::life::Event;
use holdfast_state_store::simulation::{Input, Published};
use tokio::sync::oneshot;

use super::store_message::{Outbox, StoreMessage};
use crate::rng::Rng;

/// The time for which a command is retried, in microseconds. `RETRY_US` is the interval between attempts.
const DEADLINE_US: u64 = 5_000_000;
const RETRY_US: u64 = 200_000;

/// How long an outcome waits for the local replica, in microseconds.
const APPLY_US: u64 = 2_000_000;

struct Pending {
    proposal: Proposal,
    until_us: u64,
    next_us: u64,
    outcome: oneshot::Receiver<ControlOutcome>,
}

/// The commands of one process.
pub(super) struct Commands {
    rng: Rng,
    pending: Vec<Pending>,
    /// The commands of the member's life.
    own: Vec<Pending>,
    /// Their outcomes, each with the time until which it waits for the local replica.
    decided: Vec<(ControlCommand, Result<ControlOutcome, String>, u64)>,
    tries: usize,
    /// The current leader according to a follower's reply, and the time of that reply.
    pub(super) hint: Option<(DirectorId, u64)>,
    /// The pending commands that this leader has proposed on behalf of other directors.
    watched: BTreeMap<DirectorId, (RequestId, oneshot::Receiver<ControlOutcome>)>,
}

/// Returns the Raft driver input that proposes a command.
pub(super) fn entry(proposal: Proposal) -> Input {
    let entry = codec::encode(&ControlEntry::Command(Box::new(proposal)));
    let (reply, _) = oneshot::channel();
    Input::Propose(Address::CONTROL, entry, reply)
}

impl Commands {
    pub(super) fn new(me: DirectorId, seed: u64) -> Commands {
        let rng = Rng::new(seed, &format!("commands of {me}"));
        Commands {
            rng,
            pending: Vec::new(),
            own: Vec::new(),
            decided: Vec::new(),
            tries: 0,
            hint: None,
            watched: BTreeMap::new(),
        }
    }

    fn pending(
        &mut self,
        command: ControlCommand,
        incarnation: u64,
        until_us: u64,
        published: &Published,
    ) -> Pending {
        let request = RequestId(u128::from(self.rng.draw()) << 64 | u128::from(self.rng.draw()));
        Pending {
            outcome: published.wait_for(request),
            proposal: Proposal { request, command, incarnation },
            until_us,
            next_us: 0,
        }
    }

    pub(super) fn submit(&mut self, now_us: u64, command: ControlCommand, published: &Published) {
        let pending = self.pending(command, 0, now_us + DEADLINE_US, published);
        self.pending.push(pending);
    }

    /// Submits a command of the member's life.
    pub(super) fn submit_own(
        &mut self,
        command: ControlCommand,
        incarnation: u64,
        until_us: u64,
        published: &Published,
    ) {
        let pending = self.pending(command, incarnation, until_us, published);
        self.own.push(pending);
    }

    /// Watches a command of another member's life, so that its outcome can be sent to that member. The member may not
    /// find the outcome in the log, because a new replica receives no log while it is declared down.
    pub(super) fn watch(&mut self, from: DirectorId, proposal: &Proposal, published: &Published) {
        if proposal.incarnation > 0 {
            self.watched.insert(from, (proposal.request, published.wait_for(proposal.request)));
        }
    }

    /// Returns the next outcome for the member's life. As in the daemon, a success waits a while for the local replica
    /// to apply the command, unless that replica `is_empty`.
    pub(super) fn next_outcome(
        &mut self,
        now_us: u64,
        cluster: &ClusterState,
        is_empty: bool,
    ) -> Option<Event> {
        let decided = &mut self.decided;
        self.own.retain_mut(|pending| {
            let outcome = match pending.outcome.try_recv() {
                Ok(outcome) => Ok(outcome),
                Err(_) if now_us < pending.until_us => return true,
                Err(_) => Err("timed out".to_owned()),
            };
            decided.push((pending.proposal.command.clone(), outcome, now_us + APPLY_US));
            false
        });
        let at = decided.iter().position(|(_, outcome, until_us)| match outcome {
            Ok(ControlOutcome::Done { membership_epoch, .. }) => {
                is_empty || cluster.membership_epoch >= *membership_epoch || now_us >= *until_us
            }
            _ => true,
        })?;
        let (command, outcome, _) = decided.remove(at);
        Some(Event::Outcome(command, outcome))
    }

    /// Resends the commands that have no outcome yet. If this director is the leader, returns them as Raft driver
    /// inputs instead.
    pub(super) fn turn(
        &mut self,
        now_us: u64,
        me: DirectorId,
        leader: Option<DirectorId>,
        cluster: &ClusterState,
        out: &Outbox,
    ) -> Option<Vec<Input>> {
        self.pending.retain_mut(|pending| {
            now_us < pending.until_us
                && matches!(pending.outcome.try_recv(), Err(oneshot::error::TryRecvError::Empty))
        });
        for (to, (request, outcome)) in &mut self.watched {
            if let Ok(outcome) = outcome.try_recv() {
                out.push(*to, StoreMessage::Outcome(*request, Box::new(outcome)));
            }
        }
        let mut inputs = Vec::new();
        let hint = self.hint.filter(|&(id, at_us)| id != me && now_us <= at_us + 2 * RETRY_US);
        let leader = leader.or(hint.map(|(id, _)| id));
        let tries = &mut self.tries;
        for pending in self.pending.iter_mut().chain(&mut self.own) {
            if now_us < pending.next_us {
                continue;
            }
            pending.next_us = now_us + RETRY_US;
            // Without a known leader, try the other members in turn.
            let to = leader.or_else(|| {
                let others = cluster.control_members().filter(|m| !m.down && m.id != me);
                let others: Vec<DirectorId> = others.map(|m| m.id).collect();
                *tries += 1;
                others.get(*tries % others.len().max(1)).copied()
            });
            match to {
                Some(to) if to == me => inputs.push(entry(pending.proposal.clone())),
                Some(to) => out.push(to, StoreMessage::Command(Box::new(pending.proposal.clone()))),
                None => {}
            }
        }
        (!inputs.is_empty()).then_some(inputs)
    }
}
