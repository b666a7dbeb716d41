//! A director that is its cluster's only member.
//!
//! No other director can take over, so withdrawing the routes when the daemon exits gains nothing. The service manager
//! keeps the routes and the XDP program ([`kept`](crate::kept)), and the program forwards established sessions until
//! the next daemon runs. Both are removed when the service is stopped.

use std::time::Duration;

use holdfast_schema::cluster::ClusterState;
use tokio::time::Instant;

use super::wish::{Level, Wish};
use crate::kept::Item;
use crate::node::Node;

/// How long the XDP program keeps forwarding without a daemon. This allows for a few start attempts.
const PATIENCE: Duration = Duration::from_secs(15);

/// How long inherited routes are kept while the new daemon is not yet ready to announce them.
const INHERITANCE: Duration = Duration::from_secs(30);

/// Tracks whether the routes are kept for the next daemon or were inherited from the previous one.
#[derive(Default)]
pub struct Alone {
    kept: bool,
    inherited_until: Option<Instant>,
}

impl Alone {
    /// Creates the state for a node that may have inherited its routes.
    pub fn new(node: &Node) -> Alone {
        let inherited = node.guard.as_ref().is_some_and(|guard| guard.has_device());
        Alone { kept: false, inherited_until: inherited.then(|| Instant::now() + INHERITANCE) }
    }

    /// Checks whether this director is the only member, and updates the guard and the kept descriptors accordingly.
    pub fn turn(&mut self, node: &Node, cluster: Option<&ClusterState>) {
        if let Some(guard) = &node.guard
            && self.inherited_until.is_some_and(|until| Instant::now() > until)
            && !guard.holding()
        {
            tracing::warn!(
                "not ready in time: withdrawing the routes inherited from the previous process"
            );
            guard.disinherit();
            self.inherited_until = None;
        }
        let (Some(guard), Some(cluster)) = (&node.guard, cluster) else { return };
        let only =
            cluster.members.len() == 1 && cluster.members.keys().next() == node.me().as_ref();
        // A device that only the guard holds cannot be kept: it disappears when the guard exits.
        let alone = only && node.kept.managed() && (guard.has_device() || !guard.holding());
        if alone != guard.is_alone() || !alone && guard.has_device() {
            match alone {
                true => tracing::info!(
                    "this is the only director: its routes and XDP program will outlive the daemon"
                ),
                false => {
                    tracing::info!(
                        "other directors can take over: the routes will be withdrawn when the daemon exits"
                    )
                }
            }
            guard.set_alone(alone);
            if let Some(forwarder) = node.forwarder.get() {
                forwarder.outlive(alone.then_some(PATIENCE));
            }
        }
        if !alone && std::mem::take(&mut self.kept) {
            node.kept.forget(Item::Routes);
            node.kept.forget(Item::Program);
        }
        if alone
            && !self.kept
            && guard.holding()
            && let Some(device) = guard.device()
        {
            node.kept.keep(Item::Routes, device);
            if let Some(link) = node.forwarder.get().and_then(|f| f.native_link()) {
                node.kept.keep(Item::Program, link);
            }
            self.kept = true;
        }
    }

    /// Whether the routes remain when this daemon exits.
    pub fn kept(&self) -> bool {
        self.kept
    }

    /// Whether the inherited routes must be left unchanged, because this daemon is about to announce them itself.
    pub fn inherits(&mut self, node: &Node, wish: Wish) -> bool {
        let alone = node.guard.as_ref().is_some_and(|guard| guard.is_alone());
        let over =
            |until: &mut Instant| !alone || wish.vips == Level::Normal || Instant::now() > *until;
        self.inherited_until.take_if(over);
        self.inherited_until.is_some()
    }
}
