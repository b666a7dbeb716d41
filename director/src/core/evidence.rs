//! Records which handshakes clients complete. The counts [reveal floods](crate::syn_cookie::FloodWatch).
//!
//! A *known client* has completed a handshake at this director, and has thereby earned credits. During a heavy flood,
//! the XDP program passes the SYNs of known clients to a worker, which [remembers their cookies](super::cookies). Each
//! of these SYNs costs a credit, because a known client's address can be forged too. The credits are stored as
//! [notes](crate::fast_lane::syns), which `bpf/syn_cookie.h` reads.

use holdfast_schema::config::SynCookies;
use holdfast_schema::flow::{Addr, FlowKey};
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::context::Context;
use super::packet::Packet;
use super::packet::cookie_syn::window_of;
use crate::session::{Session, Side};
use crate::syn_cookie::SynOptions;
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

/// Counts a backend's SYN-ACK before it is forwarded.
#[inline(never)]
pub(crate) fn count_syn_ack(ctx: &Context, session: &Session<'_>) {
    let Some(listener) = ctx.listener_of(session).filter(|_| is_unacknowledged(session)) else {
        return;
    };
    if session.flags().has(SessionFlags::BACKEND_ANSWERED) {
        listener.flood.count_repeated();
    } else {
        count_begun(ctx, listener);
    }
}

/// Learns the MSS and the window from a backend's SYN-ACK for use with later cookies. A cookie's SYN-ACK must announce both
/// values before a backend has been chosen.
#[inline(never)]
pub(crate) fn learn_offer(ctx: &Context, packet: &mut Packet, session: &Session<'_>) {
    if packet.meta.segment.ack == session.incarnation().isn.wrapping_add(1)
        && let Some(bytes) = packet.transport()
        && let Some(window) = window_of(bytes)
        && let Some(listener) = ctx.listener_of(session)
        && listener.flood.offer.learn(session.backend(), SynOptions::parse(bytes).mss, window)
    {
        ctx.sessions.hooks.flood.call();
    }
}

/// Counts a handshake that awaits the client's ACK.
pub(crate) fn count_begun(ctx: &Context, listener: &ListenerEntry) {
    let unread = ctx.sessions.fast_lane().map(|fast_lane| fast_lane.unread());
    if listener.flood.count_begun_with(1, unread.unwrap_or_default()) {
        ctx.sessions.hooks.flood.call();
    }
}

/// Counts a handshake without a session as completed, whether or not the director can serve the client. Otherwise the cost
/// of the defence would prolong the defence. Further segments of that handshake do not count.
pub(crate) fn count_stateless_ack(
    ctx: &Context,
    listener: &ListenerEntry,
    key: &FlowKey,
    ack: u32,
) {
    if ctx.sessions.half_open().is_first_ack(key, ack) {
        listener.flood.count_completed();
    }
}

/// Records a client's handshake ACK that cannot be forwarded because of a limit.
pub(crate) fn note_limited_ack(ctx: &Context, session: &Session<'_>, ack: u32) {
    if session.mode() != ForwardingMode::FullNat || session.seq_numbers(Side::Backend).is_none() {
        return;
    }
    if is_unacknowledged(session)
        && let Some(listener) = ctx.listener_of(session)
    {
        listener.flood.count_completed();
    }
    if let Some((end, _)) = session.seq_numbers(Side::Client)
        && (is_unacknowledged(session) || session.cookie().is_some())
    {
        session.touch(Side::Client, ctx.now_ms, end, ack);
    }
}

/// Counts a completed handshake, and adds to the client's credits.
#[inline(never)]
pub(crate) fn count_completed(ctx: &Context, listener: &ListenerEntry, client: &Addr) {
    listener.flood.count_completed();
    add_credits(ctx, listener, client);
}

/// Prefetches the credits of a client that is about to complete a handshake.
pub(crate) fn prefetch_credits(ctx: &Context, client: &Addr) {
    if let Some(notes) = ctx.sessions.fast_lane() {
        notes.prefetch_note(ctx.tables.source_hash(client));
    }
}

pub(crate) fn add_credits(ctx: &Context, listener: &ListenerEntry, client: &Addr) {
    if listener.mode == ForwardingMode::FullNat
        && listener.options.syn_cookies != SynCookies::Never
        && let Some(notes) = ctx.sessions.fast_lane()
    {
        let client = ctx.tables.source_hash(client);
        let credits = notes.note(client).unwrap_or(0).saturating_add(CREDITS_PER_HANDSHAKE);
        notes.set_note(client, Some(credits.min(MAX_CREDITS)));
    }
}

/// Whether a client has any credits left. Clients earn credits by completing handshakes.
pub(crate) fn is_known_client(ctx: &Context, client: &Addr) -> bool {
    ctx.sessions.fast_lane().and_then(|notes| notes.note(ctx.tables.source_hash(client))).is_some()
}

/// Takes one of a client's credits. Returns false if the client is unknown.
pub(crate) fn take_credit(ctx: &Context, client: &Addr) -> bool {
    let Some(notes) = ctx.sessions.fast_lane() else { return false };
    let client = ctx.tables.source_hash(client);
    let Some(credits) = notes.note(client) else { return false };
    notes.set_note(client, (credits > 1).then(|| credits - 1));
    true
}
