//! Returns the LIPs of removed directors to the pool of unassigned LIPs once no session uses them. Until a LIP is
//! returned, it is *quarantined* and cannot be assigned to another director.
//!
//! Only the leader of the control group returns LIPs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use holdfast_node_cluster::Node;
use holdfast_node_os::clock::mono_ms;
use holdfast_schema::cluster::ControlCommand;

use crate::sessions::messages::ResourceSet;
use crate::sessions::{Sessions, gather};

/// Interval between the leader's checks.
const TICK: Duration = Duration::from_secs(5);

/// The time for which a LIP must have had no sessions before it is returned, in milliseconds. This time is longer than
/// the time for which the port of a closed session stays reserved.
const MIN_IDLE_MS: u64 = 90_000;

/// For each LIP without sessions, the time at which it was first seen to have none.
#[derive(Default)]
struct IdleLips(BTreeMap<IpAddr, u64>);

impl IdleLips {
    /// Records a LIP's session count. Returns whether the LIP may be returned to the pool.
    fn record(&mut self, lip: IpAddr, sessions: u64, now_ms: u64) -> bool {
        if sessions > 0 {
            self.0.remove(&lip);
            return false;
        }
        now_ms >= *self.0.entry(lip).or_insert(now_ms) + MIN_IDLE_MS
    }
}

/// Returns idle quarantined LIPs to the pool while this director leads the control group.
pub async fn run(node: Arc<Node>, sessions: Arc<Sessions>) {
    let (mut idle, mut changes) = (IdleLips::default(), node.changes());
    loop {
        if node.cluster().is_some_and(|cluster| cluster.lips.values().any(|a| a.quarantined)) {
            tokio::time::sleep(TICK).await
        } else {
            changes.wait(None).await
        }
        let Some(cluster) = node.cluster() else { continue };
        let quarantined: Vec<IpAddr> =
            cluster.lips.iter().filter(|(_, a)| a.quarantined).map(|(ip, _)| *ip).collect();
        idle.0.retain(|lip, _| quarantined.contains(lip));
        if node.control_term().is_none() {
            idle.0.clear();
            continue;
        }
        for lip in quarantined {
            let uses = ResourceSet { lips: [lip].into(), ..ResourceSet::default() };
            let count = gather::live(&sessions, uses).await;
            // A director that does not respond may have unreplicated sessions on this LIP, so the LIP counts as in use.
            let sessions = if count.missing.is_empty() { count.total } else { u64::MAX };
            if idle.record(lip, sessions, mono_ms()) {
                tracing::info!(%lip, "no session uses this LIP any more; returning it to the pool");
                let command = ControlCommand::ReleaseLip { lip };
                if let Err(error) = node.store.control(command, TICK).await {
                    tracing::warn!(%lip, %error, "cannot return the LIP to the pool; retrying");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lip_returns_to_pool_after_idle_period() {
        let lip = "198.51.100.1".parse().unwrap();
        let mut idle = IdleLips::default();
        assert!(!idle.record(lip, 0, 1_000));
        assert!(!idle.record(lip, 1, 80_000), "a session uses the LIP again");
        assert!(!idle.record(lip, 0, 100_000));
        assert!(!idle.record(lip, 0, 189_000));
        assert!(idle.record(lip, 0, 190_000));
    }
}
