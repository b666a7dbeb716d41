//! Simulates the router. It hashes each flow (ECMP) to one of the directors that announce the destination address with
//! the best metric.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::rng::mix;

/// The router and the routes that it has learned from the directors over BGP.
pub struct Router {
    /// The routes that each director announces, as a map from address to metric.
    announced: BTreeMap<u32, BTreeMap<IpAddr, u32>>,
    /// Whether the router uses resilient hashing. When a director is added or removed, resilient hashing moves only the
    /// flows of that director.
    resilient: bool,
    hash_seed: u64,
}

impl Router {
    /// Creates a router without routes.
    pub fn new(resilient: bool, hash_seed: u64) -> Router {
        Router { announced: BTreeMap::new(), resilient, hash_seed }
    }

    /// Replaces a director's routes.
    pub fn learn(&mut self, director: u32, routes: BTreeMap<IpAddr, u32>) {
        self.announced.insert(director, routes);
    }

    /// Removes a director's routes, as when its BGP session ends.
    pub fn forget(&mut self, director: u32) {
        self.announced.remove(&director);
    }

    /// A director's routes.
    pub fn routes_of(&self, director: u32) -> BTreeMap<IpAddr, u32> {
        self.announced.get(&director).cloned().unwrap_or_default()
    }

    /// Whether a director has a route for an address.
    pub fn offers(&self, director: u32, address: IpAddr) -> bool {
        self.announced.get(&director).is_some_and(|routes| routes.contains_key(&address))
    }

    /// Changes the hash seed, which moves many flows to other directors.
    pub fn rehash(&mut self) {
        self.hash_seed = mix(self.hash_seed.wrapping_add(1));
    }

    /// The seed of the flow hash.
    pub fn hash_seed(&self) -> u64 {
        self.hash_seed
    }

    /// The directors that announce an address with the best metric.
    pub fn best(&self, to: IpAddr) -> impl Iterator<Item = u32> + '_ {
        let metric = move |routes: &BTreeMap<IpAddr, u32>| routes.get(&to).copied();
        let best = self.announced.values().filter_map(metric).min();
        let is_best =
            move |routes: &BTreeMap<IpAddr, u32>| best.is_some() && metric(routes) == best;
        self.announced.iter().filter(move |(_, routes)| is_best(routes)).map(|(id, _)| *id)
    }

    /// Chooses the director for a backend's reply that is addressed to a client. The router hashes the flow to one of
    /// the addresses in `next_hops`, skipping those that no director announces.
    pub fn path_via(&self, next_hops: &[IpAddr], flow: u64) -> Option<u32> {
        let open = || next_hops.iter().filter(|hop| self.best(**hop).next().is_some());
        let index = (flow >> 32).checked_rem(open().count() as u64)?;
        self.path(*open().nth(index as usize)?, flow)
    }

    /// The director that a packet goes to.
    pub fn path(&self, to: IpAddr, flow: u64) -> Option<u32> {
        if self.resilient {
            return self.best(to).max_by_key(|id| mix(flow ^ u64::from(*id) << 32));
        }
        let count = self.best(to).count() as u64;
        // Use the high 32 bits of the hash. Weak low bits then cannot affect how many flows move when the number of
        // directors changes.
        let index = (flow >> 32).checked_rem(count)?;
        self.best(to).nth(index as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(203, 0, 113, 10));

    fn router(resilient: bool, metrics: &[u32]) -> Router {
        let mut router = Router::new(resilient, 1);
        for (id, metric) in (1..).zip(metrics) {
            router.learn(id, [(VIP, *metric)].into());
        }
        router
    }

    #[test]
    fn only_routes_with_best_metric_get_traffic() {
        for resilient in [false, true] {
            let mut router = router(resilient, &[100, 300, 100]);
            let paths = |router: &Router| {
                let mut paths: Vec<u32> =
                    (0..100).filter_map(|flow| router.path(VIP, mix(flow))).collect();
                paths.sort_unstable();
                paths.dedup();
                paths
            };
            assert_eq!(paths(&router), [1, 3]);
            router.forget(1);
            router.forget(3);
            assert_eq!(paths(&router), [2]);
            router.forget(2);
            assert!(paths(&router).is_empty());
        }
    }

    #[test]
    fn resilient_hashing_moves_only_flows_of_removed_director() {
        let moved = |resilient| {
            let (mut router, flows) = (router(resilient, &[100; 4]), 0..400);
            let before: Vec<_> = flows.clone().map(|flow| router.path(VIP, mix(flow))).collect();
            router.forget(2);
            let needlessly_moved = flows.zip(before).filter(|(flow, before)| {
                *before != Some(2) && router.path(VIP, mix(*flow)) != *before
            });
            needlessly_moved.count()
        };
        assert_eq!(moved(true), 0);
        assert!(moved(false) > 50);
    }
}
