//! Connects the commits of new sessions to the transport, and publishes the resulting protection.
//!
//! A peer that was silent, down or restarted lacks the sessions that opened meanwhile. After each change of the
//! membership, every director therefore *confirms* its copies: it waits for a full resync from all others, and then for
//! its replicas to catch up. Its summary carries the epoch of that confirmation. A director reports `copying` while
//! none of its witnesses has confirmed since it returned.

use std::os::fd::RawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::try_join_all;
use holdfast_schema::cluster::{ClusterState, ControlFormation, DirectorId};
use holdfast_schema::protection::{
    Commit, CommitLink, CommitVerdict, Datagram, Origin, Protection, Shortfall,
};
use holdfast_schema::session::SessionSink;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::Store;
use super::member::Member;
use super::sync::ATTEMPT_TIMEOUT;
use crate::codec;
use crate::codec::datagram::{DatagramFrame, decode_verdicts, encode_commits, encode_frames};
use crate::metrics::count;
use crate::peer::{Reader, Reply};
use crate::raft::Input;
use crate::transport::Transport;
use crate::witness::Surroundings;

struct Link(Arc<dyn Transport>);

impl std::fmt::Debug for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Link")
    }
}

impl CommitLink for Link {
    fn send(&self, to: DirectorId, origin: Origin, commits: &mut dyn Iterator<Item = &Commit>) {
        let reader = Reader::Witness(origin.worker);
        encode_commits(origin, commits, &mut |frame| self.0.send_datagram(to, reader, frame));
    }

    fn receive(&self, origin: Origin, take: &mut dyn FnMut(u32, CommitVerdict)) -> Option<RawFd> {
        self.0
            .receive_datagrams(origin.worker, &mut |frame| _ = decode_verdicts(frame, origin, take))
    }
}

/// The reader of a reply. A refusal may change the plan, and must wake the worker even if it holds no packets.
fn reader_of(reply: &Datagram) -> Reader {
    use CommitVerdict::{Full, Updated};
    match reply {
        Datagram::Verdicts(origin, verdicts)
            if verdicts.iter().all(|(_, verdict)| !matches!(verdict, Full | Updated(false))) =>
        {
            Reader::Worker(origin.worker)
        }
        _ => Reader::Transport,
    }
}

impl Store {
    /// Opens the link for the commits of this number of workers. Returns `None` until this director is a member.
    pub fn open_commit_link(&self, workers: u16) -> Option<Arc<dyn CommitLink>> {
        let transport = self.shared.member()?.transport.clone();
        if let Err(error) = transport.start_readers(workers) {
            tracing::warn!(%error, "cannot give each worker a socket, so one thread handles all second copies");
        }
        Some(Arc::new(Link(transport)))
    }

    /// The protection of the sessions that open now. It is `None` for a non-member, a tie-breaker, and a director that
    /// does not forward yet. [`Store::changes`] reports each change.
    pub fn protection(&self) -> Option<Protection> {
        let member = self.member().ok()?;
        *member.young.protection.lock()
    }

    /// Sets the time that traffic needs to move to another director, or 0 if it cannot move.
    pub fn set_convergence_ms(&self, convergence_ms: u64) {
        self.shared.convergence_ms.store(convergence_ms, Ordering::Relaxed);
    }

    /// Probes the peers and updates the workers' plan. Call this again after the returned time, or else within 100 ms.
    /// The store supplies the voters and the convergence time.
    pub fn protect(&self, surroundings: Surroundings) -> Option<Duration> {
        let member = self.shared.member()?;
        let sink = self.shared.sink.read().clone()?;
        let convergence_ms = self.shared.convergence_ms.load(Ordering::Relaxed);
        let surroundings =
            Surroundings { voters: member.control_voters(), convergence_ms, ..surroundings };
        let young = &member.young;
        for (to, probe) in young.roles.protect(young.now_us(), &surroundings, sink.commits()?) {
            member.send_datagram(to, probe);
        }
        member.publish_protection();
        young.roles.protect_in_us().map(Duration::from_micros)
    }

    /// Confirms that this director has a copy of every session that it should have: first the young sessions, and then
    /// those that were replicated meanwhile. Returns the membership epoch in which that was true.
    pub async fn confirm_copies(&self) -> Option<u64> {
        self.caught_up().ok()?;
        let member = self.shared.member()?;
        let epoch = member.young.roles.resynced_epoch()?;
        let sessions = member.sessions.get()?;
        let stored = (0..).zip(&sessions.states).filter(|(_, state)| !state.is_subscriber());
        let rounds = stored.map(|(shard, _)| {
            let (reply, confirmed) = oneshot::channel();
            sessions.handle.send(Input::CatchUp(shard, reply));
            confirmed
        });
        timeout(ATTEMPT_TIMEOUT, try_join_all(rounds)).await.ok()?.ok()?;
        Some(epoch)
    }

    /// Handles a datagram whatever the local format, because its sender may have applied the switch first.
    pub(super) fn handle_datagram(&self, from: DirectorId, frame: &[u8], reply: &mut Reply<'_>) {
        let Some(member) = self.shared.member() else { return };
        let Ok(DatagramFrame(datagram)) = codec::decode(frame) else {
            return count(&self.shared.metrics.messages_malformed);
        };
        let sink = self.shared.sink.read().clone();
        let (young, table) = (&member.young, sink.as_deref().and_then(SessionSink::commits));
        match young.roles.on_datagram(young.now_us(), from, datagram, table) {
            Some(answer) => {
                let reader = reader_of(&answer);
                encode_frames(answer, &mut |frame| reply(reader, frame));
            }
            None if table.is_some() => member.publish_protection(),
            None => {}
        }
    }
}

impl Member {
    fn control_voters(&self) -> Vec<DirectorId> {
        let config = self.control.states[0].replica_config();
        let mut voters =
            Vec::from_iter(config.voter_sets().flatten().copied().map(ControlFormation::director));
        voters.sort();
        voters.dedup();
        voters
    }

    fn send_datagram(&self, to: DirectorId, datagram: Datagram) {
        encode_frames(datagram, &mut |frame| {
            self.transport.send_datagram(to, Reader::Transport, frame)
        });
    }

    fn publish_protection(&self) {
        // Read under this lock, so that another thread cannot publish an older value afterwards.
        let mut published = self.young.protection.lock();
        let current = self.young.roles.protection();
        if published.replace(current) == Some(current) {
            return;
        }
        drop(published);
        self.deps.published.notify();
        tracing::info!(
            coverage = current.coverage.label(),
            shortfall = current.shortfall.map(Shortfall::label),
            isolated = current.is_isolated,
            "the protection of new connections has changed"
        );
    }

    /// Refuses further commits, and notifies the other directors, whose new sessions would otherwise wait for this one.
    pub(super) fn stop_accepting_commits(&self, cluster: &ClusterState) {
        self.young.roles.stop_accepting();
        for id in cluster.members.keys().filter(|id| **id != self.me) {
            self.send_datagram(*id, Datagram::Stopping);
        }
    }
}
