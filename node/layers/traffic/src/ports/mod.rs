//! Grants local ports to the forwarder, so that a restarted director never allocates the port of an older session.
//!
//! After a start, the session table is incomplete, while other directors still forward the older sessions. Each *block*
//! of 1,024 ports is therefore recorded in the file `local-ports` before workers may use it (`ledger`). A director
//! normally leaves twelve blocks in *reserve*, and allocates from them while its table is incomplete.
//!
//! If the file is missing, damaged or older than the previous start, every block counts as used. With a read-only disk,
//! the record of newly used blocks does not survive a reboot, so a collision is unlikely but possible.
//!
//! A backend can still have a connection whose session was lost in a crash. Two rules keep new sessions away from that
//! connection's port:
//!
//! - Successive starts prefer alternate halves of each block, and a director uses only that half for a while after a
//!   crash (`confinement`). At over 200 new sessions a second to one backend, the previous process may have used both
//!   halves. A new SYN may then meet a lost connection, and resets it.
//! - After a start, new UDP flows take their ports from the reserve for the longest UDP `idle-timeout`, unless the
//!   reserve runs out.

mod confinement;
mod file;
pub mod ledger;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_director::session::SessionTable;
use holdfast_director::tables::{ALL_BLOCKS, PortCursors, protocol_index};
use holdfast_node_cluster::Node;
use holdfast_node_os::clock::mono_ms;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;
use tokio::sync::Notify;

use self::ledger::{Blocks, Inputs, Ledger, Record};
use super::forward::ForwarderCell;

/// The two paths of the file that records the local ports in use. The first is in the data directory. The second is in
/// the runtime directory, and is used if the disk cannot be written.
fn paths(node: &Node) -> [PathBuf; 2] {
    [node.spec.data_dir.join("local-ports"), node.spec.admin_socket.with_extension("local-ports")]
}

/// Reads the record of the blocks of local ports that earlier runs may have used. Saves the record again with the
/// current boot count.
pub fn recorded(node: &Node) -> Record {
    let (paths, incarnation) = (paths(node), node.store.incarnation());
    let stored = file::read(&paths[0], incarnation).unwrap_or([ALL_BLOCKS; 2]);
    let substitute = file::read(&paths[1], incarnation).unwrap_or_default();
    let blocks = [0, 1].map(|index| stored[index] | substitute[index]);
    Record { blocks, is_durable: file::write(&paths[0], incarnation, blocks).is_ok() }
}

/// Creates the ledger that tracks which blocks of local ports this process may use. A block is in `known` if the
/// session table already has all sessions that use its ports.
pub fn start(node: &Node, cluster: &ClusterState, me: DirectorId, mut known: Blocks) -> Ledger {
    let (record, tcp) = (recorded(node), protocol_index(Protocol::Tcp));
    // If the store of a cluster's only director is offline, the director will never learn which ports are in use. If no
    // block of TCP ports is known to be free, use all blocks anyway. This is safe, because no other director can be
    // forwarding the older connections.
    let is_stranded = cluster.members.len() == 1 && node.store.offline_cause().is_some();
    if is_stranded && record.blocks[tcp] & !known[tcp] == ALL_BLOCKS {
        known[tcp] = ALL_BLOCKS;
    }
    Ledger::new((me, node.store.incarnation()), record, known, mono_ms())
}

/// Whether a full-NAT listener has no local port for new sessions.
pub fn is_lacking(cluster: &ClusterState, ports: &PortCursors) -> bool {
    let specs = || cluster.listeners.values().map(|listener| &listener.spec);
    [Protocol::Tcp, Protocol::Udp].into_iter().any(|protocol| {
        ports.grant(protocol).usable == 0
            && specs().any(|s| s.mode == ForwardingMode::FullNat && s.transport() == protocol)
    })
}

fn record(node: &Node, blocks: Blocks) -> bool {
    let ([stored, substitute], incarnation) = (paths(node), node.store.incarnation());
    let Err(error) = file::write(&stored, incarnation, blocks) else { return true };
    tracing::warn!(%error, "cannot record the local ports in use in the data directory");
    // If the store is offline, fall back to the runtime directory. A reboot erases that directory, but it also ends the
    // sessions, because an offline store cannot replicate them.
    node.store.offline_cause().is_some() && file::write(&substitute, incarnation, blocks).is_ok()
}

/// Updates the set of local port blocks that the forwarder may use, and returns the time until the next update. This
/// function may wait for disk I/O.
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

/// Keeps the forwarder's usable port blocks up to date. Call this only after the forwarder has started.
pub fn run(
    node: Arc<Node>,
    forwarder: ForwarderCell,
    mut ledger: Ledger,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let Some(forwarder) = forwarder.get() else { return };
        let (mut changes, shortage) = (node.changes(), Arc::new(Notify::new()));
        let notifier = shortage.clone();
        forwarder.tables().ports().on_shortage.set(move || notifier.notify_one());
        loop {
            let was_behind = !ledger.has_caught_up();
            let (shared, table, tables) =
                (node.clone(), forwarder.sessions().clone(), forwarder.tables());
            let work = move || (step(&shared, &mut ledger, &table, tables.ports()), ledger);
            let Ok((Some(due), returned)) = tokio::task::spawn_blocking(work).await else { return };
            ledger = returned;
            if was_behind && ledger.has_caught_up() {
                node.notify();
            }
            tokio::select! {
                () = changes.wait(None), if !ledger.has_caught_up() => {}
                () = shortage.notified() => {}
                () = tokio::time::sleep(due) => {}
            }
        }
    })
}
