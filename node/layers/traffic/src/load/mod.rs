//! Exchanges session counts with the other directors, for `least-connections` and the connection limits. No counts
//! are sent unless the configuration uses one of those.
//!
//! Each report of counts is complete and expires, so a lost message or director needs no repair.

pub mod shares;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_director::load::{LoadExchange, LoadReport};
use holdfast_node_cluster::{Node, broadcast};
use holdfast_node_os::clock::{mono_ms, mono_ns};
use holdfast_schema::cluster::DirectorId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shares::{ShareExchange, ShareReport};

use super::forward::ForwarderCell;

/// The interval between two reports. The other directors' counts are at most this much out of date.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(50);

/// The broadcast of the counts.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Message {
    /// The sender's counts of sessions that are not replicated yet.
    Load(LoadReport),
    /// The session counts for which the sender is responsible. This message is used only if some directors do not store
    /// every shard.
    Share(ShareReport),
}

/// The exchange of session counts.
pub struct Load {
    forwarder: ForwarderCell,
    exchange: Mutex<LoadExchange>,
    shares: Mutex<ShareExchange>,
}

impl Load {
    /// Creates the state without any reports.
    pub fn new(forwarder: ForwarderCell) -> Load {
        Load { forwarder, exchange: Mutex::default(), shares: Mutex::default() }
    }

    /// Whether this director has just started and still lacks other directors' counts, so that its totals are too low.
    pub fn is_copying(&self) -> bool {
        self.shares.lock().is_copying()
    }

    /// Broadcasts this director's counts. The forwarder must have started.
    pub fn run(self: Arc<Self>, node: Arc<Node>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Some(forwarder) = self.forwarder.get() else { return };
            let turn = |_| {
                let mut exchange = self.exchange.lock();
                let (load, tables) = (forwarder.sessions().load(), forwarder.tables());
                if let Some(report) = exchange.report(load, &tables, mono_ms()) {
                    broadcast::send(&node, &Message::Load(report));
                }
                let is_busy = forwarder.opens_sessions() || !exchange.is_idle();
                drop(exchange);
                let (table, cluster, mut shares) =
                    (forwarder.sessions(), node.cluster()?, self.shares.lock());
                let was_copying = shares.is_copying();
                let has_caught_up = || node.store.caught_up().is_ok();
                if let Some(report) =
                    shares.turn((table, &tables), &cluster, has_caught_up, mono_ms())
                {
                    broadcast::send(&node, &Message::Share(report));
                }
                if was_copying != shares.is_copying() {
                    node.notify();
                }
                (is_busy || !shares.is_idle(table, &tables)).then_some(REPORT_INTERVAL)
            };
            broadcast::run(&node, turn).await;
        })
    }

    /// Applies another director's counts.
    pub fn receive(&self, node: &Node, from: DirectorId, message: Message) {
        let (Some(forwarder), Some(cluster)) = (self.forwarder.get(), node.cluster()) else {
            return;
        };
        let load = forwarder.sessions().load();
        match message {
            Message::Load(report) => self.exchange.lock().apply(load, from, &report, mono_ns()),
            Message::Share(report) => {
                self.shares.lock().apply(load, &cluster, (from, report), mono_ms())
            }
        }
    }
}
