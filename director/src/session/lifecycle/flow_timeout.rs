//! Makes a UDP flow last for its listener's `idle-timeout`, also without a reply, and after a change of that setting.
//!
//! A reply or a second datagram establishes a flow. A flow of one datagram is half-open, and so evictable, for 30 s.
//! The sweep then establishes it if there is room. Until its first reply, a flow has a flow entry only for the client,
//! because a worker counts that reply.
//!
//! The store keeps a flow's first `idle-timeout`. After a change of that setting, the owner cancels an early expiry, or
//! closes the flow itself.
#![forbid(unsafe_code)]

use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{HALF_OPEN_LINGER_MS, SessionFlags};

use super::sweep::Step;
use crate::session::state::State;
use crate::session::storage::record::{low, pack, word};
use crate::session::{EndReason, Session, Slot};
use crate::tables::ListenerEntry;

impl<'s> Step<'s> {
    /// The listener of an open UDP flow.
    fn listener_of_flow(&self, session: &Session<'_>, state: State) -> Option<&'s ListenerEntry> {
        let key = session.key();
        if key.protocol != Protocol::Udp || state.flags().closing() || state.is_detached() {
            return None;
        }
        self.forwarding.listener(&key.dst, key.dst_port, key.protocol)
    }

    /// Whether this director has to end a flow earlier than the store would, which keeps the flow's first timeout.
    pub(super) fn has_shortened_timeout(&self, slot: Slot, state: State) -> bool {
        let session = self.table.session(slot);
        state.is_owned()
            && self
                .listener_of_flow(&session, state)
                .is_some_and(|listener| listener.idle_timeout_ms < session.idle_timeout_ms())
    }

    /// Applies a changed `idle-timeout` to a flow. With a longer one, this director cancels the store's expiry.
    pub(super) fn follow_idle_timeout(&self, slot: Slot, state: State) {
        let session = self.table.session(slot);
        let record = session.record;
        let Some(listener) = self.listener_of_flow(&session, state) else { return };
        let timeout_ms = listener.idle_timeout_ms;
        if timeout_ms > session.idle_timeout_ms() {
            record.put(word::TIMES, pack(timeout_ms, low(record.get(word::TIMES))));
        } else if timeout_ms < session.idle_timeout_ms() && state.is_owned() {
            self.table.flow_entries().collect_activity(record);
            if self.now >= record.last_packet() + u64::from(timeout_ms) {
                session.reset(EndReason::Idle);
            }
        }
    }

    /// Establishes a flow of one unanswered datagram when its time as a half-open session is over, and returns whether
    /// it did. Such a flow may be forged, so it ends if it belongs to a flood or takes room that others need.
    pub(super) fn establish_unanswered(&self, slot: Slot, state: State) -> bool {
        let session = self.table.session(slot);
        let Some(listener) = self.listener_of_flow(&session, state) else { return false };
        let lasts = !state.flags().established()
            && state.is_owned()
            && session.idle_timeout_ms() > HALF_OPEN_LINGER_MS
            && listener.udp_replies(session.key().dst_port).is_none()
            && !state.is_tentative()
            && self.has_room_for_unconfirmed()
            && !self.table.room().blocks_new_sessions(session.record);
        if lasts {
            session.set_flags(SessionFlags::ESTABLISHED);
        }
        lasts
    }
}
