//! Chooses the addresses that test the *standby routes*, with which a director announces other directors' LIPs.
//!
//! Routers use a standby route only after the LIP's owner has left, so a filter that rejects the route would go
//! unnoticed until then. All directors therefore announce a standby route for an unused address of the LIP pool, and
//! probe that address.

use std::net::IpAddr;

use holdfast_config::NodeSpec;
use holdfast_schema::cluster::ClusterState;

/// Returns the first unused IPv4 address and the first unused IPv6 address in the LIP pool. Empty unless the cluster
/// has several directors and uses BGP.
pub fn addresses(cluster: &ClusterState, node: &NodeSpec) -> Vec<IpAddr> {
    let applies = node.announce.is_some() && !node.is_lan() && cluster.members.len() > 1;
    let first_unused = |is_ipv6| {
        let pool =
            cluster.spec.lip_pool.iter().filter(|p| applies && p.address().is_ipv6() == is_ipv6);
        pool.flat_map(|prefix| prefix.addresses(u64::MAX)).find(|ip| !cluster.lips.contains_key(ip))
    };
    [false, true].into_iter().filter_map(first_unused).collect()
}
