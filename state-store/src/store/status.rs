//! Reports the status of the store: the peers, the Raft groups, and whether this director has caught up.

use std::sync::Arc;

use holdfast_schema::bucket::{ShardId, ShardSet};
use holdfast_schema::cluster::DirectorId;

use super::Store;
use super::published::View;
use super::types::{GroupStatus, PeerStatus};
use crate::raft::GroupState;

/// A peer that has sent no heartbeat for this long is reported with `up` false, even if it has not been declared down.
const SILENT_MS: u64 = 1_000;

fn group_status(
    name: String,
    state: &GroupState,
    director_of: &dyn Fn(u64) -> Option<DirectorId>,
) -> GroupStatus {
    let progress = state.progress();
    let conf = state.conf();
    let directors = |replicas: &[u64]| replicas.iter().filter_map(|r| director_of(*r)).collect();
    let mut voters: Vec<DirectorId> = directors(&conf.voters);
    let outgoing: Vec<DirectorId> = directors(&conf.voters_outgoing);
    voters.extend(outgoing);
    voters.sort();
    voters.dedup();
    let mut learners: Vec<DirectorId> = directors(&conf.learners);
    learners.sort();
    GroupStatus {
        name,
        leader: director_of(progress.leader),
        term: progress.term,
        committed: progress.committed,
        applied: progress.applied,
        voters,
        learners,
        joint: !conf.voters_outgoing.is_empty(),
        sessions: progress.sessions,
        halted: state.halted(),
    }
}

impl Store {
    /// Subscribes to changes of the store's status: its phase and identity, the groups' leaders, terms and voters,
    /// whether it has caught up, which peers are up, and the storage keys. Log positions, session counts, heartbeat
    /// ages and round-trip times cause no notification. A notification does not prove that anything has changed.
    pub fn changes(&self) -> tokio::sync::watch::Receiver<()> {
        self.shared.published.changes.subscribe()
    }

    /// Waits until there is a [`Store::failure`], and returns it.
    pub async fn failed(&self) -> String {
        let mut changes = self.changes();
        loop {
            if let Some(reason) = self.failure() {
                return reason;
            }
            // The channel stays open, because the store owns a sender.
            let _ = changes.changed().await;
        }
    }

    /// Uses `address` instead of the recorded address to connect to a member, until a connection attempt fails. The
    /// member must still present its pinned key.
    pub fn suggest_address(&self, director: DirectorId, address: std::net::SocketAddr) {
        if let Some(member) = self.shared.member() {
            member.transport.suggest_address(director, address);
        }
    }

    /// The broken links as pairs of sender and receiver. Other members relay the packets of these links.
    pub fn failing_links(&self) -> Vec<(DirectorId, DirectorId)> {
        self.shared.member().map(|member| member.transport.failing_links()).unwrap_or_default()
    }

    /// The other directors as this director sees them.
    pub fn peers(&self) -> Vec<PeerStatus> {
        self.peers_with(false)
    }

    /// Like [`Store::peers`], but includes the tie-breaker.
    pub fn control_peers(&self) -> Vec<PeerStatus> {
        self.peers_with(true)
    }

    fn peers_with(&self, tie_breaker: bool) -> Vec<PeerStatus> {
        let (Some(member), Some(view)) = (self.shared.member(), self.shared.published.view())
        else {
            return Vec::new();
        };
        let (liveness, silent) = (member.transport.liveness(), member.transport.silent());
        let tie_breaker = view.cluster.extensions.tie_breaker.as_ref().filter(|_| tie_breaker);
        let others = view.cluster.members.values().chain(tie_breaker).filter(|m| m.id != member.me);
        others
            .map(|m| {
                let peer = liveness.iter().find(|p| p.id == m.id);
                let heartbeat_age_ms = peer.and_then(|p| p.heartbeat_age_ms);
                let recent = heartbeat_age_ms.is_some_and(|ms| ms < SILENT_MS);
                PeerStatus {
                    id: m.id,
                    name: m.name.clone(),
                    up: recent && !m.down,
                    heartbeat_age_ms,
                    is_silent: silent.contains(&m.id) || heartbeat_age_ms.is_none(),
                    rtt_us: peer.and_then(|p| p.rtt_us),
                }
            })
            .collect()
    }

    /// The Raft groups as this director sees them, starting with the control group.
    pub fn groups(&self) -> Vec<GroupStatus> {
        let Some(member) = self.shared.member() else { return Vec::new() };
        let view = self.shared.published.view();
        let local_replica = member.control.states[0].replica();
        let of_control = |replica: u64| {
            let other = view.as_ref().and_then(|v| v.control_director(replica));
            // After this director has re-created its control replica, it may be using the new replica ID before that ID
            // appears in the published cluster state.
            if replica == local_replica {
                Some(member.me)
            } else {
                other.filter(|d| *d != member.me)
            }
        };
        let of_sessions =
            |replica: u64| view.as_ref().and_then(|v: &Arc<View>| v.director_of(replica));
        let mut groups =
            vec![group_status("control".to_owned(), &member.control.states[0], &of_control)];
        let states = member.sessions.get().map(|s| s.states.as_slice()).unwrap_or_default();
        for (shard, state) in states.iter().enumerate() {
            groups.push(group_status(format!("shard-{shard}"), state, &of_sessions));
        }
        groups
    }

