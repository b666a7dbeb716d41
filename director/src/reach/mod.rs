//! Checks that backends are reachable over the path that clients use.
//!
//! A direct-server-return backend can pass its health check and still be unusable, because it does not decapsulate tunnelled packets or
//! does not have the VIP configured. The director therefore sends a SYN from one of its own local IPs (LIPs), and
//! forwards that SYN to the backend like a client's packet. The backend's reply returns to the LIP. Each running check
//! occupies a slot in a fixed array, and the slot's index determines the SYN's source port.
//!
//! A backend of a full-NAT listener gets a similar check, because firewalls, routes and servers may treat a LIP
//! differently from the director's address. That SYN, or a [datagram](Datagrams), goes to the backend's own address.
//!
//! A router may deliver the reply to a nearer director, which stores it. The director that sent the SYN then requests
//! the reply from there.
#![forbid(unsafe_code)]

mod datagrams;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU16, AtomicU32, AtomicU64, Ordering};

use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::{Addr, FlowKey, Protocol};

pub use self::datagrams::{Datagrams, MAX_DATAGRAM};

/// Maximum number of concurrent checks.
const SLOTS: usize = 1_024;

/// The local port of the first slot.
const FIRST_PORT: u16 = 60_000;

/// Whether a local port belongs to a check of a backend's own address. Such a check has the number of its slot as its
/// port, because sessions use no port below 1,024.
pub(crate) fn is_check_port(port: u16) -> bool {
    usize::from(port) < SLOTS
}

/// Slot states, stored in the low bits of `CheckSlot::state`. The high bits hold the SYN's sequence number.
const FREE: u64 = 0;
const TAKEN: u64 = 1;
const WAITING: u64 = 2;
const ANSWERED: u64 = 3;
const REFUSED: u64 = 4;
const UNSENT: u64 = 5;
const STATE_MASK: u64 = 7;

#[derive(Debug, Default)]
struct CheckSlot {
    state: AtomicU64,
    /// The ID of the backend that was last checked from this slot, plus one. Zero means that the slot was never used.
    backend: AtomicU32,
    /// The port that was last checked from this slot.
    port: AtomicU16,
    /// A recent reply to any director's check, encoded like `state`. A reply is stored at index `isn % SLOTS`, so it
    /// need not belong to the check that occupies this slot.
    reply: AtomicU64,
}

/// The running checks, shared by all workers.
#[derive(Debug)]
pub struct ReachChecks {
    slots: Vec<CheckSlot>,
    /// Allocated at the first use, because most clusters have no check that needs it.
    datagrams: OnceLock<Datagrams>,
}

/// A running check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReachCheck {
    /// The address that clients connect to.
    pub vip: Addr,
    /// The listener's port.
    pub port: u16,
    /// The backend being checked.
    pub backend: BackendId,
    /// The sequence number of the SYN.
    pub isn: u32,
    /// Whether to reset the check's connection instead of opening it.
    pub resets: bool,
    /// Whether `vip` and `port` are the backend's own address and port.
    pub is_translated: bool,
    /// With UDP, the check sends its request from [`Datagrams`]. That requires `is_translated`.
    pub protocol: Protocol,
    slot: usize,
}

impl ReachCheck {
    /// The source port of the check's SYN.
    pub fn local_port(&self) -> u16 {
        self.slot as u16 + if self.is_translated { 0 } else { FIRST_PORT }
    }
}

/// The result of a check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReachResult {
    /// The backend accepts connections to the VIP.
    Accepted,
    /// The backend refuses connections to the VIP.
    Refused,
    /// The SYN was not sent: this director has no LIP of the VIP's address family, or no route to the backend.
    Unsent,
}

impl Default for ReachChecks {
    fn default() -> ReachChecks {
        let slots = std::iter::repeat_with(CheckSlot::default).take(SLOTS).collect();
        ReachChecks { slots, datagrams: OnceLock::new() }
    }
}

