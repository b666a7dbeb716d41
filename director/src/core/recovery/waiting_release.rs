//! Issues the queries that ask other directors for the sessions of waiting packets. Releases or drops the packets when
//! an answer arrives, when their session appears in the local table, or when they time out.
//!
//! Releasing a packet takes it out of the waiting room and processes it again.

use holdfast_schema::cluster::ListenerId;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{SessionFlags, SessionRecord};

use super::futile_queries::is_dnat_reply;
use super::miss::{MissAnswer, MissQuery};
use super::waiting_room::{Chain, WaitFor};
use crate::core::cookies::Claim;
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, HEADROOM, Verdict};
use crate::core::packet::packet_meta::{self, Class, Content};
use crate::core::{BatchContext, Core, MissKind, PacketHistory, Release};
use crate::drop_reason::DropReason;
use crate::session::Lookup;
use crate::tables::ForwardingTables;

/// The delay before retrying a lock after the second failure. The first retry is in the worker's next iteration.
const LOCK_RETRY_NS: u64 = 250_000;

/// The interval for checking whether a waiting flow's session has appeared in the local table before any answer came.
const CHECK_INTERVAL_NS: u64 = 1_000_000;

/// A check looks up every waiting flow. The next one waits for this long for each full group of `CHECK_GROUP` flows, so
/// that a crowded room leaves the worker most of its time.
const CHECK_PAUSE_NS: u64 = 128_000;
const CHECK_GROUP: u32 = 64;

/// The time within which a new session reaches its witnesses.
const REGISTRATION_NS: u64 = 10_000_000;

/// In a cluster of up to this many directors, a query reaches every director, and therefore the session's owner.
const QUERIED_DIRECTORS: usize = 3;

/// The time for which a segment waits for the claim of its SYN cookie, or for a lock after that claim. It is long, because
/// an overloaded daemon may take seconds, and the claim of the segment's retransmission would be refused.
const COOKIE_WAIT_NS: u64 = 20_000_000_000;

/// The drop reason for packets with this key whose query timed out.
fn timeout_reason(key: &FlowKey) -> DropReason {
    match key.is_fragment() {
        true => DropReason::FragmentAlone,
        false => DropReason::MissTimeout,
    }
}

/// The listener of a client's UDP flow, if the key belongs to such a flow.
fn udp_listener(ctx: &BatchContext<'_>, key: &FlowKey) -> Option<ListenerId> {
    let datagram = key.protocol == Protocol::Udp && !key.is_fragment();
    let listener = ctx.tables.listener(&key.dst, key.dst_port, key.protocol);
    listener.filter(|_| datagram).map(|listener| listener.id)
}

impl Core {
    /// Appends the new and repeated queries that are due to `out`. The number of queries is at most
    /// [`CoreConfig::waiting_flows`](crate::core::CoreConfig::waiting_flows), so a vector of that capacity never grows.
    pub fn take_queries(&mut self, now_ns: u64, out: &mut Vec<MissQuery>) {
        let counters = &mut self.counters;
        self.room.for_each_due_query(now_ns, self.config.repeat_ns, |query, repeated| {
            let count = if repeated { Count::QuestionsRepeated } else { Count::Questions };
            counters.add(count, 1);
            out.push(query);
        });
    }

