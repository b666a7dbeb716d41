//! Computes which routes a director should announce, and with which metrics.
//!
//! A director announces every VIP and every LIP. Each LIP is owned by one director.
//!
//! `deploy/bird/director.conf` translates a kernel route's metric into MED, AS path prepending and GRACEFUL_SHUTDOWN.
//!
//! - 100: the VIPs and own LIPs of a serving director.
//! - 150: the VIPs, briefly, when they are first announced, when a drain or stop begins, and when isolation begins or
//!   ends. The director's own router (the leaf) uses the route, but the upstream router (the spine) avoids it, because
//!   its AS path is one hop longer. The two routers therefore cannot send the packets to each other in a loop.
//! - 200: a serving director's routes to the LIPs of other directors, and an unused address that tests these routes.
//! - 300: the VIPs of a director that is isolated, has had no leader for 4 s (10 s after starting), or rejoins after a
//!   pause. Also its own LIPs, if it is isolated or rejoins, or has neither a majority nor the lease for a
//!   `single-active` group.
//! - 900: all routes of a draining or stopping director, and a degraded director's routes to the LIPs of other
//!   directors.
//! - 950 to 959: all routes of a director whose store cannot run.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use holdfast_admin::Announcement;
use holdfast_node_os::netlink::routes::{DesiredRoutes, METRIC_OFFLINE, METRIC_YIELDING};
pub use holdfast_node_os::netlink::routes::{
    METRIC_BEST, METRIC_DRAINING, METRIC_OTHERS, METRIC_WORSE,
};
use holdfast_schema::cluster::{ClusterState, DirectorId};

/// The preference with which VIPs or LIPs are announced.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Level {
    /// The routes are not announced.
    #[default]
    Nothing,
    /// The routes are announced as a last resort, with the BGP community GRACEFUL_SHUTDOWN.
    Draining,
    /// The LIPs of an isolated director. Its own LIPs rank below the standby routes of a serving director, and its
    /// standby routes rank last. If all directors are isolated, each LIP therefore stays with its owner.
    Offered,
    /// Like `Offered`, but the director's own LIPs have normal preference.
    Reclaimed,
    /// The routes are announced, but routers use them only if no director announces a better route.
    Worse,
    /// The routes are announced with one extra hop in their AS path. Distant routers then prefer other racks, while the
    /// adjacent router still prefers this director.
    Yielding,
    /// The routes are announced with normal preference.
    Normal,
}

impl Level {
    /// The level as other directors and operators see it.
    pub fn announcement(self) -> Announcement {
        match self {
            Level::Nothing => Announcement::Withdrawn,
            Level::Draining
            | Level::Offered
            | Level::Reclaimed
            | Level::Worse
            | Level::Yielding => Announcement::Worse,
            Level::Normal => Announcement::Announced,
        }
    }
}

/// The desired announcement levels.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DesiredLevels {
    /// The level of the VIPs.
    pub vips: Level,
    /// The level of all LIPs, whichever director owns them.
    pub lips: Level,
}

impl DesiredLevels {
    /// Whether these levels announce any route.
    pub fn any(&self) -> bool {
        self.vips != Level::Nothing || self.lips != Level::Nothing
    }

    /// The routes for these levels. VIPs in `withheld` are left out.
    pub fn routes(
        &self,
        cluster: &ClusterState,
        me: DirectorId,
        withheld: &BTreeSet<IpAddr>,
    ) -> DesiredRoutes {
        let mut desired = BTreeMap::new();
        for (lip, assignment) in &cluster.lips {
            let own = assignment.owner == Some(me);
            let metric = match self.lips {
                Level::Nothing => continue,
                Level::Normal | Level::Reclaimed if own => METRIC_BEST,
                Level::Normal => METRIC_OTHERS,
                Level::Offered | Level::Worse | Level::Yielding if own => METRIC_WORSE,
                _ => METRIC_DRAINING,
            };
            desired.insert(*lip, metric);
        }
        for vip in cluster.vips() {
            let metric = match self.vips {
                Level::Nothing => continue,
                Level::Draining => METRIC_DRAINING,
                Level::Offered | Level::Reclaimed | Level::Worse => METRIC_WORSE,
                Level::Yielding => METRIC_YIELDING,
                Level::Normal => METRIC_BEST,
            };
            if !withheld.contains(&vip) {
                desired.insert(vip, metric);
            }
        }
        desired
    }
}

/// Gives the lowest preference to the standby routes, which are the routes for other directors' LIPs. A director does
/// this when it is cut off, because it cannot look up the others' sessions. Without the demotion, a router that is
/// closer to this director than to a LIP's owner might send that LIP's traffic here.
pub fn demote_standby(routes: &mut DesiredRoutes) {
    routes
        .values_mut()
        .filter(|m| **m == METRIC_OTHERS)
        .for_each(|metric| *metric = METRIC_DRAINING);
}

/// Ranks all LIPs below the standby routes of a serving director. A director does this when it is cut off and has lost
/// a lease, because it would drop the replies of sessions that the majority can continue. If all directors do so, each
/// LIP stays with its owner.
pub fn yield_lips(routes: &mut DesiredRoutes, cluster: &ClusterState, me: DirectorId) {
    for (lip, assignment) in &cluster.lips {
        let lowered = if assignment.owner == Some(me) { METRIC_WORSE } else { METRIC_DRAINING };
        routes.entry(*lip).and_modify(|metric| *metric = lowered.max(*metric));
    }
}

