//! Clears a local port on which the backend still has an earlier connection, usually in TIME_WAIT.
//!
//! Such a backend answers the SYN with a segment of the earlier connection. The director resets that connection in the
//! client's place (RFC 9293 section 3.5.1), and repeats the SYN. If the backend ignores the reset (RFC 1337), the
//! client's retransmitted SYN gets another port.

use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, HEADROOM, Verdict};
use crate::core::packet::packet_meta::{Class, Content, Meta, classify};
use crate::core::recovery::duplicate_session::is_of_earlier_connection;
use crate::core::{BatchContext, Core, Release};
use crate::session::{MIN_UNANSWERED_SYN_MS, Side, Slot};
use crate::tables::{ForwardingTables, SynCopy};

/// The maximum number of SYNs that wait for [`Core::repeat_syns`].
pub(in crate::core) const MAX_REPEATS: usize = 256;

/// Room for a copied SYN, and for the headers and options that forwarding may add.
const SYN_ROOM: usize = 256;

impl Core {
    /// Handles a packet of an unanswered session if an earlier connection blocks the session's port. Returns `None` for
    /// any other packet.
    #[inline(never)]
    pub(in crate::core) fn clear_blocked_port(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (key, meta): (&FlowKey, &Meta),
        (slot, side): (Slot, Side),
    ) -> Option<Verdict> {
        let Content::Transport(segment) = &meta.content else { return None };
        let session = self.table.session(slot);
        let incarnation = session.incarnation();
        // The handshake of an older session may have completed through other directors, so its backend is not reset.
        let is_new = session.age_ms(ctx.now_ms) < MIN_UNANSWERED_SYN_MS;
        let applies = match side {
            Side::Backend => {
                is_new && meta.is_midstream() && is_of_earlier_connection(&session, segment)
            }
            Side::Client => !is_new && meta.opens() && segment.seq == incarnation.isn,
        };
        if !applies
            || session.mode() != ForwardingMode::FullNat
            || incarnation.creator != self.table.me()
            || session.had_foreign_syn()
            || session.was_probed()
            || session.flags().is_verified()
        {
            return None;
        }
        let copies = ctx.tables.syn_copies()?;
        if side == Side::Client {
            let is_blocked = copies.get(incarnation.counter)?.is_repeated;
            return is_blocked.then(|| self.reopen(ctx, frame, key, meta, segment, slot));
        }
        if self.repeats.len() == MAX_REPEATS {
            return None;
        }
        self.repeats.push((slot, copies.repeat(incarnation.counter)?));
        Some(self.repeat_reset(ctx, frame, key))
    }

    /// Repeats the SYNs that have met an earlier connection. Call this method once per worker iteration, after the
    /// batch with the resets has been transmitted.
    pub fn repeat_syns(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        release: &mut Release<'_>,
    ) {
        while let Some((slot, copy)) = self.repeats.pop() {
            let ctx = self.begin_batch(tables, now_ns);
            self.repeat_syn(&ctx, slot, &copy, release);
            self.end_batch();
        }
    }

    fn repeat_syn(
        &mut self,
        ctx: &BatchContext<'_>,
        slot: Slot,
        copy: &SynCopy,
        release: &mut Release<'_>,
    ) {
        let Ok(Class::Flow(key, meta)) = classify(copy.frame()) else { return };
        let is_awaited = self.table.verify(slot, Side::Client, &key).is_some_and(|session| {
            session.incarnation().counter == copy.session
                && !session.flags().has(SessionFlags::BACKEND_ANSWERED)
        });
        if !is_awaited {
            return;
        }
        let mut bytes = [0; HEADROOM + SYN_ROOM];
        let mut frame = Frame::new(&mut bytes, HEADROOM, copy.frame().len());
        frame.packet_mut().iter_mut().zip(copy.frame()).for_each(|(to, from)| *to = *from);
        self.counters.add(Count::SynsRepeated, 1);
        match self.process_known(ctx, &mut frame, &key, &meta, (slot, Side::Client)) {
            Verdict::Parked => {}
            verdict => release(&mut frame, verdict),
        }
    }
}