    /// Handles the answer to a query: installs the session, if any, and releases the waiting packets in order.
    pub fn answer(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        answer: &MissAnswer,
        release: &mut Release<'_>,
    ) {
        let ctx = self.begin_batch(tables, now_ns);
        let queried = self.room.key_of_query(answer.id());
        match queried.and_then(|key| Some((key, self.room.kind_of(&key)?))) {
            Some((key, kind)) if kind.is_placement() => {
                self.answer_placement(&ctx, (&key, kind), Some(answer), release);
                return self.end_batch();
            }
            Some((key, MissKind::Cookie(cookie))) => {
                let is_first = matches!(answer, MissAnswer::Denied { .. });
                let claim = if is_first { Claim::Granted(cookie) } else { Claim::Spent(cookie) };
                self.finish_claim(&ctx, &key, claim, release);
                return self.end_batch();
            }
            Some((_, MissKind::Connect)) => {
                if let MissAnswer::Found { record, .. } = answer {
                    self.table.learn(record, ctx.now_ms);
                    self.next_check_ns = 0;
                }
                return self.end_batch();
            }
            _ => {}
        }
        if let Some(key) = queried
            && let Some(listener) = udp_listener(&ctx, &key)
        {
            self.answer_udp(&ctx, (&key, listener), answer, release);
            return self.end_batch();
        }
        // If the worker was paused for a long time, the answer may be as old as the packets and therefore out of date.
        let in_time = |key: &FlowKey| {
            let since_ns = self.room.since_ns(key).unwrap_or(0);
            !self.is_late(now_ns, since_ns, self.room.is_fetch(key))
        };
        let key = queried.filter(in_time);
        if key.is_none() {
            self.counters.add(Count::AnswersLate, 1);
            if let Some(answered) = &queried
                && let Some(chain) = self.room.detach(answered)
            {
                self.discard_chain(chain, timeout_reason(answered), release);
            }
        }
        match answer {
            MissAnswer::Found { record, .. } => {
                self.counters.add(Count::AnswersFound, 1);
                if let Some(key) = &queried {
                    self.denials.remove(key);
                }
                // Install the session even if no packet waits any more, because the sender will retransmit. Installing
                // fails if a local session takes precedence or the table is full. If a packet still finds no session,
                // its query is repeated until the packet times out.
                let installed = self.table.learn(record, ctx.now_ms)
                    || self.is_acknowledged(record)
                        && self.table.learn_acknowledged(record, ctx.now_ms);
                if let Some(key) = queried.filter(|_| installed) {
                    self.credit_found(&ctx, &key);
                }
                if let Some(fragment) = queried.filter(FlowKey::is_fragment) {
                    self.table.learn_fragment(&fragment, record);
                }
                // Packets of the other direction may be waiting for this session, too.
                self.next_check_ns = 0;
                let stale = key.and_then(|key| self.room.stale_of(&key));
                if let Some(key) = key
                    && !installed
                    && stale
                        .is_some_and(|record_in_use| record.incarnation > record_in_use.incarnation)
                {
                    // The newer session could not be installed, and the stale local record would send the packets to
                    // the wrong backend.
                    if let Some(chain) = self.room.detach(&key) {
                        self.discard_chain(chain, DropReason::MissUnknown, release);
                    }
                } else if let Some(key) = key {
                    self.release_answered(&ctx, &key, release);
                }
            }
            // The first fragment or the registration may still be in flight, so the query is repeated.
            MissAnswer::Denied { .. } | MissAnswer::Unknown { .. }
                if queried.is_some_and(|key| key.is_fragment())
                    || key.is_some_and(|key| self.may_precede_registration(&ctx, &key)) =>
            {
                self.counters.add(Count::AnswersUnknown, 1);
            }
            MissAnswer::Denied { .. } | MissAnswer::Unknown { .. }
                if key.is_some_and(|key| self.has_half_open(&key)) =>
            {
                self.counters.add(
                    match answer {
                        MissAnswer::Denied { .. } => Count::AnswersDenied,
                        _ => Count::AnswersUnknown,
                    },
                    1,
                );
                if let Some(key) = key {
                    self.release_answered(&ctx, &key, release);
                }
            }
            MissAnswer::Denied { .. } => {
                self.counters.add(Count::AnswersDenied, 1);
                let queried_ms = |key| self.room.since_ns(key).unwrap_or(0) / 1_000_000;
                match key {
                    // Another director sent this director a copy of the session after the query, so the denial is out
                    // of date.
                    Some(key) if self.table.registered_since(&key, queried_ms(&key)) => {
                        if let Some(chain) = self.room.detach(&key) {
                            self.discard_chain(chain, DropReason::MissUnknown, release);
                        }
                    }
                    Some(key) => {
                        self.denials.insert(&key, now_ns);
                        self.release(&ctx, &key, true, release);
                    }
                    None => {}
                }
            }
            MissAnswer::Unknown { .. } => {
                self.counters.add(Count::AnswersUnknown, 1);
                if let Some(key) = key {
                    self.release_unfound(&ctx, &key, release);
                    self.abandon_query(&ctx, &key, DropReason::MissUnknown, release);
                }
            }
        }
        self.end_batch();
    }

