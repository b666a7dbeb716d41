//! Holds a new session's first packet until a witness has acknowledged the session (docs/internals/protection.md).

mod queue;
mod send;
mod updates;

use std::collections::VecDeque;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::protection::{Commit, CommitLink, CommitVerdict, Mode, Plan};
use holdfast_schema::session::ForwardingMode;

use self::queue::{Held, Queue};
pub use self::send::SendCommits;
use self::send::{MAX_UPDATES, Recipients, Sent};
use self::updates::Updates;
use super::counters::Count;
use super::packet::frame::{Frame, HEADROOM, Verdict};
use super::packet::packet_meta::{Class, classify};
use super::{BATCH, BatchContext, Core, CoreConfig, Release};
use crate::drop_reason::DropReason;
use crate::hook::Hook;
use crate::session::{Inbox, Session, SessionTable, Side, Slot};
use crate::tables::ForwardingTables;

/// The longest time for which a packet is held. It outlasts the detection of a silent partner and the default pause.
const MAX_HOLD_NS: u64 = 1_500_000_000;

/// One worker's commits.
pub(super) struct Committer {
    pub(super) plan: Plan,
    plan_version: u64,
    inbox: Arc<Inbox>,
    queue: Queue,
    /// This worker's part of the table's count of held packets.
    counted: usize,
    unsent: VecDeque<u32>,
    /// The commits that were sent, in the order of their last transmission.
    sent: VecDeque<Sent>,
    updates: Updates,
    batch: Vec<(Commit, Recipients)>,
    /// When the last commits were sent, when the last datagram was sent, and when the witnesses last changed.
    sent_ns: u64,
    datagram_ns: u64,
    changed_ns: u64,
    /// Whether no session has opened since the last pause.
    is_paused: bool,
    /// Whether the packets that are being processed have already given way to another session.
    has_given_way: bool,
    buffer: Box<[u8]>,
}

impl Committer {
    pub(super) fn new(table: &SessionTable, config: &CoreConfig) -> Committer {
        let packets = config.held_packets as usize;
        Committer {
            plan: Plan::OFF,
            plan_version: 0,
            inbox: table.add_inbox(),
            queue: Queue::new(packets),
            counted: 0,
            unsent: VecDeque::with_capacity(packets),
            sent: VecDeque::with_capacity(packets),
            updates: Updates::new(),
            batch: Vec::with_capacity(BATCH + MAX_UPDATES),
            sent_ns: 0,
            datagram_ns: 0,
            changed_ns: 0,
            is_paused: false,
            has_given_way: false,
            buffer: vec![0; HEADROOM + config.waiting_bytes as usize].into(),
        }
    }

    /// The number of this worker.
    pub(super) fn worker(&self) -> u16 {
        self.inbox.origin.worker
    }

    #[inline]
    pub(super) fn follow_plan(&mut self, table: &SessionTable, now_ns: u64) {
        if let Some(plan) = table.commits.newer_plan(&mut self.plan_version) {
            if plan.witnesses != self.plan.witnesses {
                self.changed_ns = now_ns;
            }
            self.is_paused = plan.may_have_moved && (self.is_paused || plan.mode == Mode::Pause);
            self.plan = plan;
        }
    }

    /// Whether a packet of an uncommitted session must wait. Its arrival after a pause shows that the routes still lead
    /// to this director.
    pub(super) fn must_wait(&mut self, session: &Session<'_>) -> bool {
        self.is_paused &= self.plan.mode == Mode::Pause;
        matches!(self.plan.mode, Mode::Commit | Mode::Pause)
            && (session.cookie().is_some() || !session.is_in_flood())
    }
}

impl Core {
    /// Holds the packet that has opened a session. If it need not wait, registers the session and returns `None`.
    /// A cookie session waits later, in [`Core::await_witness`].
    pub(in crate::core) fn commit_session(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &Frame<'_>,
        key: &FlowKey,
        slot: Slot,
        replaces: bool,
    ) -> Option<Verdict> {
        let (session, mode) = (self.table.session(slot), self.commits.plan.mode);
        let is_exempt = mode == Mode::Off
            || session.is_never_replicated()
            || self.udp_replies(ctx, key, slot).is_some();
        if !is_exempt {
            session.mark_uncommitted();
            let is_preceded = || {
                let commit = Commit {
                    ticket: 0,
                    replaces: replaces || self.commits.has_given_way,
                    is_update: false,
                    record: session.describe(ctx.now_ms),
                };
                self.table.preceding_copy(&commit).is_some()
            };
            let gives_way = mode == Mode::Forward && session.awaits_commit() && is_preceded();
            if !self.commits.must_wait(&session) && !gives_way {
                let count = if mode == Mode::Forward {
                    Count::OpenedUnprotected
                } else {
                    Count::OpenedInFlood
                };
                self.counters.add(count, 1);
            } else if session.cookie().is_none() {
                return Some(self.hold_for_commit(ctx, frame, slot, Some(replaces)));
            }
        }
        self.queue_registration(slot);
        None
    }

