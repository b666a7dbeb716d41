//! Delivers commands to the leader of the control group and retries them.

use std::collections::BTreeMap;

use holdfast_schema::cluster::{
    ClusterState, ControlCommand, ControlOutcome, DirectorId, RequestId,
};
use holdfast_state_store::codec;
use holdfast_state_store::codec::wire::{Address, ControlEntry, Proposal};
use holdfast_state_store::simulation::{Input, Published};
use tokio::sync::oneshot;

use super::store_message::{Outbox, StoreMessage};
use crate::rng::Rng;

/// The time for which a command is retried, in microseconds. `RETRY_US` is the interval between attempts.
const DEADLINE_US: u64 = 5_000_000;
const RETRY_US: u64 = 200_000;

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
    start: Option<Pending>,
    tries: usize,
    /// The current leader according to a follower's reply, and the time of that reply.
    pub(super) hint: Option<(DirectorId, u64)>,
    /// The pending `Started` commands that this leader has proposed on behalf of other directors.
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
            start: None,
            tries: 0,
            hint: None,
            watched: BTreeMap::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    fn pending(
        &mut self,
        now_us: u64,
        command: ControlCommand,
        incarnation: u64,
        published: &Published,
    ) -> Pending {
        let request = RequestId(u128::from(self.rng.draw()) << 64 | u128::from(self.rng.draw()));
        Pending {
            outcome: published.wait_for(request),
            proposal: Proposal { request, command, incarnation },
            until_us: now_us + DEADLINE_US,
            next_us: 0,
        }
    }

    pub(super) fn submit(
        &mut self,
        now_us: u64,
        command: ControlCommand,
        incarnation: u64,
        published: &Published,
    ) {
        let pending = self.pending(now_us, command, incarnation, published);
        self.pending.push(pending);
    }

    /// Submits the command that records the start of this process. The command is retried until it is answered.
    pub(super) fn submit_start(
        &mut self,
        now_us: u64,
        command: ControlCommand,
        incarnation: u64,
        published: &Published,
    ) {
        let pending = self.pending(now_us, command, incarnation, published);
        self.start = Some(Pending { until_us: u64::MAX, ..pending });
    }

    /// Watches a proposed `Started` command, so that its outcome can be sent to the starting director. That director
    /// may not find the outcome in the log, because a new replica receives no log while it is declared down.
    pub(super) fn watch_start(
        &mut self,
        from: DirectorId,
        proposal: &Proposal,
        published: &Published,
    ) {
        if matches!(proposal.command, ControlCommand::Started { .. }) {
            self.watched.insert(from, (proposal.request, published.wait_for(proposal.request)));
        }
    }

    pub(super) fn is_start(&self, request: RequestId) -> bool {
        self.start.as_ref().is_some_and(|start| start.proposal.request == request)
    }

    /// Returns the outcome of the command from `submit_start` once it has arrived. Later calls return `None`.
    pub(super) fn start_outcome(&mut self) -> Option<ControlOutcome> {
        let outcome = self.start.as_mut()?.outcome.try_recv().ok()?;
        self.start = None;
        Some(outcome)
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
            if let (Ok(outcome), Some(member)) = (outcome.try_recv(), cluster.members.get(to))
                && (member.down && cluster.control.seats.contains_key(to)
                    || matches!(outcome, ControlOutcome::Refused(_)))
            {
                out.push(
                    *to,
                    StoreMessage::Outcome(*request, Box::new(outcome), member.incarnation),
                );
            }
        }
        let mut inputs = Vec::new();
        let hint = self.hint.filter(|&(id, at_us)| id != me && now_us <= at_us + 2 * RETRY_US);
        let leader = leader.or(hint.map(|(id, _)| id));
        let tries = &mut self.tries;
        for pending in self.pending.iter_mut().chain(&mut self.start) {
            if now_us < pending.next_us {
                continue;
            }
            pending.next_us = now_us + RETRY_US;
            // Without a known leader, try the other members in turn.
            let to = leader.or_else(|| {
                let others = cluster.members.values().filter(|m| !m.down && m.id != me);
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
