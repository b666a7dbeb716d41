//! Sends a worker's commits: at once if none is outstanding, and otherwise in batches. Unacknowledged ones are repeated.

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::protection::{Commit, Mode, Origin};
use holdfast_schema::witness::WITNESSES;

use super::Committer;
use crate::core::counters::Count;
use crate::core::{BATCH, BatchContext, Core, Release};

/// While commits are outstanding, the next batch waits for this time. A distant witness thus has several batches in flight.
const BATCH_INTERVAL_NS: u64 = 1_000_000;

/// A worker that is behind collects commits for this time, because each datagram and its reply cost more than a commit.
const BEHIND_INTERVAL_NS: u64 = 2_000_000;

/// A witness is reported if it leaves this many transmissions unanswered, over at least this time. A silent witness has
/// been replaced by then, so this one answers probes but cannot store the session.
const OVERDUE: (u32, u64) = (8, 750_000_000);

/// The maximum number of updates in a batch. A connection has up to three.
pub(super) const MAX_UPDATES: usize = 3 * BATCH;

/// The witnesses that receive a commit or an update.
pub(super) type Recipients = [Option<DirectorId>; 2 * WITNESSES];

/// A callback that sends commits to one witness.
pub type SendCommits<'s> = dyn FnMut(DirectorId, Origin, &mut dyn Iterator<Item = &Commit>) + 's;

#[derive(Clone, Copy)]
pub(super) struct Sent {
    ticket: u32,
    at_ns: u64,
    times: u32,
}

impl Committer {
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
    fn next_due(&mut self, now_ns: u64) -> Option<Sent> {
        self.prune();
        let is_due = |sent: &Sent| now_ns >= sent.at_ns + self.plan.repeat_ms * 1_000_000;
        if self.sent.front().is_some_and(is_due)
            && (self.unsent.is_empty() || self.batch.len().is_multiple_of(2))
        {
            return self.sent.pop_front();
        }
        self.unsent.pop_front().map(|ticket| Sent { ticket, at_ns: now_ns, times: 0 })
    }
}

impl Core {
    pub(super) fn send_commits(
        &mut self,
        ctx: &BatchContext<'_>,
        release: &mut Release<'_>,
        send: &mut SendCommits<'_>,
    ) {
        let commits = &mut self.commits;
        commits.prune();
        let interval_ns = match () {
            () if commits.unsent.len() >= BATCH => 0,
            () if self.backlog_since_ns.is_some() => BEHIND_INTERVAL_NS,
            () if commits.sent.is_empty() => 0,
            () => BATCH_INTERVAL_NS,
        };
        let is_early = interval_ns > 0 && ctx.now_ns < commits.sent_ns + interval_ns;
        if commits.plan.mode != Mode::Commit || commits.is_paused {
            return;
        }
        for _ in 0..if is_early { 0 } else { BATCH } {
            let Some(due) = self.commits.next_due(ctx.now_ns) else { break };
            self.add_to_batch(ctx, due, release);
        }
        let commits = &mut self.commits;
        if !commits.batch.is_empty() {
            commits.sent_ns = ctx.now_ns;
        } else if !commits.updates.are_due(ctx.now_ns.saturating_sub(commits.datagram_ns)) {
            return;
        }
        self.add_updates(ctx);
        let commits = &mut self.commits;
        let (witnesses, mut previous) = (commits.batch.iter().flat_map(|(_, to)| *to), None);
        while let Some(Some(to)) = witnesses.clone().filter(|id| *id > previous).min() {
            let selected =
                commits.batch.iter().filter(|(_, witnesses)| witnesses.contains(&Some(to)));
            send(to, commits.inbox.origin, &mut selected.map(|(commit, _)| commit));
            (previous, commits.datagram_ns) = (Some(to), ctx.now_ns);
        }
        commits.batch.clear();
    }

    /// Adds a commit to the batch, unless this director can decide it alone.
    fn add_to_batch(
        &mut self,
        ctx: &BatchContext<'_>,
        Sent { ticket, times, .. }: Sent,
        release: &mut Release<'_>,
    ) -> Option<()> {
        let held = self.commits.queue.get(ticket)?;
        let commit = self.prepare_commit(ctx, ticket, release)?;
        let witnesses =
            *self.commits.plan.witnesses.get(self.table.session(held.slot).bucket().index())?;
        let commits = &mut self.commits;
        let times_limit =
            u64::from(OVERDUE.0).min(OVERDUE.1 / 1_000_000 / commits.plan.repeat_ms.max(1));
        if u64::from(times) >= times_limit
            && ctx.now_ns >= held.since_ns.max(commits.changed_ns) + OVERDUE.1
        {
            witnesses.into_iter().flatten().for_each(|id| _ = self.table.commits.overdue.push(id));
        }
        self.counters.add(Count::CommitsRepeated, (times > 0).into());
        commits.sent.push_back(Sent { ticket, at_ns: ctx.now_ns, times: times + 1 });
        commits.batch.push((commit, std::array::from_fn(|at| *witnesses.get(at)?)));
        Some(())
    }
}
