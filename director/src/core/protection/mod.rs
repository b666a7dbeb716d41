//! Holds a new session's first packet until a witness has acknowledged the session.
//!
//! A worker sends a *commit* at once if none is outstanding, and otherwise collects commits for up to two milliseconds.
//! It repeats a commit until one of its two witnesses answers with a verdict:
//!
//! - *Stored*: the worker forwards the packet, and the flow's packets that have queued behind it.
//! - *Preceded*: the worker replaces its session with the one that the flow already has, and commits itself as the
//!   owner.
//! - *Full*: the worker waits for the other witness, or for a new plan.
//!
//! A packet is held for at most 1.5 s. Sessions of listeners with `replicate-after = "never"` or `udp-replies` do not
//! wait, and neither do the unverified sessions of a flood, which are registered afterwards.
//!
//! If the owner fails during the handshake, the copy is half-open and lacks the backend's sequence number. A director
//! that receives the client's next segment probes the backend (`duplicate_session.rs`). An idle client sends no such
//! segment, so the witness inherits the copy and probes the client, except in a flood (`endpoint_probes.rs`).

mod queue;
mod registrations;
mod send;
mod updates;
mod verdicts;

pub use self::send::SendCommits;

use std::collections::VecDeque;
use std::sync::Arc;

use holdfast_schema::protection::{Commit, Mode, Plan};

use super::config::{BATCH, CoreConfig};
use super::context::Context;
use super::counters::Count;
use super::packet::Packet;
use super::packet::frame::{HEADROOM, Verdict};
use crate::drop_reason::DropReason;
use crate::session::{Inbox, Session, SessionTable, Slot};
use queue::{Held, Queue};
use registrations::MAX_PENDING_YOUNG;
use send::{MAX_UPDATES, Recipients, Sent};
use updates::Updates;

/// A held packet whose wait has ended. The later packets of its session leave with it.
#[derive(Clone, Copy)]
pub(crate) struct Settled {
    pub(crate) ticket: u32,
    pub(crate) fate: Fate,
}

/// What becomes of held packets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    /// They are processed again.
    Continue,
    /// They are processed again, but their session has given way to another one.
    GiveWay,
    Drop(DropReason),
}

/// The part of the core that gives new sessions a second copy, by commits, updates and registrations.
pub(crate) struct Protection {
    plan: Plan,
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
    buffer: Box<[u8]>,
    /// The limits on the number of commits under way, and on the size of a held packet.
    max_commits: usize,
    max_len: usize,
    /// The sessions that await their registration.
    young: Vec<Slot>,
    /// The membership during the latest batch, and the time from which only its witnesses matter.
    membership_epoch: Option<u64>,
    witnesses_settled_ms: u64,
    /// Whether the cluster had no other director during the latest batch.
    is_sole_director: bool,
}

impl Protection {
    pub(crate) fn new(sessions: &SessionTable, config: &CoreConfig) -> Protection {
        let packets = config.held_packets as usize;
        let max_len = config.waiting_bytes as usize;
        Protection {
            plan: Plan::OFF,
            plan_version: 0,
            inbox: sessions.commits().add_inbox(),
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
            buffer: vec![0; HEADROOM + max_len].into(),
            max_commits: packets,
            max_len,
            young: Vec::with_capacity(MAX_PENDING_YOUNG),
            membership_epoch: None,
            witnesses_settled_ms: 0,
            is_sole_director: false,
        }
    }

    /// The number of this worker.
    pub(crate) fn worker(&self) -> u16 {
        self.inbox.origin.worker
    }

    /// The queues through which verdicts and acknowledgements arrive.
    pub(crate) fn inbox(&self) -> &Inbox {
        &self.inbox
    }

    pub(crate) fn plan(&self) -> &Plan {
        &self.plan
    }

    /// The number of packets that wait for commits.
    #[inline]
    pub(crate) fn held(&self) -> usize {
        self.queue.len()
    }

