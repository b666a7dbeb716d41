//! Sends a worker's commits: at once if none is outstanding, and otherwise in batches. Unacknowledged ones are repeated.

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::protection::{Commit, Mode, Origin};
use holdfast_schema::witness::WITNESSES;

use super::verdicts::prepare_commit;
use super::{Protection, Settled};
use crate::core::config::BATCH;
use crate::core::context::Context;
use crate::core::counters::Count;

/// While commits are outstanding, the next batch waits for this time. A distant witness thus has several batches in flight.
const BATCH_INTERVAL_NS: u64 = 1_000_000;

/// A worker that is behind collects commits for this time, because each datagram and its reply cost more than a commit.
const BEHIND_INTERVAL_NS: u64 = 2_000_000;

/// A witness is reported if it leaves this many transmissions unanswered, over at least this time. A silent witness has
/// been replaced by then, so this one answers probes but cannot store the session.
const OVERDUE_TIMES: u64 = 8;
const OVERDUE_NS: u64 = 750_000_000;

/// The maximum number of updates in a batch. A connection has up to three.
pub(super) const MAX_UPDATES: usize = 3 * BATCH;

/// The witnesses that receive a commit or an update.
pub(super) type Recipients = [Option<DirectorId>; 2 * WITNESSES];

/// A callback that sends commits to one witness.
pub type SendCommits<'s> = dyn FnMut(DirectorId, Origin, &mut dyn Iterator<Item = &Commit>) + 's;

#[derive(Clone, Copy)]
pub(crate) struct Sent {
    ticket: u32,
    at_ns: u64,
    times: u32,
}

impl Protection {
    /// Forgets the leading tickets whose packets have left.
    fn prune(&mut self) {
        while self.sent.front().is_some_and(|sent| self.queue.get(sent.ticket).is_none()) {
            self.sent.pop_front();
        }
        while self.unsent.front().is_some_and(|ticket| self.queue.get(*ticket).is_none()) {
            self.unsent.pop_front();
        }
    }

    /// Takes the next commit to send. Repetitions and new commits take turns, so that neither kind starves the other.
    pub(crate) fn next_due(&mut self, now_ns: u64) -> Option<Sent> {
        self.prune();
        let is_due = |sent: &Sent| now_ns >= sent.at_ns + self.plan.repeat_ms * 1_000_000;
        if self.sent.front().is_some_and(is_due)
            && (self.unsent.is_empty() || self.batch.len().is_multiple_of(2))
        {
            return self.sent.pop_front();
        }
        self.unsent.pop_front().map(|ticket| Sent { ticket, at_ns: now_ns, times: 0 })
    }

    /// The number of commits that may be added to the batch now, or `None` if nothing may be sent.
    pub(crate) fn begin_sending(&mut self, ctx: &Context) -> Option<usize> {
        self.prune();
        if self.plan.mode != Mode::Commit || self.is_paused {
            return None;
        }
        let interval_ns = if self.unsent.len() >= BATCH {
            0
        } else if ctx.backlog_since_ns.is_some() {
            BEHIND_INTERVAL_NS
        } else if self.sent.is_empty() {
            0
        } else {
            BATCH_INTERVAL_NS
        };
        let is_early = interval_ns > 0 && ctx.now_ns < self.sent_ns + interval_ns;
        Some(if is_early { 0 } else { BATCH })
    }

    /// Adds a commit to the batch. If this director can decide it alone, ends the packet's wait instead.
    pub(crate) fn add_to_batch(&mut self, ctx: &Context, due: Sent) -> Option<Settled> {
        let Sent { ticket, times, .. } = due;
        let held = self.queue.get(ticket)?;
        let commit = match prepare_commit(ctx, ticket, &held) {
            Ok(commit) => commit,
            Err(settled) => return Some(settled),
        };
        let witnesses = *self.plan.witnesses.get(ctx.session(held.slot).bucket().index())?;
        let times_limit = OVERDUE_TIMES.min(OVERDUE_NS / 1_000_000 / self.plan.repeat_ms.max(1));
        if u64::from(times) >= times_limit
            && ctx.now_ns >= held.since_ns.max(self.changed_ns) + OVERDUE_NS
        {
            for id in witnesses.into_iter().flatten() {
                ctx.sessions.commits().report_overdue(id);
            }
        }
        ctx.add(Count::CommitsRepeated, (times > 0).into());
        self.sent.push_back(Sent { ticket, at_ns: ctx.now_ns, times: times + 1 });
        self.batch.push((commit, std::array::from_fn(|at| *witnesses.get(at)?)));
        None
    }

    /// Sends the batch and the updates that are due, in one call of `send` for each witness.
    pub(crate) fn send_batch(&mut self, ctx: &Context, send: &mut SendCommits<'_>) {
        if !self.batch.is_empty() {
            self.sent_ns = ctx.now_ns;
        } else if !self.updates.are_due(ctx.now_ns.saturating_sub(self.datagram_ns)) {
            return;
        }
        self.add_updates(ctx);
        let witnesses = self.batch.iter().flat_map(|(_, to)| *to);
        let mut previous = None;
        while let Some(Some(to)) = witnesses.clone().filter(|id| *id > previous).min() {
            let selected = self.batch.iter().filter(|(_, witnesses)| witnesses.contains(&Some(to)));
            send(to, self.inbox.origin, &mut selected.map(|(commit, _)| commit));
            previous = Some(to);
            self.datagram_ns = ctx.now_ns;
        }
        self.batch.clear();
    }
}
