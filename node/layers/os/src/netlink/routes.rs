//! Installs the routes that the director announces for the VIPs and the LIPs. The routes point to a TUN device and are
//! in a kernel table that BIRD imports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use super::{Netlink, NetlinkError, host_route};

/// The number of routes that are changed before a pause. If a thousand routes change at once, BIRD's netlink buffer
/// overflows, and BIRD needs seconds to catch up.
const ROUTES_PER_BATCH: usize = 100;

/// The pause between batches.
const BATCH_PAUSE: Duration = Duration::from_millis(10);

/// Metric of the VIPs and of this director's own LIPs in normal service.
pub const METRIC_BEST: u32 = 100;
/// Metric that the VIPs have briefly on their way to or from [`METRIC_BEST`].
pub const METRIC_YIELDING: u32 = 150;
/// Metric of other directors' LIPs. It is higher than the owner's metric, so routers prefer the owner while it is up.
pub const METRIC_OTHERS: u32 = 200;
/// Metric of the VIPs on a director that has lost contact with the cluster. Routers use the route only if no director
/// announces a better route.
pub const METRIC_WORSE: u32 = 300;
/// Metric of the routes of a draining director.
pub const METRIC_DRAINING: u32 = 900;
/// The lowest metric of a director whose store cannot run. Such a director has none of the others' sessions.
pub const METRIC_OFFLINE: u32 = 950;

/// The desired routes, as a map from address to metric.
pub type DesiredRoutes = BTreeMap<IpAddr, u32>;

/// Reconciles the routes on one device in one table with the desired routes.
pub struct Announcements {
    netlink: Netlink,
    table: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Step {
    Add(IpAddr, u32),
    Delete(IpAddr, u32),
}

/// The changes that turn the existing routes into the desired ones. When a metric changes, the new route is added
/// before the old one is deleted, so the address always has a route.
fn steps(existing: &BTreeSet<(IpAddr, u32)>, desired: &DesiredRoutes) -> Vec<Step> {
    let mut steps = Vec::new();
    for (address, metric) in desired {
        if !existing.contains(&(*address, *metric)) {
            steps.push(Step::Add(*address, *metric));
        }
        let old = existing.range((*address, 0)..=(*address, u32::MAX));
        steps.extend(old.filter(|(_, m)| m != metric).map(|(a, m)| Step::Delete(*a, *m)));
    }
    let obsolete = existing.iter().filter(|(a, _)| !desired.contains_key(a));
    steps.extend(obsolete.map(|(a, m)| Step::Delete(*a, *m)));
    steps
}

impl Announcements {
    /// Creates a manager for the routes in the kernel routing table `table`.
    pub fn new(netlink: Netlink, table: u32) -> Announcements {
        Announcements { netlink, table }
    }

    /// Makes the routes on the device `ifindex` match `desired`. Returns the number of changes.
    ///
    /// The existing routes are read from the kernel each time, so it does not matter if the device or a route was
    /// removed in the meantime.
    pub async fn apply(
        &self,
        ifindex: u32,
        desired: &DesiredRoutes,
    ) -> Result<usize, NetlinkError> {
        let existing: BTreeSet<(IpAddr, u32)> = self
            .netlink
            .routes(self.table)
            .await?
            .into_iter()
            .filter(|r| r.entry.via.iter().any(|v| v.ifindex == ifindex))
            // Consider only host routes, which Holdfast installed. The kernel itself adds the routes ff00::/8 and
            // fe80::/64 to the device.
            .filter(|r| r.prefix == holdfast_schema::prefix::Prefix::host(r.prefix.address()))
            .map(|r| (r.prefix.address(), r.entry.metric))
            .collect();
        let steps = steps(&existing, desired);
        for (n, step) in steps.iter().enumerate() {
            if n > 0 && n % ROUTES_PER_BATCH == 0 {
                tokio::time::sleep(BATCH_PAUSE).await;
            }
            match *step {
                Step::Add(address, metric) => {
                    let route = host_route(address, self.table, (ifindex, metric));
                    self.netlink.add_route(route).await?;
                }
                Step::Delete(address, metric) => {
                    let route = host_route(address, self.table, (ifindex, metric));
                    self.netlink.delete_route(route).await?;
                }
            }
        }
        Ok(steps.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn ip(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    #[test]
    fn metric_change_adds_new_route_before_deleting_old_route() {
        let existing = [(ip(1), 100), (ip(2), 100)].into();
        let desired = [(ip(1), 900)].into();
        assert_eq!(
            steps(&existing, &desired),
            [Step::Add(ip(1), 900), Step::Delete(ip(1), 100), Step::Delete(ip(2), 100)]
        );
    }

    proptest! {
        /// The steps produce exactly the desired routes. An address that has a route before and after the steps also
        /// has one after each step.
        #[test]
        fn steps_reach_desired_routes_without_gap(
            existing in proptest::collection::btree_set((0u8..6, 0u32..4), 0..12),
            desired in proptest::collection::btree_map(0u8..6, 0u32..4, 0..6),
        ) {
            let mut installed: BTreeSet<(IpAddr, u32)> = existing.iter().map(|(a, m)| (ip(*a), *m)).collect();
            let desired: DesiredRoutes = desired.into_iter().map(|(a, m)| (ip(a), m)).collect();
            let stays: Vec<IpAddr> = installed.iter().map(|(a, _)| *a).filter(|a| desired.contains_key(a)).collect();
            for step in steps(&installed.clone(), &desired) {
                match step {
                    Step::Add(a, m) => prop_assert!(installed.insert((a, m))),
                    Step::Delete(a, m) => prop_assert!(installed.remove(&(a, m))),
                }
                for a in &stays {
                    prop_assert!(installed.iter().any(|(b, _)| a == b));
                }
            }
            prop_assert_eq!(installed, desired.into_iter().collect::<BTreeSet<_>>());
        }
    }
}