    /// Whether a waiting flow is the reply of a `dnat` backend, which can arrive before the witnesses have its session.
    fn may_precede_registration(&self, ctx: &BatchContext<'_>, key: &FlowKey) -> bool {
        ctx.tables.directors() > QUERIED_DIRECTORS
            && is_dnat_reply(ctx, key)
            && self.room.stale_of(key).is_none()
            && self.room.since_ns(key).is_some_and(|since| ctx.now_ns < since + REGISTRATION_NS)
    }

    /// Whether the client's waiting segment completes the handshake of a half-open session.
    fn is_acknowledged(&self, record: &SessionRecord) -> bool {
        let waiting = self.room.first_packet(&record.key).map(packet_meta::classify);
        let Some(Ok(Class::Flow(_, meta))) = waiting else { return false };
        let Content::Transport(segment) = &meta.content else { return false };
        meta.is_midstream()
            && !record.flags.established()
            && record.flags.has(SessionFlags::BACKEND_ANSWERED)
            && segment.ack == record.backend_seen.seq
    }

    /// Handles the answer to a query about a client's UDP flow. If no session is found, the flow is treated as new and
    /// assigned to a backend. Its datagrams are not dropped, because the client may not repeat them.
    fn answer_udp(
        &mut self,
        ctx: &BatchContext<'_>,
        (key, listener): (&FlowKey, ListenerId),
        answer: &MissAnswer,
        release: &mut Release<'_>,
    ) {
        let since_ns = self.room.since_ns(key).unwrap_or(0);
        let in_time = !self.is_late(ctx.now_ns, since_ns, self.room.is_fetch(key));
        match answer {
            MissAnswer::Found { record, .. } => {
                self.counters.add(Count::AnswersFound, 1);
                self.udp_budget.record(listener, true, ctx.now_ns);
                self.credit_found(ctx, key);
                self.denials.remove(key);
                self.table.learn(record, ctx.now_ms);
                // The backend's replies may be waiting for this session, too.
                self.next_check_ns = 0;
                self.release_answered(ctx, key, release);
            }
            MissAnswer::Denied { .. } => {
                self.counters.add(Count::AnswersDenied, 1);
                // Ignore the denial if another director has sent this director a copy of the session in the meantime.
                // The repeated query will find that copy.
                if !(in_time && self.table.registered_since(key, since_ns / 1_000_000)) {
                    self.udp_budget.record(listener, false, ctx.now_ns);
                    self.denials.insert(key, ctx.now_ns);
                    self.release(ctx, key, true, release);
                }
            }
            // The query is repeated until the waiting datagrams time out. Only a young session can still be found.
            MissAnswer::Unknown { .. } => {
                self.counters.add(Count::AnswersUnknown, 1);
                if in_time && self.room.is_fetch(key) {
                    self.room.set_fetch(key, false);
                    self.room.repeat_query(answer.id(), ctx.now_ns + self.config.repeat_ns);
                }
            }
        }
    }

