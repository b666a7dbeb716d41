//! Ends the wait of held packets: applies the witnesses' verdicts, and gives up on commits that cannot succeed.

use holdfast_schema::protection::{Commit, CommitVerdict, Mode};
use holdfast_schema::session::{ForwardingMode, SessionRecord};

use super::queue::Held;
use super::{Fate, Protection, Settled};
use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, HEADROOM};
use crate::drop_reason::DropReason;
use crate::session::{Session, SessionTable, Side};

/// The longest time for which a packet is held. It outlasts the detection of a silent partner and the default pause.
const MAX_HOLD_NS: u64 = 1_500_000_000;

/// A held packet's session, unless it has ended or was replaced.
fn session_of<'c>(sessions: &'c SessionTable, held: &Held) -> Option<Session<'c>> {
    let session = sessions.verify(held.slot, Side::Client, &sessions.session(held.slot).key());
    session.filter(|session| session.incarnation() == held.incarnation)
}

impl Protection {
    /// Prefetches the flow entries of the sessions that the waiting verdicts probably release: the oldest ones.
    pub(crate) fn prefetch_released(&self, ctx: &Context) {
        for held in self.queue.first_packets(self.inbox.verdicts.len()) {
            ctx.sessions.flow_entries().prefetch_room(held.slot);
        }
    }

    /// Applies a witness's verdict on the commit of the packet with this ticket. Returns `None` if no wait has ended.
    pub(crate) fn apply_verdict(
        &mut self,
        ctx: &Context,
        ticket: u32,
        verdict: &CommitVerdict,
    ) -> Option<Settled> {
        let held = self.queue.get(ticket)?;
        let fate = match (session_of(ctx.sessions, &held).filter(Session::awaits_commit), verdict) {
            (_, CommitVerdict::Full | CommitVerdict::Updated(_)) => return None,
            (None, _) => Fate::Continue,
            (Some(session), CommitVerdict::Stored) => {
                session.mark_committed();
                if session.may_hide_connection() {
                    self.register(ctx, held.slot);
                } else if session.mode() != ForwardingMode::FullNat
                    && !self.has_sole_witness(ctx, &session)
                {
                    // Otherwise the update for the backend's answer is early enough for the remaining witnesses.
                    self.update(ctx, held.slot);
                }
                ctx.count(Count::Committed);
                Fate::Continue
            }
            (Some(_), CommitVerdict::Preceded(first)) => give_way(ctx, &held, first),
        };
        Some(Settled { ticket, fate })
    }

    /// Ends the wait of the oldest packet if it has waited too long, or if no witness is left to wait for.
    pub(crate) fn give_up_oldest(&mut self, ctx: &Context) -> Option<Settled> {
        let (ticket, held) = self.queue.oldest()?;
        if ctx.now_ns >= held.since_ns + MAX_HOLD_NS {
            return Some(Settled { ticket, fate: Fate::Drop(DropReason::CommitTimeout) });
        }
        if self.plan.mode != Mode::Forward || self.is_paused {
            return None;
        }
        if let Err(settled) = prepare_commit(ctx, ticket, &held) {
            return Some(settled);
        }
        let is_cookie = session_of(ctx.sessions, &held).is_some_and(|s| s.cookie().is_some());
        ctx.add(Count::OpenedUnprotected, (held.is_first || is_cookie).into());
        self.register(ctx, held.slot);
        Some(Settled { ticket, fate: Fate::Continue })
    }

    /// The session that the packet with this ticket has opened, if it still exists.
    pub(crate) fn opened_by<'c>(
        &self,
        sessions: &'c SessionTable,
        ticket: u32,
    ) -> Option<Session<'c>> {
        session_of(sessions, &self.queue.get(ticket).filter(|held| held.is_first)?)
    }

    /// Lends the buffer into which [`Self::take`] copies packets. The caller must return it with [`Self::recycle`].
    pub(crate) fn lend_buffer(&mut self) -> Box<[u8]> {
        std::mem::take(&mut self.buffer)
    }

    pub(crate) fn recycle(&mut self, buffer: Box<[u8]>) {
        self.buffer = buffer;
    }

    /// Moves a packet out of the queue. Returns its frame, and the ticket of its session's next packet.
    pub(crate) fn take<'b>(
        &mut self,
        ticket: u32,
        buffer: &'b mut [u8],
    ) -> Option<(Frame<'b>, Option<u32>)> {
        let (len, next) = self.queue.take(ticket, buffer.get_mut(HEADROOM..)?)?;
        Some((Frame::new(buffer, HEADROOM, len), next))
    }

    /// Drops all held packets and the sessions that they have opened. Returns the number of packets.
    pub(crate) fn discard_all(&mut self, sessions: &SessionTable) -> usize {
        let before = self.held();
        while let Some((ticket, _)) = self.queue.oldest() {
            if let Some(session) = self.opened_by(sessions, ticket) {
                sessions.commits().abandon(session.slot());
            }
            self.queue.take(ticket, &mut self.buffer);
        }
        self.unsent.clear();
        self.sent.clear();
        before
    }
}

/// Returns a held packet's commit, unless this director can decide it alone.
pub(super) fn prepare_commit(ctx: &Context, ticket: u32, held: &Held) -> Result<Commit, Settled> {
    let Some(session) = session_of(ctx.sessions, held).filter(Session::awaits_commit) else {
        return Err(Settled { ticket, fate: Fate::Continue });
    };
    let record = session.describe(ctx.now_ms);
    let commit = Commit { ticket, replaces: held.replaces, is_update: false, record };
    match ctx.sessions.copies().preceding_copy(&commit) {
        None => Ok(commit),
        Some(first) => Err(Settled { ticket, fate: give_way(ctx, held, &first) }),
    }
}

/// Replaces a held packet's session by the one that another director has opened first.
fn give_way(ctx: &Context, held: &Held, first: &SessionRecord) -> Fate {
    ctx.sessions.duplicates().give_way(held.slot, first, ctx.now_ms);
    // If the packet replaces a session, the client is already connected, so this SYN is a late copy.
    if held.replaces { Fate::Drop(DropReason::OtherBackend) } else { Fate::GiveWay }
}
