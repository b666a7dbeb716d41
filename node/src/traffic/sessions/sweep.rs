//! Runs the sweep thread, which repeatedly scans the session table and proposes changes to the store.

use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_schema::bucket::ShardId;
use holdfast_schema::session::SessionChange;

use super::Sessions;
use super::pass::{Pass, StepInputs};
use crate::cluster::Shutdown;
use crate::os::clock::mono_ms;

/// The interval between two steps of the sweep. Each step scans a part of the session table.
pub const STEP: Duration = Duration::from_millis(10);

/// The interval between two steps while the table is empty and no flush is in progress.
const IDLE_STEP: Duration = Duration::from_millis(40);

/// Runs the sweep until the daemon stops. Call this function on a dedicated thread, so that the sweep and the network
/// tasks do not delay each other.
pub fn run(sessions: &Sessions) {
    let (node, Some(forwarder)) = (&sessions.node, sessions.forwarder.get()) else { return };
    let table = forwarder.sessions().clone();
    let mut pass = Pass::new(&table);
    let mut pause = STEP;
    while !node.has_begun(Shutdown::Stopping) {
        std::thread::sleep(pause);
        let Some(cluster) = node.cluster() else { continue };
        let inputs = StepInputs {
            now_ms: mono_ms(),
            interval_ms: STEP.as_millis() as u64,
            cluster: &cluster,
            tables: &forwarder.tables(),
            flush: cluster.change_planned() || node.has_begun(Shutdown::Leaving),
            quorum: node.store.shards_with_quorum(),
            leads: &node.store.shards_led(),
            flushes: &sessions.flushes,
        };
        let actions =
            pass.step(&table, &inputs, |shard, changes| propose(sessions, shard, changes));
        pause = if table.sessions() == 0 && !inputs.flush { IDLE_STEP } else { STEP };
        actions.probes.into_iter().for_each(|probe| forwarder.probe(probe));
        if actions.resync {
            node.store.attach_sink(table.clone());
        }
    }
}

fn propose(sessions: &Sessions, shard: ShardId, changes: &[SessionChange]) -> bool {
    let accepted = sessions.node.store.propose(shard, changes.to_vec()).is_ok();
    if !accepted {
        sessions.counters.proposals_refused.fetch_add(changes.len() as u64, Ordering::Relaxed);
    }
    accepted
}
