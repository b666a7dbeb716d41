//! Informs removed members that may not know of their removal, and notices those that still run.
//!
//! A firewall that admits only members keeps such a machine from completing any handshake. The notice is therefore a
//! single datagram, which the sender signs with the key that the former member has pinned.
//!
//! A member learns of its removal from the log, from a refused handshake, or from a notice. The cluster remembers 16
//! removed members. Every 3 s, each member sends a notice to those that were removed by force or while down.

use std::sync::Weak;
use std::time::{Duration, Instant};

use holdfast_schema::cluster::{ClusterState, DirectorId, FormerMember};
use tokio::sync::watch;

use super::member::Member;
use super::watch::upgrade_both;
use super::{Shared, Store};
use crate::pki::{self, Fingerprint};

/// The interval between two notices. A director that reaches no member waits ten seconds before it attracts traffic.
const NOTICE_INTERVAL: Duration = Duration::from_secs(3);

/// A former member counts as running for this long after its last attempt to take part.
const RUNNING_FOR: Duration = Duration::from_secs(30);

fn statement(cluster: &ClusterState, removed: &Fingerprint) -> Vec<u8> {
    [b"holdfast removal ", cluster.cluster_id.as_bytes(), removed].concat()
}

/// The former members that need a notice, and whose address no member has.
fn unreplaced(cluster: &ClusterState) -> impl Iterator<Item = &FormerMember> {
    let former = cluster.extensions.former.iter().filter(|former| !former.is_informed);
    former.filter(|former| cluster.control_members().all(|member| member.address != former.address))
}

pub(super) async fn run(
    shared: Weak<Shared>,
    member: Weak<Member>,
    mut states: watch::Receiver<Option<std::sync::Arc<ClusterState>>>,
) {
    let has_former = |state: &Option<std::sync::Arc<ClusterState>>| {
        state.as_ref().is_some_and(|s| unreplaced(s).next().is_some())
    };
    while let Ok(Some(cluster)) = states.wait_for(has_former).await.map(|state| state.clone()) {
        let Some((_, me)) =
            upgrade_both(&shared, &member).filter(|(_, me)| me.eviction().is_none())
        else {
            return;
        };
        for former in unreplaced(&cluster) {
            match me.sign(&statement(&cluster, &former.key_fingerprint)) {
                Ok(notice) => me.transport.send_notice(former.address, &notice),
                Err(error) => tracing::warn!(%error, "cannot sign the notice of a removal"),
            }
        }
        drop(me);
        tokio::time::sleep(NOTICE_INTERVAL).await;
    }
}

impl Store {
    /// Returns the member that has signed this notice, if it announces this member's removal.
    pub(super) fn verify_notice(&self, notice: &[u8]) -> Option<DirectorId> {
        let (me, view) = (self.me()?, self.shared.published.view()?);
        let statement = statement(&view.cluster, &view.cluster.control_member(me)?.key_fingerprint);
        let mut members = view.cluster.control_members();
        members
            .find(|sender| pki::is_signed_by(&sender.key_fingerprint, &statement, notice))
            .map(|sender| sender.id)
    }

    /// Notes that a machine has tried to take part under this ID.
    pub fn note_former_member(&self, id: DirectorId) {
        if let Some((member, view)) = self.shared.member().zip(self.shared.published.view()) {
            let is_former = |id: &DirectorId| {
                view.cluster.extensions.former.iter().any(|former| former.id == *id)
            };
            let mut seen = member.former_seen.lock();
            seen.insert(id, Instant::now());
            seen.retain(|id, _| is_former(id));
        }
    }

    /// The removed members that have recently tried to take part.
    pub fn running_former_members(&self) -> Vec<FormerMember> {
        let Some((member, view)) = self.shared.member().zip(self.shared.published.view()) else {
            return Vec::new();
        };
        let seen = member.former_seen.lock();
        let is_running = |former: &&FormerMember| {
            seen.get(&former.id).is_some_and(|at| at.elapsed() < RUNNING_FOR)
        };
        unreplaced(&view.cluster).filter(is_running).cloned().collect()
    }
}
