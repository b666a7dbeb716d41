//! Handles data directories that are out of date, reverted to a snapshot or copied to another machine.
//!
//! A reverted director is repaired from its peers. If two machines have the same identity, the machine to which the
//! peers are connected keeps running, and the other machine refuses to start from then on.

use std::path::Path;
use std::sync::Weak;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::format::Format;
use tokio::sync::watch;

use super::member::Member;
use super::recovery::rebuild;
use super::watch::upgrade_both;
use super::{Shared, Store, damage};
use crate::codec::disk::Identity;
use crate::codec::wire::{Request, Response};
use crate::control::continuity::{Continuity, compare, diverge, is_outvoted};
use crate::control::take_over::{partner, take_over};
use crate::error::StoreError;
use crate::peer::PeerInfo;
use crate::raft::Rebuild;

/// The file that marks a data directory as a copy. It describes how the copy was detected.
const COPY_MARKER: &str = "COPY";

/// The time limit for a peer's response.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The pause between two comparisons of a pair's logs.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Returns the other director of a pair, if the two must compare their control logs after each new connection.
pub(super) fn compared_partner(cluster: &ClusterState, me: DirectorId) -> Option<DirectorId> {
    partner(cluster, me)
        .filter(|_| cluster.is_bare_pair() && cluster.format >= Format::TENTH)
        .map(|other| other.id)
}

/// Returns a function that rebuilds the control group's state, so that `me` takes over from a director whose disk was
/// reverted. `incarnation` is the reverted director's current boot count.
pub fn replacing_reverted(me: DirectorId, incarnation: u64) -> Rebuild {
    rebuild(move |record, _| {
        let other = take_over(record, me).map_err(|refusal| refusal.message)?;
        // If an earlier run has already used this boot count, record a higher count. That makes the reverted director
        // restart with an unused count.
        record
            .cluster
            .members
            .entry(other)
            .and_modify(|m| m.incarnation += u64::from(m.incarnation == incarnation));
        Ok(vec![other])
    })
}

/// Prevents further starts from this data directory.
pub(super) fn mark_copy(data_dir: &Path, cause: &str) {
    if let Err(error) =
        holdfast_common::file::replace(&data_dir.join(COPY_MARKER), 0o600, cause.as_bytes())
    {
        tracing::error!(%error, "cannot mark the data directory as a copy");
    }
}

