//! Opens sessions: chooses the backend, the local address and the local port.

use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::ClientAddress;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::answer::IcmpError;
use super::counters::Count;
use super::deliver::direct_reply;
use super::frame::{Frame, Verdict};
use super::meta::{Meta, Segment};
use super::reason::DropReason;
use super::unknown::may_be_client;
use super::waiting::WaitFor;
use super::{Core, Moment};
use crate::accounts::Failure;
use crate::session::{CLASS_PORTS, NewSession, OpenError, Side, Slot};
use crate::tables::{BackendEntry, ForwardingTables, ListenerEntry, PORT_TRIES};
use crate::wire::Ip;
use crate::wire::checksum::transport_ok;

/// The maximum number of backends tried for one new session.
const BACKEND_TRIES: usize = 3;

/// The maximum number of port classes searched exhaustively for one packet. Such searches are rare, because the cursor
/// meets a run of used ports only once per cycle.
const WHOLE_CLASSES: usize = 2;

/// Verifies the transport checksum. Fragments pass unchecked, because their checksum covers the whole datagram.
fn checksum_ok(frame: &[u8]) -> bool {
    Ip::in_frame(frame).is_ok_and(|ip| ip.fragment().is_some() || transport_ok(&ip))
}

/// The initial flags of a new session.
fn opening_flags(listener: &ListenerEntry) -> SessionFlags {
    let opened = SessionFlags::CLIENT_OPENED;
    match (listener.options.client_address, listener.protocol) {
        (ClientAddress::ProxyV2, Protocol::Tcp) => opened.with(SessionFlags::PREFACED),
        _ => opened,
    }
}

/// The backends for a new session, in the order of preference. It depends only on the tables and the key, so all
/// directors choose alike.
///
/// With `dnat`, backends at the client's own address are skipped: the packet would arrive with equal source and
/// destination, and the reply would never leave that host.
fn backend_choices<'t>(
    tables: &'t ForwardingTables,
    listener: &'t ListenerEntry,
    key: &'t FlowKey,
) -> impl Iterator<Item = &'t BackendEntry> {
    let dnat = listener.mode == ForwardingMode::Dnat;
    (0..)
        .map_while(|nth| tables.schedule_nth(listener, &key.src, key.src_port, nth))
        .filter(move |backend| !(dnat && backend.addr == key.src))
}

/// The result of trying to open a session.
enum Place {
    Opened(Slot),
    /// Another worker opened the session first.
    Exists(Slot),
    /// A lock was held, or newer tables are about to arrive. Retry later.
    Contended,
    /// No session was opened. Includes the backend that caused this, if any.
    Refused(DropReason, Option<BackendId>),
}

impl Place {
    /// Converts an error that trying another port, address or backend cannot fix.
    fn failed(error: &OpenError) -> Place {
        match error {
            OpenError::Exists(slot) => Place::Exists(*slot),
            OpenError::Full => Place::Refused(DropReason::SessionTableFull, None),
            OpenError::HalfOpenFull => Place::Refused(DropReason::HalfOpenFull, None),
            OpenError::ReplyTaken | OpenError::ClassFull => {
                Place::Refused(DropReason::NoFreePort, None)
            }
            OpenError::Contended | OpenError::Removed => Place::Contended,
        }
    }
}

impl Core {
    /// Handles port reuse: replaces the session when the backend has accepted a new connection with the same keys.
    /// The evidence is the backend's SYN-ACK or, with direct server return, the client's next segment.
    #[cold]
    pub(super) fn begin_again(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        segment: &Segment,
        (slot, side): (Slot, Side),
    ) -> Verdict {
        let stamp = self.config.unix_ms_at_zero.wrapping_add(at.now_ms);
        let next = if side == Side::Client { segment.seq } else { segment.ack };
        let isn = next.wrapping_sub(1);
        let session = self.table.session(slot);
        let to = (session.backend(), session.mode());
        match self.table.begin_again(slot, to, isn, stamp, at.now_ms) {
            Ok(slot) => {
                self.counters.add(Count::SessionsOpenedTcp, 1);
                self.counters.add(Count::SessionsReplaced, 1);
                self.replaced = self.replaced.wrapping_add(1);
                self.note_young(slot);
                self.cache.insert(key, slot, side);
                self.known(at, frame, key, meta, (slot, side))
            }
            Err(OpenError::Full) => self.drop(DropReason::SessionTableFull),
            Err(OpenError::HalfOpenFull | OpenError::ClassFull) => {
                self.drop(DropReason::HalfOpenFull)
            }
            Err(_) => {
                self.counters.add(Count::ContendedLookups, 1);
                self.park(at, frame, key, meta, WaitFor::Lock)
            }
        }
    }

    /// Opens a UDP session for a datagram and forwards the datagram.
    pub(super) fn open_udp(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        listener: &ListenerEntry,
    ) -> Verdict {
        self.open(at, frame, key, meta, &Segment::default(), listener, None)
    }

