//! Records which handshakes clients complete. The counts [reveal floods](crate::syn_cookie::FloodWatch).
//!
//! A *known client* has completed a handshake at this director, and has thereby earned credits. During a heavy flood,
//! the XDP program passes the SYNs of known clients to a worker, which [remembers their cookies](super::pending). Each
//! of these SYNs costs a credit, because a known client's address can be forged too. The credits are stored as
//! [notes](crate::fast_lane::syns), which `bpf/syn_cookie.h` reads.

use holdfast_schema::config::SynCookies;
use holdfast_schema::flow::{Addr, FlowKey};
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use crate::core::packet::packet_meta::Segment;
use crate::core::{BatchContext, Core};
use crate::session::{Session, Side, Slot};
use crate::tables::ListenerEntry;

const CREDITS_PER_HANDSHAKE: u32 = 8;
const MAX_CREDITS: u32 = 1_024;

/// Whether this is a full-NAT session whose SYN-ACK is still unacknowledged. If so, the client's address may be forged.
fn is_unacknowledged(session: &Session<'_>) -> bool {
    let numbers = || session.seq_numbers(Side::Client).zip(session.seq_numbers(Side::Backend));
    session.mode() == ForwardingMode::FullNat
        && !session.flags().is_verified()
        && numbers().is_none_or(|((_, ack), (end, _))| ack != end)
}

impl Core {
    /// Counts a backend's SYN-ACK before it is forwarded.
    #[inline(never)]
    pub(in crate::core) fn count_syn_ack(&self, ctx: &BatchContext<'_>, slot: Slot) {
        let session = self.table.session(slot);
        let listener = ctx.tables.listener_by_id(session.listener());
        let Some(listener) = listener.filter(|_| is_unacknowledged(&session)) else { return };
        if session.flags().has(SessionFlags::BACKEND_ANSWERED) {
            listener.flood.count_repeated();
        } else {
            self.count_begun(listener);
        }
    }

    /// Counts a handshake that awaits the client's ACK.
    pub(in crate::core) fn count_begun(&self, listener: &ListenerEntry) {
        let unread = self.table.fast_lane().map(|fast_lane| fast_lane.unread());
        if listener.flood.count_begun_with(1, unread.unwrap_or_default()) {
            self.table.hooks.flood.call();
        }
    }

    /// Counts a handshake without a session as completed, whether or not the director can serve the client. Otherwise
    /// the cost of the defence would prolong the defence. Further segments of that handshake do not count.
    pub(in crate::core) fn count_stateless_ack(
        &self,
        listener: &ListenerEntry,
        key: &FlowKey,
        ack: u32,
    ) {
        if self.table.is_first_ack(key, ack) {
            listener.flood.count_completed();
        }
    }

    /// Records a client's handshake ACK that cannot be forwarded because of a limit.
    pub(in crate::core) fn note_limited_ack(
        &self,
        ctx: &BatchContext<'_>,
        slot: Slot,
        ack: &Segment,
    ) {
        let session = self.table.session(slot);
        if session.mode() != ForwardingMode::FullNat || session.seq_numbers(Side::Backend).is_none()
        {
            return;
        }
        if is_unacknowledged(&session)
            && let Some(listener) = ctx.tables.listener_by_id(session.listener())
        {
            listener.flood.count_completed();
        }
        if let Some((end, _)) = session.seq_numbers(Side::Client)
            && (is_unacknowledged(&session) || session.cookie().is_some())
        {
            session.touch(Side::Client, ctx.now_ms, end, ack.ack);
        }
    }

    /// Counts a completed handshake, and adds to the client's credits (see the module's documentation).
    #[inline(never)]
    pub(in crate::core) fn count_completed(
        &self,
        ctx: &BatchContext<'_>,
        listener: &ListenerEntry,
        client: &Addr,
    ) {
        listener.flood.count_completed();
        self.add_credits(ctx, listener, client);
    }

    pub(super) fn add_credits(
        &self,
        ctx: &BatchContext<'_>,
        listener: &ListenerEntry,
        client: &Addr,
    ) {
        if listener.mode == ForwardingMode::FullNat
            && listener.options.syn_cookies != SynCookies::Never
            && let Some(notes) = self.table.fast_lane()
        {
            let client = ctx.tables.source_hash(client);
            let credits = notes.note(client).unwrap_or(0).saturating_add(CREDITS_PER_HANDSHAKE);
            notes.set_note(client, Some(credits.min(MAX_CREDITS)));
        }
    }

    /// Whether a client has any credits left. Clients earn credits by completing handshakes.
    pub(in crate::core) fn is_known_client(&self, ctx: &BatchContext<'_>, client: &Addr) -> bool {
        let credits =
            self.table.fast_lane().and_then(|notes| notes.note(ctx.tables.source_hash(client)));
        credits.is_some()
    }

    /// Takes one of a client's credits. Returns false if the client is unknown.
    pub(super) fn take_credit(&self, ctx: &BatchContext<'_>, client: &Addr) -> bool {
        let Some(notes) = self.table.fast_lane() else { return false };
        let client = ctx.tables.source_hash(client);
        let Some(credits) = notes.note(client) else { return false };
        notes.set_note(client, (credits > 1).then(|| credits - 1));
        true
    }
}
