//! Counts the requests of rate-limited clients, together with those that the other proxies report.
//!
//! This is the generic cell rate algorithm. For each client, it stores the time at which the whole burst will be
//! available again. Each request postpones that time by one interval, which is called a *charge*. Every proxy applies
//! the charges of all proxies, even beyond the burst. A client may exceed its limit while charges are in transit
//! between proxies, but it then has to wait correspondingly longer.
//!
//! The proxies exchange their charges through a director every 50 ms. Each further proxy that a client uses allows one
//! extra burst, plus 50 ms worth of requests, but the client's average rate stays at the limit. When the relaying
//! director fails, up to a second of charges is not exchanged. Counts are reset when a proxy restarts, a limit changes,
//! or a rule without a name changes its position.
//!
//! A proxy tracks 262,144 clients in 6 MiB, and evicts those furthest from their limit. It shares the charges of about
//! 100,000 clients a second, and limits further clients only locally.

use std::collections::HashMap;
use std::time::Duration;

use holdfast_schema::proxy::{CHARGE_INTERVAL, Charges, MAX_CHARGES};
use parking_lot::Mutex;
use tokio::sync::Notify;

const SHARDS: usize = 16;
const SETS: usize = 2_048;
const WAYS: usize = 8;

#[derive(Clone, Copy, Default)]
struct Slot {
    key: u64,
    repaid_ns: u64,
    /// The part of the client's rate limit that recently went unused at this proxy. It is subtracted from the usage
    /// that other proxies report later, because their reports may cover the same period.
    lapsed_ns: u64,
}

#[derive(Default)]
struct Shard {
    /// Empty until the first use.
    sets: Vec<[Slot; WAYS]>,
    unsent: HashMap<u64, u64>,
}

impl Shard {
    /// Returns the state of a key. A new key evicts the key whose allowance will be fully restored first. A flood of
    /// new keys therefore cannot reset the state of a client that is being limited.
    fn slot(&mut self, key: u64, now: Duration) -> &mut Slot {
        self.sets.resize(SETS, Default::default());
        let set = self.sets[(key >> 32) as usize % SETS].iter_mut();
        let slot =
            set.min_by_key(|slot| (slot.key != key, slot.repaid_ns)).expect("a set has slots");
        if slot.key != key {
            *slot = Slot { key, ..Slot::default() };
        }
        let idle_ns = nanos(now).saturating_sub(slot.repaid_ns);
        slot.repaid_ns += idle_ns;
        slot.lapsed_ns = (slot.lapsed_ns + idle_ns).min(nanos(CHARGE_INTERVAL));
        slot
    }
}

/// The state of all rate limits. Times are measured from an arbitrary but fixed starting point.
#[derive(Default)]
pub(crate) struct Rates {
    shards: [Mutex<Shard>; SHARDS],
    /// Signals that there is new usage to report to the other proxies.
    pub charged: Notify,
}

fn nanos(time: Duration) -> u64 {
    time.as_nanos().try_into().unwrap_or(u64::MAX)
}

impl Rates {
    /// Admits and counts a request. If the request exceeds the limit, returns how long the client must wait.
    pub fn admit(
        &self,
        key: u64,
        interval: Duration,
        burst: u32,
        now: Duration,
    ) -> Result<(), Duration> {
        let mut shard = self.shards[key as usize % SHARDS].lock();
        let repaid = &mut shard.slot(key, now).repaid_ns;
        let next = Duration::from_nanos(*repaid) + interval;
        let wait = next.saturating_sub(now + interval * burst);
        if !wait.is_zero() {
            return Err(wait);
        }
        *repaid = nanos(next);
        if shard.unsent.is_empty() {
            self.charged.notify_one();
        }
        if shard.unsent.len() < MAX_CHARGES / SHARDS || shard.unsent.contains_key(&key) {
            // Unreported usage accumulates while no director is reachable. Cap it at roughly the time until the
            // client's burst is restored. Otherwise other proxies would make the client wait again for usage that has
            // already expired.
            let unsent = shard.unsent.entry(key).or_default();
            *unsent = (*unsent + nanos(interval)).min(nanos(next - now + 4 * CHARGE_INTERVAL));
        }
        Ok(())
    }

    /// Returns the charges since the last call.
    pub fn take_charges(&self) -> Charges {
        let unsent = self.shards.iter().flat_map(|shard| std::mem::take(&mut shard.lock().unsent));
        Charges { nanoseconds: unsent.collect() }
    }

    /// Applies the charges of another proxy.
    pub fn charge(&self, charges: &Charges, now: Duration) {
        for (key, time) in &charges.nanoseconds {
            let mut shard = self.shards[*key as usize % SHARDS].lock();
            let slot = shard.slot(*key, now);
            let covered_ns = slot.lapsed_ns.min(*time);
            slot.lapsed_ns -= covered_ns;
            slot.repaid_ns = slot.repaid_ns.saturating_add(time - covered_ns);
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;

    const INTERVAL: Duration = Duration::from_millis(10);

    /// Returns the number of requests admitted in 20 s, when a request arrives at a random proxy every `gap_ms`.
    fn admitted(proxies: usize, burst: u32, gap_ms: u64) -> u32 {
        let proxies: Vec<Rates> = (0..proxies).map(|_| Rates::default()).collect();
        let (mut random, mut count) = (SmallRng::seed_from_u64(1), 0);
        for millis in 0..20_000 {
            let now = Duration::from_millis(millis);
            if millis % gap_ms == 0 {
                count += u32::from(
                    proxies.choose(&mut random).unwrap().admit(7, INTERVAL, burst, now).is_ok(),
                );
            }
            if let Some(sender) =
                proxies.get((millis * 7 % CHARGE_INTERVAL.as_millis() as u64) as usize)
            {
                let charges = sender.take_charges();
                let others = proxies.iter().filter(|other| !std::ptr::eq(*other, sender));
                others.for_each(|other| other.charge(&charges, now));
            }
        }
        count
    }

    #[test]
    fn any_number_of_proxies_admits_the_rate_and_one_burst() {
        for proxies in [1, 3, 20] {
            for burst in [1, 10, 100] {
                let count = admitted(proxies, burst, 1) - burst;
                assert!(
                    (1_900..=2_100).contains(&count),
                    "{proxies} proxies, burst {burst}: {count}"
                );
            }
        }
    }

    #[test]
    fn client_below_the_rate_is_never_refused() {
        assert_eq!(admitted(3, 10, 16), 1_250);
    }

    #[test]
    fn flood_of_clients_is_bounded_and_frees_no_limited_client() {
        let (rates, now, mut random) =
            (Rates::default(), Duration::ZERO, SmallRng::seed_from_u64(1));
        while rates.admit(7, INTERVAL, 5, now).is_ok() {}
        assert!((0..600_000).all(|_| rates.admit(random.random(), INTERVAL, 5, now).is_ok()));
        assert_eq!(rates.admit(7, INTERVAL, 5, now), Err(INTERVAL));
        assert_eq!(rates.take_charges().nanoseconds.len(), MAX_CHARGES);
    }

    #[test]
    fn repaid_charges_are_not_sent_after_an_outage() {
        let rates = Rates::default();
        (0..10_000).for_each(|n| rates.admit(7, INTERVAL, 5, INTERVAL * n).unwrap());
        assert!(rates.take_charges().nanoseconds[0].1 < nanos(Duration::from_millis(250)));
    }
}