    #[allow(clippy::too_many_arguments)] // all arguments describe one packet
    pub(super) fn open(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        segment: &Segment,
        listener: &ListenerEntry,
        replaces: Option<Slot>,
    ) -> Verdict {
        if !may_be_client(at.tables, &key.src) {
            return self.drop(DropReason::BadSource);
        }
        // Incremental updates keep a wrong checksum wrong, so the backend would discard the packet anyway.
        if !checksum_ok(frame.packet()) {
            return self.drop(DropReason::TransportChecksum);
        }
        // The packet cannot be forwarded, and its session would hold a slot and a port until the half-open timeout.
        if meta.ttl <= 1 {
            return self.tell(at, frame, key, IcmpError::TtlExceeded);
        }
        let slot = match self.place(at, key, segment, listener, replaces) {
            Place::Opened(slot) => {
                let count = match key.protocol {
                    Protocol::Tcp => Count::SessionsOpenedTcp,
                    Protocol::Udp => Count::SessionsOpenedUdp,
                };
                self.counters.add(count, 1);
                if replaces.is_some() {
                    self.counters.add(Count::SessionsReplaced, 1);
                    self.replaced = self.replaced.wrapping_add(1);
                }
                self.note_young(slot);
                let reply = self.table.session(slot).reply();
                self.cache.insert(key, slot, Side::Client);
                self.cache.insert(&reply, slot, Side::Backend);
                slot
            }
            Place::Exists(slot) => slot,
            Place::Contended => {
                self.counters.add(Count::ContendedLookups, 1);
                return self.park(at, frame, key, meta, WaitFor::Lock);
            }
            Place::Refused(reason, backend) => {
                if let Some(why) = Failure::of(reason) {
                    let accounts = self.table.accounts();
                    accounts.failed(accounts.of(listener.id, backend), why);
                }
                return self.drop(reason);
            }
        };
        self.known(at, frame, key, meta, (slot, Side::Client))
    }

    /// Opens a session with a free combination of backend, local address and local port.
    fn place(
        &mut self,
        at: &Moment<'_>,
        key: &FlowKey,
        segment: &Segment,
        listener: &ListenerEntry,
        replaces: Option<Slot>,
    ) -> Place {
        let tables = at.tables;
        let lips = tables.own_lips();
        let full_nat = listener.mode == ForwardingMode::FullNat;
        if full_nat && lips.is_empty() {
            return Place::Refused(DropReason::NoLip, None);
        }
        let bucket = tables.bucket(key.protocol, &key.src, key.src_port);
        self.next_lip = self.next_lip.wrapping_add(1);
        let (mut refusal, mut refused_by) = (DropReason::NoRoute, None);
        let mut whole_classes = 0;
        let mut choices = backend_choices(tables, listener, key);
        for attempt in 0..BACKEND_TRIES {
            let Some(backend) = choices.next() else {
                return match attempt {
                    0 => Place::Refused(DropReason::NoBackend, None),
                    _ => Place::Refused(refusal, refused_by),
                };
            };
            let hop = match backend.addr.v4_octets() {
                Some(dst) => self.hops.get(at, &backend.addr, dst),
                None => tables.next_hop(&backend.addr),
            };
            if hop.is_none() {
                refused_by = refused_by.or(Some(backend.id));
                continue;
            }
            (refusal, refused_by) = (DropReason::NoFreePort, Some(backend.id));
            if let Some(reply) = direct_reply(listener.mode, key, (backend.addr, backend.port)) {
                match self.try_open(at, key, segment, listener, replaces, backend.id, reply) {
                    Ok(slot) => return self.placed(slot, attempt, 0),
                    Err(OpenError::ReplyTaken | OpenError::ClassFull) => continue,
                    Err(other) => return Place::failed(&other),
                }
            }
            for turn in 0..lips.len() {
                let index = self.next_lip.wrapping_add(turn) % lips.len();
                let Some(lip) = lips.get(index) else { continue };
                if lip.is_v4() != backend.addr.is_v4() {
                    continue;
                }
                let candidates = tables.ports().candidates(lip, backend.id, bucket);
                for (tried, local_port) in candidates.enumerate() {
                    let reply = FlowKey {
                        src: backend.addr,
                        dst: *lip,
                        src_port: backend.port,
                        dst_port: local_port,
                        protocol: key.protocol,
                    };
                    if tried == PORT_TRIES {
                        if self.table.class_used(&reply) >= CLASS_PORTS
                            || whole_classes == WHOLE_CLASSES
                        {
                            break;
                        }
                        whole_classes += 1;
                    }
                    match self.try_open(at, key, segment, listener, replaces, backend.id, reply) {
                        Ok(slot) => return self.placed(slot, attempt, turn),
                        Err(OpenError::ReplyTaken) => {}
                        Err(OpenError::ClassFull) => break,
                        Err(other) => return Place::failed(&other),
                    }
                }
            }
        }
        Place::Refused(refusal, refused_by)
    }

    fn placed(&mut self, slot: Slot, attempt: usize, turn: usize) -> Place {
        if attempt > 0 {
            self.counters.add(Count::OpenedNextBackend, 1);
        } else if turn > 0 {
            self.counters.add(Count::OpenedNextLip, 1);
        }
        Place::Opened(slot)
    }

    #[allow(clippy::too_many_arguments)] // all arguments describe one packet
    #[inline]
    fn try_open(
        &self,
        at: &Moment<'_>,
        key: &FlowKey,
        segment: &Segment,
        listener: &ListenerEntry,
        replaces: Option<Slot>,
        backend: BackendId,
        reply: FlowKey,
    ) -> Result<Slot, OpenError> {
        let stamp = self.config.unix_ms_at_zero.wrapping_add(at.now_ms);
        if let Some(old) = replaces
            && listener.mode != ForwardingMode::FullNat
            && self.table.session(old).reply() == reply
        {
            let to = (backend, listener.mode);
            return self.table.begin_again(old, to, segment.seq, stamp, at.now_ms);
        }
        let new = NewSession {
            key: *key,
            reply,
            listener: listener.id,
            backend,
            mode: listener.mode,
            bucket: at.tables.bucket(key.protocol, &key.src, key.src_port),
            idle_timeout_ms: listener.idle_timeout_ms,
            replicate_after: listener.replicate_after,
            stamp,
            isn: segment.seq,
            flags: opening_flags(listener),
            seq_end: segment.seq.wrapping_add(segment.len),
            ack: segment.ack,
            replaces,
        };
        self.table.open(new, at.now_ms)
    }
}