impl ReachChecks {
    /// Claims a slot for a new check. Returns `None` if all slots are in use.
    pub fn begin(&self, vip: (Addr, u16), backend: BackendId, isn: u32) -> Option<ReachCheck> {
        let claim = |slot: &CheckSlot| {
            let order = (Ordering::Acquire, Ordering::Relaxed);
            slot.state.compare_exchange(FREE, TAKEN, order.0, order.1).is_ok()
        };
        // Start at a varying slot, so that the source port varies. If the port were reused at once, leftover state from
        // the previous check's connection would interfere.
        let (wrapped, first) = self.slots.split_at(isn as usize % SLOTS);
        let slots = (wrapped.len()..).zip(first).chain((0..).zip(wrapped));
        // The first slot stays free, because its number is no valid port.
        let (slot, taken) = slots.into_iter().find(|(index, slot)| *index > 0 && claim(slot))?;
        taken.backend.store(backend.0.wrapping_add(1), Ordering::Relaxed);
        taken.port.store(vip.1, Ordering::Relaxed);
        taken.state.store(u64::from(isn) << 32 | WAITING, Ordering::Release);
        let (vip, port) = vip;
        let protocol = Protocol::Tcp;
        Some(ReachCheck {
            vip,
            port,
            backend,
            isn,
            resets: false,
            is_translated: false,
            protocol,
            slot,
        })
    }

    /// Like [`ReachChecks::begin`], for a check that sends `request` to a backend's own UDP port. Also returns `None` if
    /// the request is too long.
    pub fn begin_datagram(
        &self,
        server: (Addr, u16),
        backend: BackendId,
        random: u32,
        request: &[u8],
    ) -> Option<ReachCheck> {
        if request.len() > MAX_DATAGRAM {
            return None;
        }
        // Prefer the upper half of the ports, because DNS and NTP servers ignore some of the lowest.
        let check = self.begin(server, backend, random | (SLOTS / 2) as u32)?;
        let check = ReachCheck { is_translated: true, protocol: Protocol::Udp, ..check };
        self.datagrams().store_request(check.local_port(), request);
        Some(check)
    }

    /// The requests and replies of UDP checks. The workers keep replies only after the first call.
    pub fn datagrams(&self) -> &Datagrams {
        self.datagrams.get_or_init(Datagrams::new)
    }

    /// Like [`ReachChecks::datagrams`], but never allocates or waits.
    pub(crate) fn existing_datagrams(&self) -> Option<&Datagrams> {
        self.datagrams.get()
    }

    /// Returns the result of a check, if there is one yet.
    pub fn result(&self, check: &ReachCheck) -> Option<ReachResult> {
        match self.slots.get(check.slot)?.state.load(Ordering::Acquire) & STATE_MASK {
            ANSWERED => Some(ReachResult::Accepted),
            REFUSED => Some(ReachResult::Refused),
            UNSENT => Some(ReachResult::Unsent),
            _ => None,
        }
    }

    /// Whether the backend accepted the SYN with this sequence number. Returns `None` if this director has not received
    /// the reply.
    pub fn was_accepted(&self, isn: u32) -> Option<bool> {
        let reply = self.slots.get(isn as usize % SLOTS)?.reply.load(Ordering::Relaxed);
        (reply != FREE && reply >> 32 == u64::from(isn)).then_some(reply & STATE_MASK == ANSWERED)
    }

    /// Ends a check.
    pub fn end(&self, check: &ReachCheck) {
        if let Some(slot) = self.slots.get(check.slot) {
            slot.state.store(FREE, Ordering::Release);
        }
    }

    /// Records that the SYN of a check could not be sent.
    pub(crate) fn record_unsent(&self, check: &ReachCheck) {
        self.set_result(check.slot, check.isn, UNSENT);
    }

    /// Whether a segment acknowledges a running check, but comes from another port than the checked one. The backend's
    /// machine has then translated only one direction, and clients cannot connect either.
    pub(crate) fn is_mistranslated(&self, key: &FlowKey, ack: u32) -> bool {
        self.slots.get(usize::from(key.dst_port)).is_some_and(|slot| {
            slot.state.load(Ordering::Acquire) == u64::from(ack.wrapping_sub(1)) << 32 | WAITING
                && slot.port.load(Ordering::Relaxed) != key.src_port
        })
    }