/// Lowers the preference of a director's routes by one step for each unusable data interface, up to four steps. One
/// step outweighs the preference for a LIP's owner, so a LIP's traffic moves to a director with fewer unusable
/// interfaces. The metric never exceeds that of a draining director.
pub fn demoted(mut routes: DesiredRoutes, lacking: usize) -> DesiredRoutes {
    let penalty = [0, 200, 310, 420, 530][lacking.min(4)];
    for metric in routes.values_mut() {
        *metric = METRIC_DRAINING.min(*metric + penalty);
    }
    routes
}

/// Ranks all routes below those of any director that has a store, and keeps their order. A director without a store
/// cannot look up sessions, and its partner may be degraded too, because it has lost its majority.
pub fn demote_offline(routes: &mut DesiredRoutes) {
    for metric in routes.values_mut() {
        *metric = METRIC_OFFLINE + *metric / 100;
    }
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::cluster;

    use super::*;

    fn routes(vips: Level, lips: Level) -> Vec<(String, u32)> {
        let desired =
            DesiredLevels { vips, lips }.routes(&cluster(), DirectorId(1), &BTreeSet::new());
        desired.into_iter().map(|(a, m)| (a.to_string(), m)).collect()
    }

    fn list(rows: &[(&str, u32)]) -> Vec<(String, u32)> {
        rows.iter().map(|(a, m)| ((*a).to_owned(), *m)).collect()
    }

    #[test]
    fn fewer_lacking_interfaces_win_and_then_the_owner() {
        let ip = IpAddr::from([192, 0, 2, 1]);
        let metric = |metric, lacking| demoted([(ip, metric)].into(), lacking)[&ip];
        let order =
            (0..=4).flat_map(|lacking| [METRIC_BEST, METRIC_OTHERS].map(|m| metric(m, lacking)));
        assert!(
            order
                .chain([metric(METRIC_WORSE, 64), metric(METRIC_DRAINING, 0)])
                .is_sorted_by(|a, b| a < b)
        );
    }

    #[test]
    fn own_lip_gets_better_metric_than_other_lips() {
        assert_eq!(
            routes(Level::Normal, Level::Normal),
            list(&[("198.51.100.1", 100), ("198.51.100.2", 200), ("203.0.113.10", 100)])
        );
        assert_eq!(
            routes(Level::Draining, Level::Normal),
            list(&[("198.51.100.1", 100), ("198.51.100.2", 200), ("203.0.113.10", 900)])
        );
        assert_eq!(routes(Level::Nothing, Level::Nothing), list(&[]));
        assert_eq!(
            routes(Level::Worse, Level::Worse),
            list(&[("198.51.100.1", 300), ("198.51.100.2", 900), ("203.0.113.10", 300)])
        );
    }

    #[test]
    fn every_degraded_level_ranks_below_a_serving_director() {
        let [_, (_, standby), (_, vip)] = routes(Level::Normal, Level::Normal)[..] else {
            panic!()
        };
        for level in [Level::Draining, Level::Offered, Level::Worse, Level::Yielding] {
            let [own, other, degraded_vip] = &routes(level, level)[..] else { panic!() };
            assert!(own.1 > standby && other.1 > standby && degraded_vip.1 > vip, "{level:?}");
        }
        for lacking in 1..=5 {
            let serving = DesiredLevels { vips: Level::Normal, lips: Level::Normal };
            let all = demoted(serving.routes(&cluster(), DirectorId(1), &BTreeSet::new()), lacking);
            assert!(all.values().all(|metric| *metric > standby), "{lacking}");
        }
    }

    #[test]
    fn offered_lip_moves_only_to_a_connected_director() {
        let (own, standby) = (0, 1);
        let metric = |lips, lip: usize| routes(Level::Worse, lips)[lip].1;
        assert!(metric(Level::Reclaimed, own) < metric(Level::Normal, standby));
        assert!(metric(Level::Normal, standby) < metric(Level::Offered, own));
        for isolated in [Level::Offered, Level::Reclaimed] {
            assert!(metric(Level::Offered, own) < metric(isolated, standby));
        }
    }

    #[test]
    fn a_withheld_vip_is_not_announced() {
        let levels = DesiredLevels { vips: Level::Normal, lips: Level::Nothing };
        let withheld = ["203.0.113.10".parse().unwrap()].into();
        assert!(levels.routes(&cluster(), DirectorId(1), &withheld).is_empty());
    }

    #[test]
    fn yielded_lip_moves_only_to_a_serving_director() {
        let levels = DesiredLevels { vips: Level::Worse, lips: Level::Normal };
        let [owner, other] = [1, 2].map(DirectorId).map(|me| {
            let mut routes = levels.routes(&cluster(), me, &BTreeSet::new());
            yield_lips(&mut routes, &cluster(), me);
            routes[&IpAddr::from([198, 51, 100, 1])]
        });
        assert!(METRIC_OTHERS < owner && owner < other);
    }
}
