//! Classifies silent peers from this director's own observations, because only a leader can declare a member down.
//! This module does no I/O.
//!
//! A silent peer may be running behind a partition, so whatever follows from these classes must be safe in that case.

use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_state_store::PeerStatus;

/// A peer is *missing* after this silence, after which a leader would declare it down.
const MISSING_MS: u64 = 1_000;

/// The time that a starting director allows for a peer's first heartbeat.
const FIRST_CONTACT_MS: u64 = 3_000;

/// A peer is *absent* after this silence, which outlasts a restart of its daemon and the convergence of routes. Nothing
/// waits for an absent peer.
pub const ABSENT_MS: u64 = 30_000;

/// The missing peers of a director that has run for `up_ms`.
pub fn missing(peers: &[PeerStatus], up_ms: u64) -> impl Iterator<Item = DirectorId> {
    let is_missing = move |peer: &&PeerStatus| {
        peer.heartbeat_age_ms.map_or(up_ms >= FIRST_CONTACT_MS, |ms| ms >= MISSING_MS)
    };
    peers.iter().filter(is_missing).map(|peer| peer.id)
}

/// Whether a planned change may still move traffic. Only a leader can end a change, so the precautions for it would
/// otherwise last as long as the majority is absent.
pub fn is_change_under_way(
    cluster: &ClusterState,
    has_majority: impl FnOnce() -> bool,
    peers: impl FnOnce() -> Vec<PeerStatus>,
) -> bool {
    let is_present = |peer: &PeerStatus| peer.heartbeat_age_ms.is_some_and(|ms| ms < ABSENT_MS);
    cluster.change_planned() && (has_majority() || peers().iter().all(is_present))
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::{PlannedChange, PlannedKind};

    use super::*;

    fn peers(heartbeat_age_ms: Option<u64>) -> Vec<PeerStatus> {
        let (id, name) = (DirectorId(2), String::new());
        vec![PeerStatus { id, name, up: false, heartbeat_age_ms, is_silent: true, rtt_us: None }]
    }

    #[test]
    fn starting_director_waits_for_first_heartbeat() {
        let cases = [(Some(999), 9_000), (Some(1_000), 9_000), (None, 2_999), (None, 3_000)];
        assert_eq!(cases.map(|(age, up_ms)| missing(&peers(age), up_ms).count()), [0, 1, 0, 1]);
    }

    #[test]
    fn planned_change_lapses_with_an_absent_majority() {
        let mut cluster = holdfast_node_fixture::cluster();
        cluster.planned.push(PlannedChange {
            id: 1,
            director: DirectorId(2),
            kind: PlannedKind::Join,
        });
        let lasts = |majority, ms| is_change_under_way(&cluster, || majority, || peers(Some(ms)));
        assert!(lasts(true, ABSENT_MS) && lasts(false, ABSENT_MS - 1) && !lasts(false, ABSENT_MS));
    }
}
