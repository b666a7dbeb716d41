//! Keeps the routes and the XDP program across a restart of the daemon if this director is the cluster's only member.
//!
//! Normally the guard, a separate process that holds the routes' TUN device, withdraws the routes when the daemon
//! exits. In a cluster with a single member, the withdrawal is useless, because no other director can take over. The
//! service manager therefore keeps the routes and the XDP program (see [`fd_store`](holdfast_node_os::fd_store)), and the program
//! forwards established sessions until the next daemon runs. The routes and the program are removed when the service is
//! stopped.

use std::time::Duration;

use holdfast_node_os::fd_store::StoredFd;
use holdfast_schema::cluster::ClusterState;
use tokio::time::Instant;

use super::desired::{DesiredLevels, Level};
use super::state::Announcer;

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
    /// Creates the initial state. The daemon may have inherited routes from its previous process.
    pub fn new(announcer: &Announcer) -> SoleDirector {
        let inherited = announcer.guard.as_ref().is_some_and(|guard| guard.has_device());
        SoleDirector {
            routes_kept: false,
            inherited_until: inherited.then(|| Instant::now() + INHERITED_ROUTES_TIMEOUT),
        }
    }

    /// Checks whether this director is the cluster's only member. Passes the result to the guard, and adds or removes
    /// the descriptors that the service manager keeps for the next daemon.
    pub fn update(&mut self, announcer: &Announcer, cluster: Option<&ClusterState>) {
        if let Some(guard) = &announcer.guard
            && self.inherited_until.is_some_and(|until| Instant::now() > until)
            && !guard.is_holding()
        {
            tracing::warn!(
                "not ready in time: withdrawing the routes inherited from the previous process"
            );
            guard.close_inherited_device();
            self.inherited_until = None;
        }
        let (Some(guard), Some(cluster)) = (&announcer.guard, cluster) else { return };
        let is_only_member = cluster.members.len() == 1
            && cluster.members.keys().next() == announcer.node.me().as_ref();
        // If only the guard has a descriptor of the TUN device, the routes cannot be kept, because the device
        // disappears when the guard exits.
        let alone = is_only_member
            && announcer.fd_store.has_manager()
            && (announcer.lan.is_some() || guard.has_device() || !guard.is_holding());
        if alone != guard.is_alone() || !alone && guard.has_device() {
            if alone {
                tracing::info!(
                    "this is the only director: its routes and XDP program will outlive the daemon"
                )
            } else {
                tracing::info!(
                    "other directors can take over: the routes will be withdrawn when the daemon exits"
                )
            }
            guard.set_alone(alone);
            if let Some(forwarder) = announcer.forwarder.get() {
                forwarder.set_fast_lane_lease(alone.then_some(XDP_GRACE_PERIOD));
            }
        }
        if !alone && std::mem::take(&mut self.routes_kept) {
            announcer.fd_store.remove(StoredFd::Routes);
            announcer.fd_store.remove(StoredFd::Program);
        }
        if alone && !self.routes_kept && guard.is_holding() {
            match guard.device() {
                Some(device) => announcer.fd_store.store(StoredFd::Routes, device),
                // On a LAN, the hosts' neighbour caches take the place of the routes.
                None if announcer.lan.is_some() => {}
                None => return,
            }
            if let Some(link) = announcer.forwarder.get().and_then(|f| f.link()) {
                announcer.fd_store.store(StoredFd::Program, link);
            }
            self.routes_kept = true;
        }
    }

    /// Whether the routes remain when this daemon exits.
    pub fn routes_kept(&self) -> bool {
        self.routes_kept
    }

    /// Whether the inherited routes must be left unchanged, because this daemon is about to announce them itself.
    pub fn keeps_inherited_routes(
        &mut self,
        announcer: &Announcer,
        desired: DesiredLevels,
    ) -> bool {
        let alone = announcer.guard.as_ref().is_some_and(|guard| guard.is_alone());
        let expired = |until: &mut Instant| {
            !alone || desired.vips == Level::Normal || Instant::now() > *until
        };
        self.inherited_until.take_if(expired);
        self.inherited_until.is_some()
    }
}