    /// Releases packets whose session has become known or whose lock is free again, and drops packets that have waited
    /// too long. While [`Core::parked`] is not 0, call this method after [`Core::process`] and every millisecond.
    /// Calling it more often costs almost nothing.
    pub fn poll(&mut self, tables: &ForwardingTables, now_ns: u64, release: &mut Release<'_>) {
        let check_due = now_ns >= self.next_check_ns.max(self.earliest_check_ns);
        if self.room.len() > 0 && (check_due || self.room.waits_for_lock()) {
            if check_due {
                self.next_check_ns = now_ns + CHECK_INTERVAL_NS;
                self.earliest_check_ns =
                    now_ns + u64::from(self.room.flows() / CHECK_GROUP) * CHECK_PAUSE_NS;
            }
            let ctx = self.begin_batch(tables, now_ns);
            let mut waiting = std::mem::take(&mut self.waiting_keys);
            waiting.clear();
            self.room.list(&mut waiting);
            for flow in &waiting {
                if flow.wait_for != WaitFor::Lock && !check_due {
                    continue;
                }
                let is_overdue = now_ns.saturating_sub(flow.since_ns) >= COOKIE_WAIT_NS;
                let timed_out = match (flow.kind, flow.claim) {
                    (MissKind::Connect, _) => {
                        self.check_connecting(&ctx, flow, release);
                        continue;
                    }
                    (MissKind::Cookie(_), _) if !is_overdue => continue,
                    (MissKind::Cookie(_), _) => true,
                    (_, Some(Claim::Granted(_))) if flow.wait_for == WaitFor::Lock => is_overdue,
                    _ => self.is_late(now_ns, flow.since_ns, flow.is_fetch),
                };
                if flow.kind.is_placement() {
                    let is_claim = matches!(flow.kind, MissKind::Claim(_));
                    let waited_ns = now_ns.saturating_sub(flow.since_ns);
                    if timed_out && (!is_claim || waited_ns >= self.config.claim_wait_ns) {
                        self.answer_placement(&ctx, (&flow.key, flow.kind), None, release);
                    }
                    continue;
                }
                let retry = match flow.wait_for {
                    WaitFor::Capacity(backend) => {
                        self.check_held(&ctx, flow, backend, release);
                        continue;
                    }
                    WaitFor::Lock => flow.next_ns <= now_ns,
                    WaitFor::Answer if flow.key.is_fragment() => {
                        self.table.flow_of_fragment(&flow.key).is_some()
                    }
                    WaitFor::Answer => match self.table.lookup(&flow.key) {
                        Lookup::Found(slot, side) => {
                            flow.stale_slot != Some(slot)
                                && (timed_out || !self.is_half_open(&flow.key, (slot, side)))
                        }
                        Lookup::Absent | Lookup::Contended => false,
                    },
                };
                if retry {
                    if flow.wait_for == WaitFor::Answer && !timed_out {
                        self.credit_found(&ctx, &flow.key);
                    }
                    self.release(&ctx, &flow.key, false, release);
                    // Delay any further retry. The lock's holder may have been preempted, and spinning would take time
                    // from other flows.
                    self.room.postpone_retry(&flow.key, now_ns + LOCK_RETRY_NS);
                }
                if timed_out && !retry && flow.wait_for == WaitFor::Answer {
                    self.debit_timeout(&ctx, &flow.key);
                }
                // Packets that were parked again keep their original start time.
                if timed_out
                    && flow.wait_for == WaitFor::Answer
                    && let Some(listener) = udp_listener(&ctx, &flow.key)
                {
                    if self.room.contains(&flow.key) {
                        self.udp_budget.record(listener, false, now_ns);
                        if flow.is_fetch && self.reaches_replicas(&ctx, &flow.key) {
                            self.note_fetch_timeout(now_ns);
                            self.abandon_query(&ctx, &flow.key, DropReason::MissTimeout, release);
                            continue;
                        }
                        self.counters.add(Count::UdpScheduledUnasked, 1);
                        self.release(&ctx, &flow.key, true, release);
                    }
                } else if timed_out {
                    // A replica's query can outlast its packet, so a timeout counts as an inconclusive answer.
                    let is_flow = !flow.is_fetch && !flow.key.is_fragment();
                    if is_flow && !retry && flow.wait_for == WaitFor::Answer {
                        self.release_unfound(&ctx, &flow.key, release);
                    }
                    let reason = match flow.wait_for {
                        WaitFor::Answer => timeout_reason(&flow.key),
                        WaitFor::Lock | WaitFor::Capacity(_) => DropReason::Contended,
                    };
                    self.abandon_query(&ctx, &flow.key, reason, release);
                }
            }
            self.waiting_keys = waiting;
        }
        self.end_batch();
    }

    /// Whether a packet that has waited since `since_ns` has timed out.
    pub(in crate::core) fn has_timed_out(&self, now_ns: u64, since_ns: u64) -> bool {
        now_ns.saturating_sub(since_ns) >= self.config.wait_ns
    }

