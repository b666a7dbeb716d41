//! Broadcasts this director's *summary*, a short status message, to the other directors. The summary is sent twice a
//! second, and also whenever its content changes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::format::Format;

use crate::health::service::broadcast;
use crate::node::Node;
use crate::peers::{Message, Summary};

/// Interval at which an unchanged summary is repeated.
const REPEAT_INTERVAL: Duration = Duration::from_millis(500);

/// Interval between checks for a change.
const TICK: Duration = Duration::from_millis(100);

/// Builds this director's summary.
pub fn build(node: &Node) -> Summary {
    let announced = node.announced.lock().clone();
    let cluster = node.cluster();
    let tables = node.forwarder.get().map(|f| f.tables());
    Summary {
        incarnation: node.store.incarnation(),
        ready: announced.ready,
        not_ready: announced.not_ready.clone(),
        announcement: announced.announcement.clone(),
        announces: node.spec.announce.is_some(),
        lan: node.lan.is_some(),
        owned: node.forwarder.get().map_or(0, |f| f.sessions().stats().pass.owned_open),
        healthy_vips: cluster
            .map_or_else(BTreeSet::new, |c| (*node.health.healthy_vips(&c)).clone()),
        revision: tables.as_ref().map_or(0, |t| t.revision),
        health_version: tables.as_ref().map_or(0, |t| t.health_version),
        discovery_version: node.discovery_version.load(Ordering::Acquire),
        table_hash: tables.as_ref().map_or(0, |t| t.hash),
        caught_up: node.store.caught_up().is_ok(),
        reads: Format::NEWEST,
        key_level: Some(KEY_LEVEL),
        holds_format: node.format_hold.is_held(),
        certificate_ends_s: node.store.certificate_expiry_s(),
        lacks_storage_key: !crate::site_certificates::keys::missing(node).is_empty(),
    }
}

/// Broadcasts the summary periodically and whenever it changes.
pub async fn run(node: Arc<Node>) {
    let mut last = Summary::default();
    let mut ticks = 0u32;
    loop {
        crate::clock::next_tick(TICK).await;
        let current = build(&node);
        ticks += 1;
        if current != last || ticks * TICK >= REPEAT_INTERVAL {
            broadcast(&node, &Message::Summary(Box::new(current.clone())));
            last = current;
            ticks = 0;
        }
    }
}
