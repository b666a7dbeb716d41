//! Grants local ports to the forwarder, so that a restarted director never allocates the port of an older session.

mod confinement;
mod file;
pub mod ledger;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use holdfast_director::session::SessionTable;
use holdfast_director::tables::{ALL_BLOCKS, PortCursors};
use tokio::sync::Notify;

use self::ledger::{Blocks, Inputs, Ledger, Record};
use super::forward::ForwarderCell;
use crate::cluster::Node;
use crate::os::clock::mono_ms;

/// The record in the data directory, and its substitute in the runtime directory for a disk that cannot be written.
fn paths(node: &Node) -> [PathBuf; 2] {
    [node.spec.data_dir.join("local-ports"), node.spec.admin_socket.with_extension("local-ports")]
}

/// Reads the blocks that earlier starts may have used, and records this start with them.
pub fn recorded(node: &Node) -> Record {
    let (paths, incarnation) = (paths(node), node.store.incarnation());
    let stored = file::read(&paths[0], incarnation).unwrap_or([ALL_BLOCKS; 2]);
    let substitute = file::read(&paths[1], incarnation).unwrap_or_default();
    let blocks = [0, 1].map(|index| stored[index] | substitute[index]);
    Record { blocks, is_durable: file::write(&paths[0], incarnation, blocks).is_ok() }
}

fn record(node: &Node, blocks: Blocks) -> bool {
    let ([stored, substitute], incarnation) = (paths(node), node.store.incarnation());
    let Err(error) = file::write(&stored, incarnation, blocks) else { return true };
    tracing::warn!(%error, "cannot record the local ports in use in the data directory");
    // Without its store, a director shares no sessions, so none can outlive its machine.
    node.store.offline_cause().is_some() && file::write(&substitute, incarnation, blocks).is_ok()
}

/// Updates the grants, and returns the time until the next update. This function can block on the disk.
pub fn step(
    node: &Node,
    ledger: &mut Ledger,
    table: &SessionTable,
    ports: &PortCursors,
) -> Option<Duration> {
    let (caught_up, cluster) = (node.store.caught_up().is_ok(), node.cluster()?);
    let inputs = Inputs { now_ms: mono_ms(), cluster: &cluster, caught_up, table, ports };
    Some(Duration::from_millis(ledger.step(&inputs, |blocks| record(node, blocks))))
}

/// Keeps the grants up to date. The forwarder must have started.
pub async fn run(node: Arc<Node>, forwarder: ForwarderCell, mut ledger: Ledger) {
    let Some(forwarder) = forwarder.get() else { return };
    let (mut changes, shortage) = (node.changes(), Arc::new(Notify::new()));
    let notifier = shortage.clone();
    forwarder.tables().ports().on_shortage.set(move || notifier.notify_one());
    loop {
        let (node, table, tables) =
            (node.clone(), forwarder.sessions().clone(), forwarder.tables());
        let work = move || (step(&node, &mut ledger, &table, tables.ports()), ledger);
        let Ok((Some(due), returned)) = tokio::task::spawn_blocking(work).await else { return };
        ledger = returned;
        tokio::select! {
            () = changes.wait(None), if !ledger.has_caught_up() => {}
            () = shortage.notified() => {}
            () = tokio::time::sleep(due) => {}
        }
    }
}