    /// Holds a packet of a cookie session until a witness has the offset of its sequence numbers.
    pub(in crate::core) fn await_witness(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &Frame<'_>,
        slot: Slot,
    ) -> Option<Verdict> {
        let session = self.table.session(slot);
        let waits = session.awaits_commit() && self.commits.must_wait(&session);
        waits.then(|| self.hold_for_commit(ctx, frame, slot, None))
    }

    /// Holds a packet of an uncommitted session. `replaces` is set for the packet that has opened the session.
    pub(in crate::core) fn hold_for_commit(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &Frame<'_>,
        slot: Slot,
        replaces: Option<bool>,
    ) -> Verdict {
        let (commits, is_first) = (&mut self.commits, replaces.is_some());
        if frame.len() > self.config.waiting_bytes as usize
            || !commits.queue.has_room(is_first, frame.len())
            || commits.unsent.len() + commits.sent.len() >= self.config.held_packets as usize
        {
            if is_first {
                self.table.abandon(slot);
            }
            return self.drop(DropReason::CommitQueueFull);
        }
        let incarnation = self.table.session(slot).incarnation();
        let replaces = replaces == Some(true) || commits.has_given_way;
        let held = Held { slot, incarnation, since_ns: ctx.now_ns, is_first, replaces };
        commits.unsent.extend(commits.queue.push(held, frame.packet()));
        Verdict::Parked
    }

    /// The number of packets that wait for commits.
    #[inline]
    pub fn held(&self) -> u32 {
        self.commits.queue.len() as u32
    }

    /// The hook that is called when verdicts have arrived.
    pub fn on_verdicts(&self) -> &Hook {
        &self.commits.inbox.wake
    }

    /// Takes the verdicts from this worker's socket, if it awaits any. Returns the socket that must then wake the worker.
    pub(crate) fn receive_verdicts(&self, link: &dyn CommitLink) -> Option<RawFd> {
        let inbox = &self.commits.inbox;
        if self.held() + self.updates() == 0 {
            return None;
        }
        link.receive(inbox.origin, &mut |ticket, verdict| inbox.push(ticket, verdict))
    }

    /// Releases the packets whose wait has ended, and sends the commits that are due. Call this method after each batch,
    /// after [`Core::on_verdicts`] was called, and every millisecond while packets are held.
    pub fn advance_commits(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        release: &mut Release<'_>,
        send: &mut SendCommits<'_>,
    ) {
        if self.held() + self.updates() == 0
            && self.commits.counted == 0
            && self.commits.inbox.verdicts.is_empty()
        {
            return;
        }
        let ctx = &self.begin_batch(tables, now_ns);
        for _ in 0..self.commits.inbox.verdicts.len() {
            let Some((ticket, verdict)) = self.commits.inbox.verdicts.pop() else { break };
            self.apply_verdict(ctx, ticket, &verdict, release);
        }
        for _ in 0..BATCH {
            let Some((ticket, held)) = self.commits.queue.oldest() else { break };
            if now_ns >= held.since_ns + MAX_HOLD_NS {
                self.discard_held(ticket, DropReason::CommitTimeout, release);
            } else if self.commits.plan.mode == Mode::Forward && !self.commits.is_paused {
                if self.prepare_commit(ctx, ticket, release).is_none() {
                    continue;
                }
                let is_cookie = self.session_of(&held).is_some_and(|s| s.cookie().is_some());
                self.counters.add(Count::OpenedUnprotected, (held.is_first || is_cookie).into());
                self.queue_registration(held.slot);
                self.release_held(ctx, ticket, release);
            } else {
                break;
            }
        }
        self.review_updates(ctx);
        self.send_commits(ctx, release, send);
        let held = self.commits.queue.len();
        let change = held as i64 - std::mem::replace(&mut self.commits.counted, held) as i64;
        if change != 0 {
            self.table.commits.counts.held.fetch_add(change, Ordering::Relaxed);
        }
        self.end_batch();
    }