    /// Whether no commit, update or verdict is outstanding.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.held() + self.updates() == 0 && self.counted == 0 && self.inbox.verdicts.is_empty()
    }

    #[inline]
    pub(crate) fn follow_plan(&mut self, sessions: &SessionTable, now_ns: u64) {
        if let Some(plan) = sessions.commits().newer_plan(&mut self.plan_version) {
            if plan.witnesses != self.plan.witnesses {
                self.changed_ns = now_ns;
            }
            self.is_paused = plan.may_have_moved && (self.is_paused || plan.mode == Mode::Pause);
            self.plan = plan;
        }
    }

    /// Whether a packet of an uncommitted session must wait. Its arrival after a pause shows that the routes still lead
    /// to this director.
    pub(crate) fn must_wait(&mut self, session: &Session<'_>) -> bool {
        self.is_paused &= self.plan.mode == Mode::Pause;
        matches!(self.plan.mode, Mode::Commit | Mode::Pause)
            && (session.cookie().is_some() || !session.is_in_flood())
    }

    /// Holds the packet that has opened a session. If it need not wait, registers the session and returns `None`.
    /// A cookie session waits later, in [`Self::await_witness`].
    pub(crate) fn commit(
        &mut self,
        ctx: &Context,
        packet: &Packet,
        slot: Slot,
        replaces: bool,
    ) -> Option<Verdict> {
        let session = ctx.session(slot);
        let mode = self.plan.mode;
        let is_exempt = mode == Mode::Off
            || session.is_never_replicated()
            || ctx.udp_replies(packet.key, &session).is_some();
        if !is_exempt {
            session.mark_uncommitted();
            let is_preceded = || {
                let commit = Commit {
                    ticket: 0,
                    replaces: replaces || ctx.has_given_way,
                    is_update: false,
                    record: session.describe(ctx.now_ms),
                };
                ctx.sessions.copies().preceding_copy(&commit).is_some()
            };
            let gives_way = mode == Mode::Forward && session.awaits_commit() && is_preceded();
            if !self.must_wait(&session) && !gives_way {
                ctx.count(if mode == Mode::Forward {
                    Count::OpenedUnprotected
                } else {
                    Count::OpenedInFlood
                });
            } else if session.cookie().is_none() {
                return Some(self.hold(ctx, packet, &session, Some(replaces)));
            }
        }
        self.register(ctx, slot);
        None
    }

    /// Holds a packet of a cookie session until a witness has the offset of its sequence numbers.
    pub(crate) fn await_witness(
        &mut self,
        ctx: &Context,
        packet: &Packet,
        session: &Session<'_>,
    ) -> Option<Verdict> {
        let waits = session.awaits_commit() && self.must_wait(session);
        waits.then(|| self.hold(ctx, packet, session, None))
    }

    /// Holds a packet of an uncommitted session. `replaces` is set for the packet that has opened the session.
    pub(crate) fn hold(
        &mut self,
        ctx: &Context,
        packet: &Packet,
        session: &Session<'_>,
        replaces: Option<bool>,
    ) -> Verdict {
        let is_first = replaces.is_some();
        let len = packet.frame.len();
        if len > self.max_len
            || !self.queue.has_room(is_first, len)
            || self.unsent.len() + self.sent.len() >= self.max_commits
        {
            if is_first {
                ctx.sessions.commits().abandon(session.slot());
            }
            return ctx.drop(DropReason::CommitQueueFull);
        }
        let held = Held {
            slot: session.slot(),
            incarnation: session.incarnation(),
            since_ns: ctx.now_ns,
            is_first,
            replaces: replaces == Some(true) || ctx.has_given_way,
        };
        self.unsent.extend(self.queue.push(held, packet.bytes()));
        Verdict::Parked
    }

    /// Updates the table's count of held packets.
    pub(crate) fn publish_held(&mut self, ctx: &Context) {
        let held = self.held();
        let change = held as i64 - std::mem::replace(&mut self.counted, held) as i64;
        if change != 0 {
            ctx.sessions.commits().add_held(change);
        }
    }
}
