//! Records the time left until each backend's drain deadline, so that a restarted director continues the countdown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_director::tables::ForwardingTables;
use holdfast_node_cluster::Node;
use holdfast_node_cluster::confirmation::timer::record_interval_ms;
use holdfast_node_os::clock::{TICK, mono_ms};
use holdfast_node_traffic::forward::ForwarderCell;
use holdfast_schema::cluster::{ControlCommand, Drain, ExtensionCommand};

/// Normally the leader stores the drains' remaining times. A follower does so only when the update is this much
/// overdue, which can happen after the leader has restarted.
const FOLLOWER_DELAY_MS: u64 = 2_000;

fn running(tables: &ForwardingTables) -> impl Iterator<Item = (Drain, u64)> {
    tables.drain_deadlines().filter(|(drain, _)| drain.remaining_ms > 0)
}

/// Returns when the drains' remaining times must next be recorded. A drain's last update is due at its deadline.
fn due_ms(tables: &ForwardingTables) -> Option<u64> {
    let due = |(drain, at_ms): (Drain, u64)| {
        let next_ms = drain.remaining_ms.saturating_sub(record_interval_ms(drain.duration_ms));
        at_ms.saturating_sub(next_ms.into())
    };
    running(tables).map(due).min()
}

/// The command that records all running drains, if there are any.
fn command(tables: &ForwardingTables, now_ms: u64) -> Option<ControlCommand> {
    let left = |at_ms: u64| u32::try_from(at_ms.saturating_sub(now_ms)).unwrap_or(u32::MAX);
    let times: BTreeMap<_, _> =
        running(tables).map(|(drain, at_ms)| (drain.serial, left(at_ms))).collect();
    (!times.is_empty()).then_some(ControlCommand::Extension(ExtensionCommand::CountDown(times)))
}

/// Immediately records each backend drain's remaining time in the cluster state.
pub async fn record(node: &Node, forwarder: &ForwarderCell) {
    let command = forwarder.get().and_then(|forwarder| command(&forwarder.tables(), mono_ms()));
    if let Some(command) = command
        && let Err(error) = node.store.control(command, TICK).await
    {
        tracing::debug!(%error, "cannot record the time left for drains");
    }
}

/// Records each backend drain's remaining time whenever an update is due, but at most once a second.
pub async fn run(node: Arc<Node>, forwarder: ForwarderCell) {
    let mut changes = node.changes();
    loop {
        let due_ms = forwarder.get().and_then(|forwarder| due_ms(&forwarder.tables()));
        let delay_ms = || if node.control_term().is_some() { 0 } else { FOLLOWER_DELAY_MS };
        match due_ms.map(|due_ms| (due_ms + delay_ms()).saturating_sub(mono_ms())) {
            Some(0) => _ = tokio::join!(record(&node, &forwarder), tokio::time::sleep(TICK)),
            pause_ms => changes.wait(pause_ms.map(Duration::from_millis)).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_director::tables::{NextHops, TableInputs};
    use holdfast_schema::cluster::DirectorId;

    use super::*;

    /// Builds tables in which a backend has a drain deadline of 100 s. `stored` is the drain's serial number and
    /// remaining time.
    fn tables(
        stored: Option<(u64, u32)>,
        now_ms: u64,
        previous: Option<&ForwardingTables>,
    ) -> ForwardingTables {
        let (mut cluster, duration_ms) = (holdfast_node_fixture::placed(), 100_000);
        let backend =
            cluster.groups.values_mut().find_map(|g| g.backends.values_mut().next()).unwrap();
        (backend.spec.draining, backend.spec.drain_deadline_ms) = (true, Some(duration_ms));
        let drain =
            |(serial, remaining_ms)| (backend.id, Drain { serial, duration_ms, remaining_ms });
        cluster.extensions.drains.backends.extend(stored.map(drain));
        let inputs = TableInputs {
            own_id: DirectorId(1),
            health: &|_| true,
            transitions: &Default::default(),
            leases: &Default::default(),
            next_hops: Arc::new(NextHops::new(Vec::new())),
            max_bindings: 1,
        };
        ForwardingTables::build_from(&cluster, inputs, previous).with_dead_since(
            now_ms,
            |_| true,
            previous,
        )
    }

    #[test]
    fn deadline_follows_the_stored_countdown() {
        let mut current = tables(None, 0, None);
        for (event, stored, now_ms, deadline_ms, due) in [
            ("format switch", (1, 100_000), 30_000, 100_000, Some(5_000)),
            ("late record", (1, 70_000), 30_500, 100_000, Some(35_000)),
            ("restart", (1, 70_000), 10, 70_010, Some(5_010)),
            ("record of a peer", (1, 3_000), 20, 3_020, Some(3_020)),
            ("restart", (1, 0), 5, 5, None),
            ("missed undrain", (2, 100_000), 9, 100_009, Some(5_009)),
        ] {
            current = tables(Some(stored), now_ms, (event != "restart").then_some(&current));
            let at_ms = current.drain_deadlines().next().unwrap().1;
            assert_eq!((at_ms, due_ms(&current)), (deadline_ms, due), "{event}");
        }
        let expected = ExtensionCommand::CountDown([(2, 9)].into());
        assert_eq!(command(&current, 100_000), Some(ControlCommand::Extension(expected)));
    }
}