    /// A held packet's session, unless it has ended or was replaced.
    fn session_of(&self, held: &Held) -> Option<Session<'_>> {
        let session =
            self.table.verify(held.slot, Side::Client, &self.table.session(held.slot).key());
        session.filter(|session| session.incarnation() == held.incarnation)
    }

    /// Returns a packet's commit, unless this director can decide it alone. In that case the packet is released.
    fn prepare_commit(
        &mut self,
        ctx: &BatchContext<'_>,
        ticket: u32,
        release: &mut Release<'_>,
    ) -> Option<Commit> {
        let held = self.commits.queue.get(ticket)?;
        let Some(session) = self.session_of(&held).filter(Session::awaits_commit) else {
            self.release_held(ctx, ticket, release);
            return None;
        };
        let commit = Commit {
            ticket,
            replaces: held.replaces,
            is_update: false,
            record: session.describe(ctx.now_ms),
        };
        let Some(first) = self.table.preceding_copy(&commit) else { return Some(commit) };
        self.apply_verdict(ctx, ticket, &CommitVerdict::Preceded(first), release);
        None
    }

    fn apply_verdict(
        &mut self,
        ctx: &BatchContext<'_>,
        ticket: u32,
        verdict: &CommitVerdict,
        release: &mut Release<'_>,
    ) {
        let Some(held) = self.commits.queue.get(ticket) else { return };
        match (self.session_of(&held).filter(Session::awaits_commit), verdict) {
            (_, CommitVerdict::Full | CommitVerdict::Updated(_)) => return,
            (None, _) => {}
            (Some(session), CommitVerdict::Stored) => {
                session.mark_committed();
                if session.may_hide_connection() {
                    self.queue_registration(held.slot);
                } else if session.mode() != ForwardingMode::FullNat {
                    // Otherwise the update for the backend's answer is early enough for the remaining witnesses.
                    self.queue_update(ctx, held.slot);
                }
                self.counters.add(Count::Committed, 1);
            }
            (Some(_), CommitVerdict::Preceded(first)) => {
                self.table.give_way(held.slot, first, ctx.now_ms);
                if held.replaces {
                    // The client is already connected, so this SYN is a late copy.
                    return self.discard_held(ticket, DropReason::OtherBackend, release);
                }
                self.commits.has_given_way = true;
            }
        }
        self.release_held(ctx, ticket, release);
        self.commits.has_given_way = false;
    }

    /// Processes a packet again, followed by the later packets of its session.
    fn release_held(&mut self, ctx: &BatchContext<'_>, ticket: u32, release: &mut Release<'_>) {
        let first = self.commits.queue.get(ticket).filter(|held| held.is_first);
        let session = first.and_then(|held| self.session_of(&held));
        let mut opened = session
            .inspect(|session| session.restart_age(ctx.now_ms))
            .map(|session| session.slot());
        self.take_held(ticket, release, &mut |core, frame| match (
            classify(frame.packet()),
            opened.take(),
        ) {
            // The first datagram must not queue behind its successors in the waiting room.
            (Ok(Class::Flow(key, meta)), Some(slot)) if key.protocol == Protocol::Udp => {
                core.process_known(ctx, frame, &key, &meta, (slot, Side::Client))
            }
            (Ok(Class::Flow(key, meta)), slot) => {
                let found = slot.and_then(|slot| core.table.verify(slot, Side::Client, &key));
                let found = found.map(|session| (session.slot(), Side::Client));
                core.process_flow(ctx, frame, &key, &meta, found)
            }
            (Ok(Class::Fragment), _) => core.process_fragment(ctx, frame),
            _ => core.drop(DropReason::Internal),
        });
    }

    fn discard_held(&mut self, ticket: u32, reason: DropReason, release: &mut Release<'_>) {
        let first = self.commits.queue.get(ticket).filter(|held| held.is_first);
        first
            .and_then(|held| self.session_of(&held))
            .inspect(|session| self.table.abandon(session.slot()));
        self.take_held(ticket, release, &mut |core, _| core.drop(reason));
    }

    pub(in crate::core) fn discard_all_held(&mut self, reason: DropReason) {
        while let Some((ticket, _)) = self.commits.queue.oldest() {
            self.discard_held(ticket, reason, &mut |_, _| {});
        }
        self.commits.unsent.clear();
        self.commits.sent.clear();
    }

    fn take_held(
        &mut self,
        ticket: u32,
        release: &mut Release<'_>,
        decide: &mut dyn FnMut(&mut Core, &mut Frame<'_>) -> Verdict,
    ) {
        let (mut buffer, mut next) = (std::mem::take(&mut self.commits.buffer), Some(ticket));
        while let Some((len, following)) =
            next.and_then(|ticket| self.commits.queue.take(ticket, buffer.get_mut(HEADROOM..)?))
        {
            let mut frame = Frame::new(&mut buffer, HEADROOM, len);
            match decide(self, &mut frame) {
                Verdict::Parked => {}
                verdict => release(&mut frame, verdict),
            }
            next = following;
        }
        self.commits.buffer = buffer;
    }
}
