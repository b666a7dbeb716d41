//! Exchanges session counts with the other directors, for `least-connections` and the connection limits. Nothing is
//! sent unless the configuration uses one of those.

use std::sync::Arc;
use std::time::Duration;

use holdfast_director::load::{LoadExchange, LoadReport};
use holdfast_schema::cluster::DirectorId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::forward::ForwarderCell;
use crate::cluster::{Node, broadcast};
use crate::os::clock::{mono_ms, mono_ns};

/// The interval between two reports. The other directors' counts are at most this much out of date.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(50);

/// The broadcast of the counts.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Message {
    /// The sender's counts of sessions that are not replicated yet.
    Load(LoadReport),
}

/// The exchange of session counts.
pub struct Load {
    forwarder: ForwarderCell,
    exchange: Mutex<LoadExchange>,
}

impl Load {
    /// Creates the state without any reports.
    pub fn new(forwarder: ForwarderCell) -> Load {
        Load { forwarder, exchange: Mutex::default() }
    }

    /// Broadcasts this director's counts. The forwarder must have started.
    pub async fn run(self: Arc<Self>, node: Arc<Node>) {
        let Some(forwarder) = self.forwarder.get() else { return };
        let turn = |_| {
            let mut exchange = self.exchange.lock();
            let (load, tables) = (forwarder.sessions().load(), forwarder.tables());
            if let Some(report) = exchange.report(load, &tables, mono_ms()) {
                broadcast::send(&node, &Message::Load(report));
            }
            (forwarder.opens_sessions() || !exchange.is_idle()).then_some(REPORT_INTERVAL)
        };
        broadcast::run(&node, turn).await;
    }

    /// Applies another director's counts.
    pub fn receive(&self, from: DirectorId, Message::Load(report): Message) {
        if let Some(forwarder) = self.forwarder.get() {
            self.exchange.lock().apply(forwarder.sessions().load(), from, &report, mono_ns());
        }
    }
}
