//! Checks that direct-server-return backends are reachable over the path that clients use.
//!
//! Such a backend can be healthy and still unusable, because it does not decapsulate the tunnel or does not have the
//! VIP. The director therefore sends it a SYN from one of its own LIPs, forwarded like a packet from a client of the
//! listener, and the reply returns to that LIP. Each running check occupies a slot, which determines its local port.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::Addr;

/// Maximum number of concurrent checks.
const PLACES: usize = 1_024;

/// The local port of the first slot.
const FIRST_PORT: u16 = 60_000;

/// Slot states, stored in the low bits of `Place::state`. The high bits hold the SYN's sequence number.
const FREE: u64 = 0;
const TAKEN: u64 = 1;
const WAITING: u64 = 2;
const ANSWERED: u64 = 3;
const REFUSED: u64 = 4;
const UNSENT: u64 = 5;
const KIND: u64 = 7;

#[derive(Debug, Default)]
struct Place {
    state: AtomicU64,
    /// The ID, plus one, of the backend that was last checked from this slot.
    backend: AtomicU32,
}

/// The running checks, shared by all workers.
#[derive(Debug)]
pub struct Reach {
    places: Vec<Place>,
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
    place: usize,
}

impl ReachCheck {
    /// The source port of the check's SYN.
    pub fn local_port(&self) -> u16 {
        FIRST_PORT + self.place as u16
    }
}

/// The result of a check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reached {
    /// The backend accepts connections to the VIP.
    Accepts,
    /// The backend refuses connections to the VIP.
    Refuses,
    /// The SYN was not sent: this director has no LIP of the VIP's address family, or no route to the backend.
    Unsent,
}

impl Default for Reach {
    fn default() -> Reach {
        Reach { places: std::iter::repeat_with(Place::default).take(PLACES).collect() }
    }
}

impl Reach {
    /// Claims a slot for a new check. Returns `None` if all slots are in use.
    pub fn begin(&self, vip: (Addr, u16), backend: BackendId, isn: u32) -> Option<ReachCheck> {
        let take = |place: &Place| {
            let order = (Ordering::Acquire, Ordering::Relaxed);
            place.state.compare_exchange(FREE, TAKEN, order.0, order.1).is_ok()
        };
        // Vary the source port, because leftover state from the previous check's connection would interfere.
        let (later, first) = self.places.split_at(isn as usize % PLACES);
        let places = (later.len()..).zip(first).chain((0..).zip(later));
        let (place, taken) = places.into_iter().find(|(_, place)| take(place))?;
        taken.backend.store(backend.0.wrapping_add(1), Ordering::Relaxed);
        taken.state.store(u64::from(isn) << 32 | WAITING, Ordering::Release);
        let (vip, port) = vip;
        Some(ReachCheck { vip, port, backend, isn, place })
    }

    /// Returns the result of a check, if there is one yet.
    pub fn answer(&self, check: &ReachCheck) -> Option<Reached> {
        match self.places.get(check.place)?.state.load(Ordering::Acquire) & KIND {
            ANSWERED => Some(Reached::Accepts),
            REFUSED => Some(Reached::Refuses),
            UNSENT => Some(Reached::Unsent),
            _ => None,
        }
    }

    /// Ends a check.
    pub fn end(&self, check: &ReachCheck) {
        if let Some(place) = self.places.get(check.place) {
            place.state.store(FREE, Ordering::Release);
        }
    }

    /// Records that the SYN of a check could not be sent.
    pub(crate) fn unsent(&self, check: &ReachCheck) {
        self.change(check.place, check.isn, UNSENT);
    }

    /// Records a reply to local port `port` with acknowledgement number `ack`. Returns the backend that was last
    /// checked from that port.
    pub(crate) fn heard(&self, port: u16, ack: u32, refuses: bool) -> Option<BackendId> {
        let place = usize::from(port.checked_sub(FIRST_PORT)?);
        self.change(place, ack.wrapping_sub(1), if refuses { REFUSED } else { ANSWERED });
        let backend = self.places.get(place)?.backend.load(Ordering::Relaxed);
        backend.checked_sub(1).map(BackendId)
    }

    /// Stores a result if the slot holds a waiting check with this sequence number.
    fn change(&self, place: usize, isn: u32, to: u64) {
        let (waiting, after) = (u64::from(isn) << 32 | WAITING, u64::from(isn) << 32 | to);
        if let Some(place) = self.places.get(place) {
            let order = (Ordering::AcqRel, Ordering::Relaxed);
            let _ = place.state.compare_exchange(waiting, after, order.0, order.1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vip() -> (Addr, u16) {
        (Addr::from_v4_octets([203, 0, 113, 10]), 80)
    }

    #[test]
    fn only_a_reply_acknowledging_the_syn_counts() {
        let reach = Reach::default();
        let check = reach.begin(vip(), BackendId(0), u32::MAX).unwrap();
        assert_eq!(reach.heard(check.local_port(), 5, false), Some(BackendId(0)));
        assert_eq!(
            reach.heard(check.local_port() - 1, 0, false),
            None,
            "no check was sent from that port"
        );
        assert_eq!(reach.heard(3, 0, false), None);
        assert_eq!(reach.answer(&check), None);
        assert_eq!(reach.heard(check.local_port(), 0, false), Some(BackendId(0)));
        assert_eq!(reach.answer(&check), Some(Reached::Accepts));
        reach.unsent(&check);
        assert_eq!(reach.answer(&check), Some(Reached::Accepts), "an earlier SYN was sent");
        reach.end(&check);
        assert_eq!(reach.heard(check.local_port(), 0, true), Some(BackendId(0)), "too late");
        assert_eq!(reach.answer(&check), None);
    }

    #[test]
    fn slots_are_bounded_and_reused() {
        let reach = Reach::default();
        let all: Vec<ReachCheck> =
            std::iter::from_fn(|| reach.begin(vip(), BackendId(1), 9)).collect();
        assert_eq!(all.len(), PLACES);
        assert!(all.iter().all(|check| check.local_port() >= FIRST_PORT));
        let ports: std::collections::BTreeSet<u16> =
            all.iter().map(ReachCheck::local_port).collect();
        assert_eq!(ports.len(), PLACES);
        reach.end(&all[5]);
        let next = reach.begin(vip(), BackendId(2), 11).unwrap();
        assert_eq!(next.local_port(), all[5].local_port());
        assert_eq!(reach.heard(next.local_port(), 12, true), Some(BackendId(2)));
        assert_eq!(reach.answer(&next), Some(Reached::Refuses));
    }
}
