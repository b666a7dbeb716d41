//! Runs the sweep thread, which repeatedly scans the session table and proposes changes to the store.

use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_node_cluster::Shutdown;
use holdfast_node_os::clock::mono_ms;
use holdfast_schema::bucket::ShardId;
use holdfast_schema::session::SessionChange;

use super::Sessions;
use super::pass::{Pass, StepInputs};

/// The interval between two steps of the sweep. Each step scans a part of the session table.
pub const STEP: Duration = Duration::from_millis(10);

/// The thread sleeps once the table has been empty for this long. The delay lets several more passes
/// run first, to update the statistics and reclaim the freed slots.
const IDLE_AFTER_MS: u64 = 2_000;

/// The longest sleep. A new session or a change of the cluster state ends it sooner.
const IDLE_STEP: Duration = Duration::from_secs(1);

/// Runs the sweep until the daemon stops. Call this function on a dedicated thread, so that the sweep and the network
/// tasks do not delay each other.
pub fn run(sessions: &Sessions, runtime: &tokio::runtime::Handle) {
    let (node, Some(forwarder)) = (&sessions.node, sessions.forwarder.get()) else { return };
    let table = forwarder.sessions().clone();
    let mut pass = Pass::new(&table);
    table.hooks.first_session.set_unpark();
    let (mut changes, thread) = (node.store.cluster(), std::thread::current());
    runtime.spawn(async move {
        while changes.changed().await.is_ok() {
            thread.unpark();
        }
    });
    let mut worked_ms = mono_ms();
    while !node.has_begun(Shutdown::Stopping) {
        if table.sessions() == 0 && mono_ms() >= worked_ms + IDLE_AFTER_MS {
            std::thread::park_timeout(IDLE_STEP);
        } else {
            std::thread::sleep(STEP);
        }
        sessions.write_log();
        let Some(cluster) = node.cluster() else { continue };
        table.shards().set_stored(node.store.shards_stored());
        let inputs = StepInputs {
            now_ms: mono_ms(),
            interval_ms: STEP.as_millis() as u64,
            cluster: &cluster,
            tables: &forwarder.tables(),
            is_change_under_way: node.is_change_under_way(&cluster),
            is_stopping: node.has_begun(Shutdown::Leaving),
            quorum: node.store.shards_with_quorum(),
            leads: &node.store.shards_led(),
            peers: &|| node.store.peers(),
        };
        if table.sessions() > 0 || pass.has_work() {
            worked_ms = inputs.now_ms;
        }
        let actions =
            pass.step(&table, &inputs, |shard, changes| propose(sessions, shard, changes));
        actions.probes.into_iter().for_each(|probe| _ = forwarder.probe(probe));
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
