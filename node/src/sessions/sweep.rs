//! Runs the sweep thread, which repeatedly scans the session table and proposes changes to the store.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_schema::bucket::ShardId;
use holdfast_schema::session::SessionChange;

use super::pass::{Pass, StepInputs};
use crate::clock::mono_ms;
use crate::node::Node;

/// The interval between two steps of the sweep. Each step scans a part of the session table.
pub const STEP: Duration = Duration::from_millis(10);

/// The interval between two steps while the table is empty and no flush is in progress.
const IDLE_STEP: Duration = Duration::from_millis(40);

/// Runs the sweep until the daemon stops. Call this function on a dedicated thread, so that the sweep and the network
/// tasks do not delay each other.
pub fn run(node: &Arc<Node>) {
    let Some(forwarder) = node.forwarder.get() else { return };
    let table = forwarder.sessions().clone();
    let mut pass = Pass::new(&table);
    let mut pause = STEP;
    while !node.stopping.load(Ordering::Relaxed) {
        std::thread::sleep(pause);
        let Some(cluster) = node.cluster() else { continue };
        let inputs = StepInputs {
            now_ms: mono_ms(),
            interval_ms: STEP.as_millis() as u64,
            cluster: &cluster,
            tables: &forwarder.tables(),
            flush: cluster.change_planned() || node.leaving.load(Ordering::Relaxed),
            quorum: node.store.shards_with_quorum(),
            leads: &node.store.shards_led(),
            flushes: &node.flushes,
        };
        let actions = pass.step(&table, &inputs, |shard, changes| propose(node, shard, changes));
        pause = if table.sessions() == 0 && !inputs.flush { IDLE_STEP } else { STEP };
        actions.probes.into_iter().for_each(|probe| forwarder.probe(probe));
        if actions.resync {
            node.store.attach_sink(table.clone());
        }
    }
}

fn propose(node: &Node, shard: ShardId, changes: &[SessionChange]) -> bool {
    let accepted = node.store.propose(shard, changes.to_vec()).is_ok();
    if !accepted {
        node.counters.proposals_refused.fetch_add(changes.len() as u64, Ordering::Relaxed);
    }
    accepted
}
