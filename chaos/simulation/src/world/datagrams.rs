//! Carries the datagrams of commits between directors. They are lost, delayed and reordered, but never retransmitted or
//! duplicated. Once a link is known to be broken, a third director relays them.

use std::collections::BTreeMap;

use holdfast_schema::protection::{CommitVerdict, Datagram};

use super::coverage::CoveragePoint;
use super::{Event, World};
use crate::director::message::Message;
use crate::rng::Rng;

/// The time until a broken link has a detour: 300 ms of silence, and a heartbeat that reports it.
const DETOUR_US: u64 = 400_000;

/// The state of the links that only datagrams use.
pub(super) struct Datagrams {
    rng: Rng,
    /// For each broken link, the time at which it lost its first datagram.
    broken_us: BTreeMap<(u32, u32), u64>,
}

impl Datagrams {
    pub(super) fn new(seed: u64) -> Datagrams {
        Datagrams { rng: Rng::new(seed, "datagrams"), broken_us: BTreeMap::new() }
    }
}

impl World {
    pub(super) fn send_datagram(&mut self, from: u32, to: u32, mut message: Message) {
        if let Message::Datagram(Datagram::Commits(_, commits)) = &mut message {
            commits.retain(|commit| !(commit.is_update && self.plan.loses_updates));
        }
        if let Some(delay_us) = self.route_datagram(from, to) {
            if let Message::Datagram(Datagram::Verdicts(_, verdicts)) = &message {
                let preceded =
                    verdicts.iter().any(|(_, v)| matches!(v, CommitVerdict::Preceded(_)));
                self.coverage.reach(CoveragePoint::CommitPreceded, preceded.into());
                self.coverage.reach(
                    CoveragePoint::CommitRelayed,
                    u64::from(!self.peers.is_connected(from, to)),
                );
            }
            self.queue.after(delay_us, Event::Message(from, to, message));
        }
    }

    /// Draws a datagram's delay in microseconds. Returns `None` if the datagram is lost.
    fn route_datagram(&mut self, from: u32, to: u32) -> Option<u64> {
        let (now_us, peers, link) =
            (self.queue.now_us(), &self.peers, (from.min(to), from.max(to)));
        let Datagrams { rng, broken_us } = &mut self.datagrams;
        if peers.is_connected(from, to) {
            broken_us.remove(&link);
            return peers.datagram_delay_us(from, to, rng);
        }
        if now_us < *broken_us.entry(link).or_insert(now_us) + DETOUR_US {
            return None;
        }
        let mut running = self.directors.iter().filter(|d| d.is_running()).map(|d| d.id);
        let relay =
            running.find(|id| peers.is_connected(from, *id) && peers.is_connected(*id, to))?;
        Some(peers.datagram_delay_us(from, relay, rng)? + peers.datagram_delay_us(relay, to, rng)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Plan;

    fn three_directors(peer_lost: u32) -> World {
        World::new(Plan {
            peer_us: (100, 100),
            peer_lost,
            ..Plan::scheduled(1, 3, 3, 2_000..3_000)
        })
    }

    #[test]
    fn lost_datagram_is_not_retransmitted() {
        let mut world = three_directors(500_000);
        let delays = Vec::from_iter((0..200).filter_map(|_| world.route_datagram(1, 2)));
        assert!((60..140).contains(&delays.len()) && delays.iter().all(|us| *us == 100));
    }

    #[test]
    fn broken_link_gets_a_detour() {
        let mut world = three_directors(0);
        world.begin();
        world.peers.cut(0, [(1, 2)].into());
        assert_eq!(world.route_datagram(1, 2), None);
        while world.step(DETOUR_US) {}
        assert_eq!(world.route_datagram(2, 1), Some(200));
        world.peers.cut(1, [(1, 3)].into());
        assert_eq!(world.route_datagram(2, 1), None);
    }
}
