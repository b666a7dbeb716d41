//! Confines new sessions to one half of the local ports for a while after an unclean shutdown, because unreplicated
//! sessions of the previous process may still use the other half.

use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::config::ReplicateAfter;
use holdfast_schema::session::TIME_WAIT_LINGER_MS;

/// The time for which local ports stay confined after an unclean shutdown, in milliseconds. After that time, no
/// unreplicated session of the previous process can still be open or in TIME-WAIT on a port of the other half.
pub fn confinement_ms(cluster: &ClusterState) -> u64 {
    let after = cluster.listeners.values().map(|l| match l.spec.replicate_after {
        ReplicateAfter::Millis(ms) => u64::from(ms),
        ReplicateAfter::Never => u64::from(l.spec.idle_timeout_ms),
    });
    after.max().unwrap_or(0) + u64::from(TIME_WAIT_LINGER_MS)
}

/// Whether director `me` is confined to one half of the local ports. The director started `up_ms` milliseconds ago with
/// the given `incarnation`. Until the cluster has committed that start, the previous shutdown is assumed to be unclean,
/// because the cluster state does not yet show whether it was clean.
pub fn is_confined(cluster: &ClusterState, me: DirectorId, incarnation: u64, up_ms: u64) -> bool {
    let member = cluster.members.get(&me);
    let unclean = member.is_none_or(|m| m.unclean || m.incarnation < incarnation);
    unclean && up_ms < confinement_ms(cluster)
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::cluster;
    use holdfast_node_fixture::member;

    use super::*;

    #[test]
    fn ports_are_confined_unless_last_shutdown_was_clean() {
        let confined = |known: Option<(u64, bool)>, up_ms: u64| {
            let mut cluster = cluster();
            if let Some((incarnation, unclean)) = known {
                let member =
                    holdfast_schema::cluster::Member { incarnation, unclean, ..member(1, false) };
                cluster.members.insert(member.id, member);
            }
            let confined_ms = confinement_ms(&cluster);
            assert!(!is_confined(&cluster, DirectorId(1), 3, confined_ms));
            is_confined(&cluster, DirectorId(1), 3, up_ms.min(confined_ms - 1))
        };
        for up_ms in [0, u64::MAX] {
            assert!(!confined(Some((3, false)), up_ms));
            assert!(confined(Some((3, true)), up_ms));
            assert!(
                confined(Some((2, false)), up_ms),
                "the cluster state does not yet show whether incarnation 2 shut down cleanly"
            );
            assert!(confined(None, up_ms));
        }
    }
}
