//! Defines the handle through which callers read and update one session.
#![forbid(unsafe_code)]

use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::{BackendId, DirectorId, ListenerId};
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, Incarnation, SessionFlags, SessionRecord};

use super::state::Transition;
use super::table::SessionTable;
use super::{Side, Slot};
use crate::rewrite::{Direction, Shift, Splice};
use crate::session::storage::record::{
    Record, TIME_BASE_MS, half, high, low, pack, side_offset, word,
};
use crate::syn_cookie::Cookie;

/// A session in the slab.
///
/// A worker can use the handle until the end of its current batch of packets (its next quiescent point), even if
/// another thread frees the session meanwhile. The documentation of the `session` module explains why.
#[derive(Clone, Copy)]
pub struct Session<'t> {
    pub(super) table: &'t SessionTable,
    pub(super) record: Record<'t>,
    pub(super) slot: Slot,
}

impl Session<'_> {
    /// The session's slot.
    pub fn slot(&self) -> Slot {
        self.slot
    }

    /// The flow key from the client to the VIP.
    #[inline]
    pub fn key(&self) -> FlowKey {
        self.record.key(Side::Client).unpack()
    }

    /// The flow key from the backend to the LIP.
    #[inline]
    pub fn reply(&self) -> FlowKey {
        self.record.key(Side::Backend).unpack()
    }

    /// The incarnation, which distinguishes successive sessions with the same key.
    pub fn incarnation(&self) -> Incarnation {
        self.record.incarnation()
    }

    /// The session's listener.
    #[inline]
    pub fn listener(&self) -> ListenerId {
        ListenerId(high(self.record.get(word::TARGET)))
    }

    /// The backend that was chosen when the session was opened.
    #[inline]
    pub fn backend(&self) -> BackendId {
        BackendId(low(self.record.get(word::TARGET)))
    }

    /// The forwarding mode, which determines how the session's packets are rewritten.
    #[inline]
    pub fn mode(&self) -> ForwardingMode {
        self.record.mode()
    }

    /// The input for compiling the rewrite of the packets that `side` sends.
    #[inline]
    pub(crate) fn direction(&self, side: Side) -> Direction {
        let (key, other) = match side {
            Side::Client => (self.key(), self.reply()),
            Side::Backend => (self.reply(), self.key()),
        };
        Direction {
            key,
            other,
            from_backend: side == Side::Backend,
            mode: self.mode(),
            listener: self.listener(),
            backend: self.backend(),
            shift: self.flags().has(SessionFlags::PROXY_HEADER).then(|| self.shift()),
            splice: self.cookie().map(|cookie| Splice::new(cookie, side == Side::Backend)),
        }
    }

    /// The SYN cookie with which the session began, if any.
    #[inline]
    pub(crate) fn cookie(&self) -> Option<Cookie> {
        self.record.cookie()
    }

    /// For a session that began with a SYN cookie, records the backend's answer to the SYN. An earlier answer is kept.
    pub(crate) fn learn_cookie(&self, answered: Cookie) {
        self.record.learn_cookie(answered);
    }

    /// The shift of the sequence numbers in a session with a PROXY header.
    pub(crate) fn shift(&self) -> Shift {
        Shift::new(&self.key(), self.flags(), self.incarnation().isn)
    }

    /// The session's bucket: a hash of the client's address, port and protocol.
    #[inline]
    pub fn bucket(&self) -> Bucket {
        self.record.bucket()
    }

    /// The director that forwards the client's packets, as far as this director knows.
    pub fn owner(&self) -> DirectorId {
        self.record.owner()
    }

    /// The listener's idle timeout at the time of the session's creation. A UDP flow adopts a longer one.
    pub fn idle_timeout_ms(&self) -> u32 {
        high(self.record.get(word::TIMES))
    }

    /// The creation time in milliseconds, or 0 if the session was created before this machine booted.
    pub fn created_ms(&self) -> u64 {
        self.record.get(word::CREATED).saturating_sub(TIME_BASE_MS)
    }

    /// The session's flags, merged from all directors.
    #[inline]
    pub fn flags(&self) -> SessionFlags {
        self.record.flags()
    }

    /// Returns the session's flags, and whether the session has timed out and is about to be removed.
    #[inline]
    pub fn flags_and_expiring(&self) -> (SessionFlags, bool) {
        let state = self.record.state();
        (state.flags(), state.is_expiring())
    }

    /// Adds flags. The call is cheap if all of them are already set.
    #[inline]
    pub fn set_flags(&self, flags: SessionFlags) {
        if !self.record.flags().has(flags) {
            self.table.apply_transition(self.record, Transition::FlagsSet(flags));
            self.table.mark_due(self.record);
        }
    }

    /// Makes the sweep replicate the sequence numbers that this director has seen,
    /// without waiting for the session's next periodic update.
    pub fn replicate_soon(&self) {
        self.table.apply_transition(self.record, Transition::SeqDrifted);
        self.table.mark_due(self.record);
    }

    /// Records a packet from one side. This costs only two plain memory writes.
    #[inline]
    pub fn touch(&self, side: Side, now_ms: u64, seq_end: u32, ack: u32) {
        let first = side_offset(side);
        self.record.put(first + half::LOCAL_SEQ_ACK, pack(seq_end, ack));
        self.record.put(first + half::LOCAL, now_ms + TIME_BASE_MS);
    }

    /// Returns the sequence number that follows one side's last packet, and that packet's acknowledgement number.
    /// Returns `None` if no director has seen a packet from that side.
    pub fn seq_numbers(&self, side: Side) -> Option<(u32, u32)> {
        let (seen_at, numbers) = self.record.latest_observation(side_offset(side));
        (seen_at != 0).then(|| (high(numbers), low(numbers)))
    }

    /// The milliseconds since this director last saw a packet from `side`, or `u64::MAX` if it has seen none.
    pub fn local_idle_ms(&self, side: Side, now_ms: u64) -> u64 {
        match self.record.get(side_offset(side) + half::LOCAL) {
            0 => u64::MAX,
            seen_at => (now_ms + TIME_BASE_MS).saturating_sub(seen_at),
        }
    }

    /// The milliseconds since any director last saw a packet from `side`, or `u64::MAX` if no director has seen one.
    pub fn cluster_idle_ms(&self, side: Side, now_ms: u64) -> u64 {
        match self.record.latest_observation(side_offset(side)).0 {
            0 => u64::MAX,
            seen_at => (now_ms + TIME_BASE_MS).saturating_sub(seen_at),
        }
    }

    /// The milliseconds since the session was created, regardless of which director created it.
    pub fn age_ms(&self, now_ms: u64) -> u64 {
        (now_ms + TIME_BASE_MS).saturating_sub(self.record.get(word::CREATED))
    }

    /// Whether the store has acknowledged the session.
    pub fn replicated(&self) -> bool {
        self.record.state().is_stored()
    }

    /// Whether another director has a duplicate session, and it is still undecided which of the two sessions is kept.
    #[inline]
    pub fn has_duplicate(&self) -> bool {
        self.record.state().has_duplicate()
    }

    /// Whether this session may hide an open connection with the same key. That is possible if the client has sent only
    /// a SYN, which may be forged. It also requires that this director opened the session and does not store the
    /// session's shard.
    pub(crate) fn may_hide_connection(&self) -> bool {
        self.record.state().is_provisional()
            && !self.flags().is_verified()
            && self.seq_numbers(Side::Client).is_some_and(|(_, ack)| ack == 0)
            && self.key().protocol == Protocol::Tcp
    }

    /// Whether this director opened the session for a client's packet, and nothing else has happened to it.
    pub(crate) fn is_untouched(&self) -> bool {
        let initial = SessionFlags::CLIENT_OPENED.0
            | SessionFlags::PROXY_HEADER.0
            | SessionFlags::PROXY_V1.0
            | SessionFlags::PROXY_MAC.0;
        let state = self.record.state();
        state.flags().0 & !initial == 0
            && !state.had_foreign_syn()
            && !state.was_probed()
            && self.seq_numbers(Side::Backend).is_none()
            && self.incarnation().creator == self.table.me
    }

    /// Whether the other directors have had a chance to report a duplicate session.
    pub fn was_queried(&self) -> bool {
        self.record.state().was_queried()
    }

    /// Records that the other directors have had a chance to report a duplicate session.
    pub fn note_queried(&self) {
        self.table.apply_transition(self.record, Transition::Queried(true));
    }

    /// Whether the backend was probed for its sequence numbers.
    pub fn was_probed(&self) -> bool {
        self.record.state().was_probed()
    }

    /// Records a probe of the backend. Probes that are sent in quick succession count as one, because they may be lost
    /// together. The backend's reply may reach another director, so the other directors have to be queried again.
    pub fn note_probed(&self, now_ms: u64) {
        self.table.apply_transition(self.record, Transition::BackendProbed(now_ms));
    }

    /// Returns the time since the backend was probed, in milliseconds with a resolution of 64 ms. Returns `None` if the
    /// backend was not probed, if `twice` is set and it was probed only once, or if it has replied with a reset.
    pub fn undenied_probe_age_ms(&self, twice: bool, now_ms: u64) -> Option<u64> {
        let state = self.record.state();
        let probed = if twice { state.was_probed_twice() } else { state.was_probed() };
        let probed = probed && !self.flags().has(SessionFlags::DENIED);
        probed.then_some(state.probe_age_ms(now_ms))
    }

    /// Whether the backend was sent a client SYN whose initial sequence number differs from the session's.
    pub fn had_foreign_syn(&self) -> bool {
        self.record.state().had_foreign_syn()
    }

    /// Records that the backend was sent a SYN whose initial sequence number differs from the session's. If the session
    /// is established, also records the time.
    pub fn note_foreign_syn(&self, now_ms: u64) {
        if self.flags().established() {
            self.table.apply_transition(self.record, Transition::ForeignSyn(Some(now_ms)));
        } else if !self.had_foreign_syn() {
            self.table.apply_transition(self.record, Transition::ForeignSyn(None));
        }
    }

    /// Returns the time since the last SYN with a different initial sequence number, in milliseconds with a resolution
    /// of 64 ms. The result is meaningful only for an established session.
    pub fn foreign_syn_age_ms(&self, now_ms: u64) -> Option<u64> {
        let state = self.record.state();
        state.had_foreign_syn().then(|| state.probe_age_ms(now_ms))
    }

    /// Whether a newer session has taken over the client's address and port. This session then exists only to keep its
    /// local port reserved.
    pub fn is_detached(&self) -> bool {
        self.record.state().is_detached()
    }

    /// Converts the session into a record that can be sent to other directors.
    pub fn describe(&self, now_ms: u64) -> SessionRecord {
        self.record.describe(now_ms + TIME_BASE_MS)
    }
}
