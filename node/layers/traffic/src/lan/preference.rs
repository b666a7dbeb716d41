//! Adjusts this director's *offers*: the addresses that it is willing to hold, each with a metric. The adjustment keeps
//! each address group together, and returns the group to its preferred holder. This module does no I/O.
//!
//! For each group, all directors rank the members in the same order. Each director adds its own rank to the metrics of
//! its offers. Preferences affect only the offers and not the algorithm that assigns holders, so directors of a release
//! without preferences reach the same result.
//!
//! If two listeners on one VIP name different address groups, those groups are merged. A `preferred-holder` applies to
//! the whole address group, and so does the longest `return-after`.

use holdfast_node_os::netlink::routes::DesiredRoutes;
use holdfast_schema::cluster::{ClusterState, DirectorId, MAX_LAN_DIRECTORS};
use holdfast_schema::config::AddressGroup;

use super::view::View;

/// Adjusts the route metrics in `offers`, so that the VIPs of an address group prefer the same holder. `serving_ms` is
/// the time for which this director has been in service.
pub fn apply(
    offers: &mut DesiredRoutes,
    groups: &[AddressGroup],
    (cluster, me): (&ClusterState, DirectorId),
    view: &View,
    serving_ms: u64,
) {
    let members = cluster.members.len();
    let position = |id| cluster.members.keys().position(|member| *member == id);
    let Some(own) = position(me) else { return };
    let mut turn = 0;
    for group in groups {
        let preferred = group.preferred.first().and_then(|name| cluster.member_named(name));
        let first = match preferred.and_then(|member| position(member.id)) {
            Some(first) => first,
            // Skip a group with one VIP and no preferred holder, because the normal assignment already spreads single
            // VIPs over the directors.
            None if group.vips.len() == 1 => continue,
            None => {
                turn += 1;
                (turn - 1) % members
            }
        };
        let holds = group
            .vips
            .iter()
            .any(|vip| view.addresses.get(vip).is_some_and(|v| v.holder == Some(me)));
        let waits = preferred.is_some()
            && own == first
            && !holds
            && serving_ms < group.return_after_ms.into();
        let rank = if waits { MAX_LAN_DIRECTORS } else { (own + members - first) % members };
        for vip in &group.vips {
            offers.entry(*vip).and_modify(|metric| *metric += rank as u32);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use holdfast_admin::AddressKind;
    use holdfast_node_os::netlink::routes::METRIC_BEST;

    use super::*;
    use crate::lan::view::AddressView;

    fn vip(n: u8) -> IpAddr {
        [10, 0, 0, n].into()
    }

    fn group(vips: &[u8], preferred: Option<&str>) -> AddressGroup {
        let (vips, preferred) =
            (vips.iter().copied().map(vip).collect(), preferred.map(str::to_owned));
        AddressGroup { vips, preferred: preferred.into_iter().collect(), return_after_ms: 30_000 }
    }

    /// Returns the metrics that directors 1 to 3 offer for VIPs 1 to 5, given that director `holder` holds VIP 1.
    fn offers(groups: &[AddressGroup], holder: u32, serving_ms: u64) -> [Vec<u32>; 3] {
        let mut cluster = holdfast_node_fixture::cluster();
        let member = |n| (DirectorId(n), holdfast_node_fixture::member(n, false));
        cluster.members = [1, 2, 3].map(member).into();
        let holder = Some(DirectorId(holder));
        let held = AddressView {
            reclaims: 0,
            kind: AddressKind::Vip,
            holder,
            foreign: None,
            probing: false,
            moving: false,
        };
        let view = View { addresses: [(vip(1), held)].into(), ..View::default() };
        [1, 2, 3].map(|me| {
            let mut offers = (1..=5).map(|n| (vip(n), METRIC_BEST)).collect();
            apply(&mut offers, groups, (&cluster, DirectorId(me)), &view, serving_ms);
            offers.into_values().map(|metric| metric - METRIC_BEST).collect()
        })
    }

    #[test]
    fn groups_are_spread_and_each_has_one_order_of_successors() {
        let groups = [group(&[1, 2], None), group(&[3], Some("removed")), group(&[4, 5], None)];
        assert_eq!(offers(&groups, 1, 0), [[0, 0, 0, 2, 2], [1, 1, 0, 0, 0], [2, 2, 0, 1, 1]]);
    }

    #[test]
    fn preferred_director_waits_unless_it_holds_the_group() {
        let groups = [group(&[1, 2], Some("d2"))];
        let best = |holder, serving_ms| {
            let offers = offers(&groups, holder, serving_ms);
            (0..3).min_by_key(|director| offers[*director][1]).unwrap() + 1
        };
        assert_eq!([best(3, 29_999), best(3, 30_000), best(2, 0)], [3, 2, 2]);
    }
}