    /// Records a reply to local port `port` with acknowledgement number `ack`. Returns the backend that was last
    /// checked from that port.
    pub(crate) fn record_reply(&self, port: u16, ack: u32, refused: bool) -> Option<BackendId> {
        let slot =
            usize::from(if is_check_port(port) { port } else { port.checked_sub(FIRST_PORT)? });
        let (isn, result) = (ack.wrapping_sub(1), if refused { REFUSED } else { ANSWERED });
        self.set_result(slot, isn, result);
        self.slots
            .get(isn as usize % SLOTS)?
            .reply
            .store(u64::from(isn) << 32 | result, Ordering::Relaxed);
        let backend = self.slots.get(slot)?.backend.load(Ordering::Relaxed);
        backend.checked_sub(1).map(BackendId)
    }

    /// Stores a result if the slot holds a waiting check with this sequence number.
    fn set_result(&self, slot: usize, isn: u32, to: u64) {
        let (waiting, after) = (u64::from(isn) << 32 | WAITING, u64::from(isn) << 32 | to);
        if let Some(slot) = self.slots.get(slot) {
            let order = (Ordering::AcqRel, Ordering::Relaxed);
            let _ = slot.state.compare_exchange(waiting, after, order.0, order.1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_to_another_directors_check_is_kept() {
        let checks = ReachChecks::default();
        checks.record_reply(FIRST_PORT, 8, false);
        checks.record_reply(FIRST_PORT, 9, true);
        let replies = [7, 8, 0, 7 + SLOTS as u32].map(|isn| checks.was_accepted(isn));
        assert_eq!(replies, [Some(true), Some(false), None, None]);
    }

    fn vip() -> (Addr, u16) {
        (Addr::from_v4_octets([203, 0, 113, 10]), 80)
    }

    #[test]
    fn reply_from_another_port_is_recognised() {
        let reach = ReachChecks::default();
        let check = reach.begin(vip(), BackendId(0), 7).unwrap();
        let dst_port = ReachCheck { is_translated: true, ..check }.local_port();
        let is_wrong = |(src_port, ack)| {
            let (src, protocol) = (vip().0, Protocol::Tcp);
            reach.is_mistranslated(&FlowKey { src, dst: src, src_port, dst_port, protocol }, ack)
        };
        assert_eq!([(80, 8), (8080, 8), (8080, 9)].map(is_wrong), [false, true, false]);
    }

    #[test]
    fn reply_is_ignored_unless_it_acknowledges_the_syn() {
        let reach = ReachChecks::default();
        let check = reach.begin(vip(), BackendId(0), u32::MAX).unwrap();
        assert_eq!(reach.record_reply(check.local_port(), 5, false), Some(BackendId(0)));
        assert_eq!(
            reach.record_reply(check.local_port() - 1, 0, false),
            None,
            "no check was sent from that port"
        );
        assert_eq!(reach.record_reply(3, 0, false), None);
        assert_eq!(reach.result(&check), None);
        assert_eq!(reach.record_reply(check.local_port(), 0, false), Some(BackendId(0)));
        assert_eq!(reach.result(&check), Some(ReachResult::Accepted));
        reach.record_unsent(&check);
        assert_eq!(
            reach.result(&check),
            Some(ReachResult::Accepted),
            "a later send failure must not overwrite the result"
        );
        reach.end(&check);
        assert_eq!(
            reach.record_reply(check.local_port(), 0, true),
            Some(BackendId(0)),
            "a reply after the check has ended must still identify the backend"
        );
        assert_eq!(reach.result(&check), None);
    }

    #[test]
    fn check_slots_are_limited_and_reused() {
        let reach = ReachChecks::default();
        let all: Vec<ReachCheck> =
            std::iter::from_fn(|| reach.begin(vip(), BackendId(1), 9)).collect();
        assert_eq!(all.len(), SLOTS - 1);
        assert!(all.iter().all(|check| check.local_port() >= FIRST_PORT));
        let ports: std::collections::BTreeSet<u16> =
            all.iter().map(ReachCheck::local_port).collect();
        assert_eq!(ports.len(), all.len());
        reach.end(&all[5]);
        let next = reach.begin(vip(), BackendId(2), 11).unwrap();
        assert_eq!(next.local_port(), all[5].local_port());
        assert_eq!(reach.record_reply(next.local_port(), 12, true), Some(BackendId(2)));
        assert_eq!(reach.result(&next), Some(ReachResult::Refused));
    }
}