/// Compares the control logs of a pair of directors whenever [`Member::unverified`] is above 0.
pub(super) async fn verify(
    shared: Weak<Shared>,
    member: Weak<Member>,
    mut unverified: watch::Receiver<u64>,
) {
    while let Ok(connections) = unverified.wait_for(|count| *count > 0).await.map(|count| *count) {
        let Some((store, me)) = upgrade_both(&shared, &member) else { return };
        match store.compare_logs(&me).await {
            Some(Continuity::Intact) => me.unverified.send_modify(|count| *count -= connections),
            _ => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

/// Periodically compares this director's control log with the leader's. If no live peer is the leader, compares it with
/// each peer's log in turn. The comparisons pause while all members are up and in contact, and the leader is unchanged.
pub(super) async fn audit(
    shared: Weak<Shared>,
    member: Weak<Member>,
    mut changes: watch::Receiver<()>,
) {
    let (mut round, mut is_needed, mut leader) = (0, true, None);
    while is_needed || changes.changed().await.is_ok() {
        tokio::time::sleep(TIMEOUT).await;
        let Some((store, me)) = upgrade_both(&shared, &member) else { return };
        let (was_needed, former) = (is_needed, std::mem::replace(&mut leader, me.control_leader()));
        is_needed = !me.control.handle.is_steady() || leader.is_none() || leader != former;
        round += 1;
        let up: Vec<DirectorId> = store.peers().iter().filter(|p| p.up).map(|p| p.id).collect();
        let peer = leader.filter(|id| up.contains(id)).or(up.get(round % up.len().max(1)).copied());
        if let Some(peer) = peer.filter(|_| was_needed || is_needed) {
            is_needed |= store.audit_with(&me, peer).await == Some(true);
        }
    }
}

impl Store {
    /// Returns whether a peer's control log diverges from the local log. Requests a restart if a majority of the
    /// directors agree on another history. Also connects to any new members that this director did not know about,
    /// because one of them may be the control leader.
    async fn audit_with(&self, member: &Member, peer: DirectorId) -> Option<bool> {
        let fetch = async |peer| match self.request(member, peer, &Request::Log, TIMEOUT).await {
            Ok(Response::Log { log, members, .. }) => Some((log, members)),
            _ => None,
        };
        let view =
            self.shared.published.view().filter(|view| view.cluster.format >= Format::TENTH)?;
        let (log, members) = fetch(peer).await?;
        if members.iter().any(|m| m.id.0 >= view.cluster.next.director) {
            member.reported_members.send_replace(members.iter().map(PeerInfo::from).collect());
        }
        let own = member.control_log().await.ok()?;
        if !diverge(&own, &log) {
            return Some(false);
        }
        let responses =
            join_all(members.iter().filter(|m| m.id != member.me).map(|m| fetch(m.id))).await;
        let logs: Vec<_> = responses.into_iter().flatten().map(|(log, _)| log).collect();
        if is_outvoted(&own, &logs, members.len().max(view.cluster.control_members().count())) {
            const REASON: &str = "a majority has another control log, because a disk has returned to an older state; \
                restarting to fetch that log";
            member.mark_sessions_damaged();
            damage::mark_damaged(&self.shared.config.data_dir, REASON);
            member.require_restart(REASON);
        }
        Some(true)
    }

    /// Compares the control logs of a pair, and takes over if the other director has lost committed entries. The other
    /// director then joins the new generation, as it would after any take-over.
    async fn compare_logs(&self, member: &Member) -> Option<Continuity> {
        let (me, view) = (member.me, self.shared.published.view()?);
        let Some(other) = compared_partner(&view.cluster, me) else {
            return Some(Continuity::Intact);
        };
        let own = member.control_log().await.ok()?;
        let response = self.request(member, other, &Request::Log, TIMEOUT).await.ok()?;
        let Response::Log { log, incarnation, .. } = response else { return None };
        let verdict = compare(&own, &log);
        if verdict == Continuity::Broken {
            self.recreate_control_group(member, replacing_reverted(me, incarnation)).await.ok()?;
            tracing::warn!(%other, "the other director's disk has returned to an older state; this director has taken over");
        }
        Some(verdict)
    }

    /// Whether the member's recorded address belongs to another machine, and that machine responds with the member's
    /// key.
    async fn runs_elsewhere(&self, known: PeerInfo) -> bool {
        known.address != self.shared.config.listen
            && tokio::time::timeout(TIMEOUT, self.shared.connector.is_alive(known)).await
                == Ok(true)
    }

    /// Fails if the data directory is a copy. Call this before anything is sent to the peers.
    pub(super) async fn refuse_copy(&self, identity: &Identity) -> Result<(), StoreError> {
        let (data_dir, name) = (&self.shared.config.data_dir, &identity.name);
        let marker = data_dir.join(COPY_MARKER);
        let mut cause = std::fs::read_to_string(&marker).ok();
        if let Some(known) =
            identity.cluster.as_ref().and_then(|c| c.control_member(identity.director))
            && self.runs_elsewhere(known.into()).await
        {
            mark_copy(
                data_dir,
                cause.insert(format!("the same director is already running at {}", known.address)),
            );
        }
        let Some(cause) = cause else { return Ok(()) };
        Err(StoreError::Lost {
            cause: format!("this machine has a copy of the data directory of {name} ({cause})"),
            remedy: format!(
                "to add a director, empty the directory and join under another name; to replace {name}, switch the \
                 other machine off and delete {}",
                marker.display()
            ),
        })
    }

    /// If the disk has been reverted to an older state, requests a restart and returns true. The disk has reverted if a
    /// peer has already recorded this run's boot count or a higher count.
    pub(super) async fn repair_if_reverted(&self, member: &Member) -> bool {
        for peer in member.transport.liveness() {
            if let Ok(Response::Log { members, .. }) =
                self.request(member, peer.id, &Request::Log, TIMEOUT).await
                && let Some(known) = members.iter().find(|m| m.id == member.me)
                && known.incarnation >= member.incarnation
                && !self.runs_elsewhere(known.into()).await
            {
                member.restart_after_revert(known.incarnation);
                return true;
            }
        }
        false
    }
}