    /// Whether the session that packets with this key wait for is now in the table.
    pub(in crate::core) fn has_session_arrived(&self, key: &FlowKey) -> bool {
        match self.table.lookup(key) {
            Lookup::Found(slot, side) => {
                let is_stale =
                    self.room.stale_of(key).is_some_and(|record_in_use| record_in_use.slot == slot);
                !is_stale && !self.is_half_open(key, (slot, side))
            }
            Lookup::Absent | Lookup::Contended => false,
        }
    }

    /// Whether this key has a local half-open session. Its packets then wait only to find out whether a retransmitted
    /// SYN has opened a second session on another director.
    pub(in crate::core) fn has_half_open(&self, key: &FlowKey) -> bool {
        match self.table.lookup(key) {
            Lookup::Found(slot, side) => self.is_half_open(key, (slot, side)),
            Lookup::Absent | Lookup::Contended => false,
        }
    }

    /// Releases the packets of a flow whose query was answered.
    pub(in crate::core) fn release_answered(
        &mut self,
        ctx: &BatchContext<'_>,
        key: &FlowKey,
        release: &mut Release<'_>,
    ) {
        self.release(ctx, key, false, release);
        // If the packets were parked again, delay the next query. Without the delay, useless answers would cause a
        // tight loop.
        self.room.postpone_query(key, ctx.now_ns + self.config.repeat_ns);
    }

    pub(in crate::core) fn release(
        &mut self,
        ctx: &BatchContext<'_>,
        key: &FlowKey,
        denied: bool,
        release: &mut Release<'_>,
    ) {
        let Some(mut chain) = self.room.detach(key) else { return };
        let history = if denied { PacketHistory::Denied } else { PacketHistory::Waited };
        (self.waited_since_ns, self.was_queried) = (Some(chain.since_ns), chain.queried);
        self.claim = chain.claim;
        let mut parked_again = false;
        while let Some(mut packet) = self.room.take(&mut chain) {
            self.counters.add(Count::Released, 1);
            let mut frame = Frame::new(&mut packet.data, HEADROOM, packet.len);
            while !parked_again
                && let Some(verdict) = self.release_leading(ctx, &mut frame, key, release)
            {
                parked_again = verdict == Verdict::Parked;
            }
            let verdict = match packet_meta::classify(frame.packet()) {
                // The previous packet was parked again, and this one must not overtake it.
                Ok(Class::Flow(key, meta)) if parked_again => {
                    self.park(ctx, &frame, &key, &meta, WaitFor::Lock)
                }
                Ok(Class::Flow(key, meta)) => {
                    self.process_flow(ctx, &mut frame, &key, &meta, None, history)
                }
                Ok(Class::Fragment) => self.process_fragment(ctx, &mut frame, history),
                // This cannot happen, because only fragments and packets of flows are ever parked.
                Ok(Class::Echo(..) | Class::TunnelError) | Err(_) => {
                    self.drop(DropReason::Internal)
                }
            };
            match verdict {
                Verdict::Parked => parked_again = true,
                verdict => release(&mut frame, verdict),
            }
            self.room.recycle(packet);
        }
        if let Some(claim) = self.claim.take() {
            self.room.set_claim(key, claim);
        }
        (self.waited_since_ns, self.was_queried) = (None, false);
    }

    pub(in crate::core) fn discard_chain(
        &mut self,
        mut chain: Chain,
        reason: DropReason,
        release: &mut Release<'_>,
    ) {
        while let Some(mut packet) = self.room.take(&mut chain) {
            let verdict = self.drop(reason);
            release(&mut Frame::new(&mut packet.data, HEADROOM, packet.len), verdict);
            self.room.recycle(packet);
        }
    }

    /// Drops all packets that wait.
    pub fn discard_waiting(&mut self, reason: DropReason) {
        let mut waiting = std::mem::take(&mut self.waiting_keys);
        waiting.clear();
        self.room.list(&mut waiting);
        for flow in &waiting {
            if let Some(chain) = self.room.detach(&flow.key) {
                self.discard_chain(chain, reason, &mut |_, _| {});
            }
        }
        self.waiting_keys = waiting;
        self.end_batch();
    }
}
