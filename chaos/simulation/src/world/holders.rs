//! Checks the guarantees of LAN mode. An address may be unreachable only briefly. After the faults have healed, each
//! address must have one holder, and all directors must have the same configuration.

use std::net::IpAddr;

use super::World;
use super::rules::Rule;

/// The longest time for which a single failure may make an address unreachable. Time during which all machines are
/// paused does not count.
const MAX_GAP_US: u64 = 1_500_000;

impl World {
    fn lan_addresses(&self) -> impl Iterator<Item = IpAddr> + use<'_> {
        let lips = self.owners.keys().map(|lip| self.plan.forwarding.backends.address(*lip));
        lips.chain([self.plan.forwarding.tcp().ip()])
    }

    /// Whether a director runs and reaches both clients and backends.
    pub(super) fn can_forward(&self, id: u32) -> bool {
        self.directors[id as usize - 1].is_running() && self.lan.is_intact(id)
    }

    /// Checks that no address is unreachable for longer than `MAX_GAP_US` while a working director offers to hold it.
    pub(super) fn check_gaps(&mut self) {
        let now_us = self.queue.now_us();
        for address in self.lan_addresses().collect::<Vec<_>>() {
            let works = self.lan.receiver(address).is_some_and(|id| self.can_forward(id));
            let could_work = (1..=self.plan.directors)
                .any(|id| self.can_forward(id) && self.router.offers(id, address));
            if works || !could_work || now_us < self.plan.clients_from_us {
                self.lan.gaps_us.remove(&address);
            } else if now_us > *self.lan.gaps_us.entry(address).or_insert(now_us) + MAX_GAP_US {
                self.violate(Rule::Gap, format!("{address} reaches no working director"), None);
            }
        }
    }

    /// Describes the first way in which the directors disagree about a holder or the configuration.
    pub(super) fn lan_disagreement(&self) -> Option<String> {
        for address in self.lan_addresses() {
            let holding = self.lan.threads.iter().filter(|(_, t)| t.machine.holds(address));
            let holders: Vec<u32> = holding.map(|(id, _)| *id).collect();
            let receiver = self.lan.receiver(address);
            if receiver.is_none_or(|receiver| holders != [receiver]) {
                return Some(format!("{address} is held by {holders:?}, and sent to {receiver:?}"));
            }
        }
        let states = self.directors.iter().map(|d| d.process.as_ref().map(|p| p.cluster()));
        let states: Vec<_> =
            states.map(|c| c.map(|c| (c.control.generation, c.revision, &c.spec))).collect();
        let is_one = states.iter().all(|state| state.is_some() && *state == states[0]);
        let versions =
            states.iter().flatten().map(|(generation, revision, _)| (generation, revision));
        (!is_one).then(|| format!("the configurations differ: {:?}", versions.collect::<Vec<_>>()))
    }
}
