//! Computes which routes a director should announce, and with which metrics.
//!
//! A director announces every VIP and every local IP (LIP). A LIP is a source address for packets to backends. Each LIP
//! is owned by one director.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use holdfast_schema::cluster::{ClusterState, DirectorId};

use crate::netlink::routes::DesiredRoutes;

/// Metric of the VIPs and of this director's own LIPs in normal service.
pub const METRIC_BEST: u32 = 100;
/// Metric of other directors' LIPs. It is higher than the owner's metric, so routers prefer the owner while it is up.
pub const METRIC_OTHERS: u32 = 200;
/// Metric of the VIPs on a director that has lost contact with the cluster. Routers use the route only if no director
/// announces a better route.
pub const METRIC_WORSE: u32 = 300;
/// Metric of the routes of a draining director.
pub const METRIC_DRAINING: u32 = 900;

/// The preference with which VIPs or LIPs are announced.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Level {
    /// The routes are not announced.
    #[default]
    Nothing,
    /// The routes are announced as a last resort, with the BGP community GRACEFUL_SHUTDOWN.
    Draining,
    /// The routes are announced, but routers use them only if no director announces a better route.
    Worse,
    /// The routes are announced with normal preference.
    Normal,
}

impl Level {
    /// The level's name in the output of `holdfast status`.
    pub fn name(self) -> &'static str {
        match self {
            Level::Nothing => "withdrawn",
            Level::Draining | Level::Worse => "worse",
            Level::Normal => "announced",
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
                Level::Draining => METRIC_DRAINING,
                Level::Normal if own => METRIC_BEST,
                Level::Normal | Level::Worse => METRIC_OTHERS,
            };
            desired.insert(*lip, metric);
        }
        for vip in cluster.vips() {
            let metric = match self.vips {
                Level::Nothing => continue,
                Level::Draining => METRIC_DRAINING,
                Level::Worse => METRIC_WORSE,
                Level::Normal => METRIC_BEST,
            };
            if !withheld.contains(&vip) {
                desired.insert(vip, metric);
            }
        }
        desired
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use holdfast_schema::bucket::BucketKey;
    use holdfast_schema::cluster::{LipAssignment, Listener, ListenerId};
    use holdfast_schema::config::ListenerSpec;
    use holdfast_schema::flow::Protocol;

    /// Builds a cluster with one VIP and two LIPs. Directors 1 and 2 own one LIP each.
    pub(crate) fn cluster() -> ClusterState {
        let lip = |owner| LipAssignment { owner: Some(DirectorId(owner)), quarantined: false };
        let listener =
            ListenerSpec::new("web", "203.0.113.10".parse().unwrap(), 80, Protocol::Tcp, "web");
        ClusterState {
            lips: [
                ("198.51.100.1".parse().unwrap(), lip(1)),
                ("198.51.100.2".parse().unwrap(), lip(2)),
            ]
            .into(),
            listeners: [("web".to_owned(), Listener { id: ListenerId(1), spec: listener })].into(),
            ..ClusterState::empty("0".repeat(32), BucketKey([0; 16]), 1)
        }
    }

    fn routes(vips: Level, lips: Level) -> Vec<(String, u32)> {
        let desired =
            DesiredLevels { vips, lips }.routes(&cluster(), DirectorId(1), &BTreeSet::new());
        desired.into_iter().map(|(a, m)| (a.to_string(), m)).collect()
    }

    fn list(rows: &[(&str, u32)]) -> Vec<(String, u32)> {
        rows.iter().map(|(a, m)| ((*a).to_owned(), *m)).collect()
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
            list(&[("198.51.100.1", 200), ("198.51.100.2", 200), ("203.0.113.10", 300)])
        );
    }

    #[test]
    fn a_withheld_vip_is_not_announced() {
        let levels = DesiredLevels { vips: Level::Normal, lips: Level::Nothing };
        let withheld = ["203.0.113.10".parse().unwrap()].into();
        assert!(levels.routes(&cluster(), DirectorId(1), &withheld).is_empty());
    }
}
