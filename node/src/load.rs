//! Exchanges session counts with the other directors, for `least-connections` and the connection limits. Nothing is
//! sent unless the configuration uses one of those.

use std::sync::Arc;
use std::time::Duration;

use holdfast_director::load::LoadReport;
use holdfast_schema::cluster::DirectorId;

use crate::clock::{mono_ms, mono_ns};
use crate::health::service::broadcast;
use crate::node::Node;
use crate::peers::Message;

/// The interval between two reports. The other directors' counts are at most this much out of date.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(50);

/// Broadcasts this director's counts. The forwarder must have started.
pub async fn run(node: Arc<Node>) {
    let Some(forwarder) = node.forwarder.get() else { return };
    loop {
        crate::clock::next_tick(REPORT_INTERVAL).await;
        let report =
            node.load.lock().report(forwarder.sessions().load(), &forwarder.tables(), mono_ms());
        if let Some(report) = report {
            broadcast(&node, &Message::Load(report));
        }
    }
}

/// Applies another director's counts.
pub fn receive(node: &Node, from: DirectorId, report: &LoadReport) {
    if let Some(forwarder) = node.forwarder.get() {
        node.load.lock().apply(forwarder.sessions().load(), from, report, mono_ns());
    }
}
