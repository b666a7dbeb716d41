//! Keeps the routes and the XDP program across a restart of the daemon if this director is the cluster's only member.
//!
//! Normally the guard, a separate process that holds the routes' TUN device, withdraws the routes when the daemon
//! exits. In a cluster with a single member, the withdrawal is useless, because no other director can take over. The
//! service manager therefore keeps the routes and the XDP program (see [`fd_store`](crate::fd_store)), and the program
//! forwards established sessions until the next daemon runs. The routes and the program are removed when the service is
//! stopped.

use std::time::Duration;

use holdfast_schema::cluster::ClusterState;
use tokio::time::Instant;

use super::desired::{DesiredLevels, Level};
use crate::fd_store::StoredFd;
use crate::node::Node;

/// How long the XDP program keeps forwarding without a daemon. The period covers a few attempts to start the daemon.
const XDP_GRACE_PERIOD: Duration = Duration::from_secs(15);

/// How long inherited routes are kept while the new daemon is not yet ready to announce them.
const INHERITED_ROUTES_TIMEOUT: Duration = Duration::from_secs(30);

/// Tracks whether the routes are kept for the next daemon or were inherited from the previous one.
#[derive(Default)]
pub struct SoleDirector {
    routes_kept: bool,
    inherited_until: Option<Instant>,
}

impl SoleDirector {
    /// Creates the state for a node that may have inherited its routes.
    pub fn new(node: &Node) -> SoleDirector {
        let inherited = node.guard.as_ref().is_some_and(|guard| guard.has_device());
        SoleDirector {
            routes_kept: false,
            inherited_until: inherited.then(|| Instant::now() + INHERITED_ROUTES_TIMEOUT),
        }
    }

    /// Checks whether this director is the cluster's only member. Passes the result to the guard, and adds or removes
    /// the descriptors that the service manager keeps for the next daemon.
    pub fn update(&mut self, node: &Node, cluster: Option<&ClusterState>) {
        if let Some(guard) = &node.guard
            && self.inherited_until.is_some_and(|until| Instant::now() > until)
            && !guard.is_holding()
        {
            tracing::warn!(
                "not ready in time: withdrawing the routes inherited from the previous process"
            );
            guard.close_inherited_device();
            self.inherited_until = None;
        }
        let (Some(guard), Some(cluster)) = (&node.guard, cluster) else { return };
        let is_only_member =
            cluster.members.len() == 1 && cluster.members.keys().next() == node.me().as_ref();
        // If only the guard has a descriptor of the TUN device, the routes cannot be kept, because the device
        // disappears when the guard exits.
        let alone = is_only_member
            && node.fd_store.has_manager()
            && (node.lan.is_some() || guard.has_device() || !guard.is_holding());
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
                forwarder.set_grace_period(alone.then_some(XDP_GRACE_PERIOD));
            }
        }
        if !alone && std::mem::take(&mut self.routes_kept) {
            node.fd_store.remove(StoredFd::Routes);
            node.fd_store.remove(StoredFd::Program);
        }
        if alone && !self.routes_kept && guard.is_holding() {
            match guard.device() {
                Some(device) => node.fd_store.store(StoredFd::Routes, device),
                // On a LAN, the hosts' neighbour caches take the place of the routes.
                None if node.lan.is_some() => {}
                None => return,
            }
            if let Some(link) = node.forwarder.get().and_then(|f| f.native_link()) {
                node.fd_store.store(StoredFd::Program, link);
            }
            self.routes_kept = true;
        }
    }

    /// Whether the routes remain when this daemon exits.
    pub fn routes_kept(&self) -> bool {
        self.routes_kept
    }

    /// Whether the inherited routes must be left unchanged, because this daemon is about to announce them itself.
    pub fn keeps_inherited_routes(&mut self, node: &Node, desired: DesiredLevels) -> bool {
        let alone = node.guard.as_ref().is_some_and(|guard| guard.is_alone());
        let expired = |until: &mut Instant| {
            !alone || desired.vips == Level::Normal || Instant::now() > *until
        };
        self.inherited_until.take_if(expired);
        self.inherited_until.is_some()
    }
}