    /// The shards that this director leads.
    pub fn shards_led(&self) -> Vec<ShardId> {
        let Some(member) = self.shared.member() else { return Vec::new() };
        let states = member.sessions.get().map(|s| s.states.as_slice()).unwrap_or_default();
        let led_shards = (0u16..).zip(states).filter(|(_, state)| state.progress().is_leader);
        led_shards.map(|(shard, _)| ShardId(shard)).collect()
    }

    /// The shards that this director stores in full.
    pub fn shards_stored(&self) -> ShardSet {
        let (Some(member), Some(view)) = (self.shared.member(), self.shared.published.view())
        else {
            return ShardSet::ALL;
        };
        let states = member.sessions.get().map(|s| s.states.as_slice()).unwrap_or_default();
        crate::placement::stored_shards(&view.cluster, states)
    }

    /// Returns the reason if a local replica has halted permanently. The process should then restart, because the other
    /// members keep relying on this director for as long as it appears to be alive.
    pub fn failure(&self) -> Option<String> {
        self.shared.member().and_then(|m| m.failure())
    }

    /// Whether this director is in contact with a leader in every group.
    pub fn has_quorum(&self) -> bool {
        let Ok(member) = self.member() else { return false };
        let Some(sessions) = member.sessions.get() else { return false };
        member.control.states.iter().chain(&sessions.states).all(|s| s.has_leader())
    }

    /// Whether this director is in contact with the larger part of the cluster.
    pub fn has_majority(&self) -> bool {
        let (Ok(member), Some(view)) = (self.member(), self.shared.published.view()) else {
            return false;
        };
        member.sessions.get().is_some_and(|sessions| {
            let control = &member.control.states[0];
            crate::placement::has_majority(&view.cluster, control, &sessions.states)
        })
    }

    /// The shards in which this director is in contact with a leader.
    pub fn shards_with_quorum(&self) -> ShardSet {
        let Ok(member) = self.member() else { return ShardSet::NONE };
        let states = member.sessions.get().map(|s| s.states.as_slice()).unwrap_or_default();
        let shards_with_leader = (0u16..).zip(states).filter(|(_, state)| state.has_leader());
        shards_with_leader.map(|(shard, _)| ShardId(shard)).collect()
    }

    /// Whether sessions from this director's disk are still being loaded into the session table.
    pub fn is_loading_sessions(&self) -> bool {
        let Some(member) = self.shared.member() else { return false };
        let mut states = member.sessions.get().into_iter().flat_map(|groups| &groups.states);
        states.any(|state| !state.is_sink_synced() && state.halted().is_none())
    }

    /// Whether the cluster state includes everything that was committed before this director started.
    pub fn has_current_cluster(&self) -> bool {
        self.shared.member().is_some_and(|member| member.control.states[0].caught_up())
    }

    /// Checks that this director has caught up with every group since it started. If not, the error gives the reason.
    pub fn caught_up(&self) -> Result<(), String> {
        let Some(member) = self.shared.member() else {
            return Err(self.offline_cause().unwrap_or_else(|| "not in a cluster yet".to_owned()));
        };
        if let Some(reason) = member.fatal.lock().as_ref() {
            return Err(reason.clone());
        }
        let Some(sessions) = member.sessions.get() else {
            return Err("waiting for a new replica ID after an unclean shutdown".to_owned());
        };
        if !member.is_announced() {
            return Err("this start is not recorded in the control group yet".to_owned());
        }
        let check_group = |name: String, state: &GroupState| {
            if let Some(reason) = state.halted() {
                return Err(format!("{name} has stopped: {reason}"));
            }
            if !state.caught_up() {
                let progress = state.progress();
                let leader = if progress.leader == 0 { " (no leader is known)" } else { "" };
                return Err(format!(
                    "{name} has not caught up with its leader since the start{leader}; applied {}",
                    progress.applied
                ));
            }
            Ok(())
        };
        check_group("the control group".to_owned(), &member.control.states[0])?;
        let attached = self.shared.sink.read().is_some();
        for (shard, state) in sessions.states.iter().enumerate() {
            check_group(format!("shard {shard}"), state)?;
            if attached && !state.is_sink_synced() {
                return Err(format!("the session table has not loaded shard {shard} yet"));
            }
        }
        Ok(())
    }
}
