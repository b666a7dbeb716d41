//! Runs a member's background tasks, which track the cluster state, detect failed members and re-create lost shards.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use holdfast_schema::cluster::{ControlCommand, DirectorId};
use tokio::sync::{mpsc, oneshot, watch};

use super::inbound::shard_configs;
use super::member::Member;
use super::published::View;
use super::survey::{LostShard, SURVEY_INTERVAL, Survey};
use super::{Shared, Store, former, living, placing, renewal};
use crate::codec::wire::{Address, ReplicaConfig, Request, Response};
use crate::error::StoreError;
use crate::liveness::Verdict;
use crate::peer::PeerInfo;
use crate::raft::Input;
use crate::sealing::Sealing;

/// How often liveness is evaluated while a member is down or heartbeats are missing.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for committing a liveness decision.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay before a removed member is disconnected, so that it can learn of its removal from the log.
const DISCONNECT_DELAY: Duration = Duration::from_secs(1);

/// Spawns the background tasks.
pub(super) fn start(
    store: &Store,
    member: &Arc<Member>,
    events: mpsc::UnboundedReceiver<living::Submitted>,
) {
    let shared = Arc::downgrade(&store.shared);
    let mut tasks = member.tasks.lock();
    tasks.push(tokio::spawn(track_cluster(shared.clone(), Arc::downgrade(member))));
    let life = living::run(shared.clone(), Arc::downgrade(member), events);
    tasks.push(tokio::spawn(async { _ = life.await }));
    tasks.push(tokio::spawn(former::run(shared.clone(), Arc::downgrade(member), store.cluster())));
    tasks.push(tokio::spawn(renewal::run(shared.clone(), Arc::downgrade(member))));
    tasks.push(tokio::spawn(track_liveness(
        shared.clone(),
        Arc::downgrade(member),
        store.changes(),
    )));
    tasks.push(tokio::spawn(placing::run(shared.clone(), Arc::downgrade(member), store.changes())));
    tasks.push(tokio::spawn(survey(shared, Arc::downgrade(member), store.changes())));
}

pub(super) fn upgrade_both(
    shared: &Weak<Shared>,
    member: &Weak<Member>,
) -> Option<(Store, Arc<Member>)> {
    Some((Store { shared: shared.upgrade()? }, member.upgrade()?))
}

/// Passes every new cluster state to the network layer and to the drivers that run the Raft groups.
async fn track_cluster(shared: Weak<Shared>, member: Weak<Member>) {
    let Some((store, me)) = upgrade_both(&shared, &member) else { return };
    let mut updates = store.shared.published.subscribe();
    let mut reports = me.reported_members.subscribe();
    drop((store, me));
    let mut previous: Option<Arc<View>> = None;
    let mut leaving: Vec<(Instant, PeerInfo)> = Vec::new();
    loop {
        let Some((store, me)) = upgrade_both(&shared, &member) else { return };
        updates.mark_unchanged();
        if let Some(view) = store.shared.published.view() {
            let (current, before) = (&view.cluster, previous.as_ref().map(|view| &view.cluster));
            let moved = before.is_none_or(|b| {
                b.membership_epoch != current.membership_epoch || b.planned != current.planned
            });
            if moved {
                *me.last_change.lock() = Instant::now();
            }
            let gone = before.iter().flat_map(|b| b.control_members());
            let gone = gone.filter(|m| current.control_member(m.id).is_none()).map(PeerInfo::from);
            leaving.extend(gone.map(|m| (Instant::now() + DISCONNECT_DELAY, m)));
            leaving.retain(|(until, _)| *until > Instant::now());
            me.apply_members(&view, leaving.iter().map(|(_, m)| m.clone()));
            if let Err(e) = me.save_cluster_state(&view) {
                tracing::error!(%e, "failed to save the member list");
            } else if me.deps.config.is_tie_breaker() && Sealing::sealer(&view.cluster).is_some() {
                me.require_restart("the tie-breaker must seal the secrets on its disk");
            }
            previous = Some(view);
        }
        drop((store, me));
        let next_disconnect = leaving.iter().map(|(until, _)| *until).min();
        let next_disconnect =
            next_disconnect.unwrap_or_else(|| Instant::now() + Duration::from_secs(3600));
        tokio::select! {
            changed = updates.changed() => if changed.is_err() { return },
            _ = reports.changed() => {}
            () = tokio::time::sleep_until(next_disconnect.into()) => {}
        }
    }
}

/// Reports changes in the set of peers that are up. The control leader also declares members down or up.
async fn track_liveness(
    shared: Weak<Shared>,
    member: Weak<Member>,
    mut changes: watch::Receiver<()>,
) {
    let (mut were_up, mut is_steady) = (Vec::new(), false);
    while !is_steady || changes.changed().await.is_ok() {
        tokio::time::sleep(LIVENESS_INTERVAL).await;
        let Some((store, me)) = upgrade_both(&shared, &member) else { return };
        is_steady = me.control.handle.is_steady();
        let up: Vec<DirectorId> = store.peers().iter().filter(|p| p.up).map(|p| p.id).collect();
        if up != were_up {
            were_up = up;
            store.shared.published.notify();
        }
        if !me.leads_control() {
            continue;
        }
        for decision in me.transport.evaluate_liveness() {
            let command = ControlCommand::SetDown {
                director: decision.director,
                incarnation: decision.incarnation,
                down: decision.verdict == Verdict::Down,
            };
            tracing::info!(director = %decision.director, verdict = ?decision.verdict, "proposing a liveness change");
            let store = store.clone();
            // Commit in the background, so that the next check is not delayed. If the commit fails, a later check
            // makes the same decision again.
            tokio::spawn(async move {
                if let Err(e) = store.control(command, COMMIT_TIMEOUT).await {
                    tracing::debug!(%e, "the liveness change was not committed");
                }
            });
        }
    }
}

/// Re-creates shards whose voters are permanently lost, while this director is the control leader.
async fn survey(shared: Weak<Shared>, member: Weak<Member>, mut changes: watch::Receiver<()>) {
    let started = Instant::now();
    let (mut survey, mut is_needed) = (Survey::default(), true);
    while is_needed || changes.changed().await.is_ok() {
        tokio::time::sleep(SURVEY_INTERVAL).await;
        let Some((store, me)) = upgrade_both(&shared, &member) else { return };
        let leaderless = |s: u16| me.shard_state(s).is_none_or(|g| g.progress().leader == 0);
        is_needed = me.leads_control()
            && !me.deps.config.is_tie_breaker()
            && (0..me.shards).any(leaderless);
        if !is_needed {
            survey.reset();
            continue;
        }
        let answers = store.collect_shard_configs(&me).await;
        let Some(view) = store.shared.published.view() else { continue };
        let lost = survey.find_lost_shards(started.elapsed(), &view, &leaderless, &answers);
        for LostShard { shard, old_generation, voter } in lost {
            tracing::warn!(shard, old_generation, %voter, "a majority of the shard's voters is lost");
            if let Err(e) = store.recreate_shard(&me, shard, old_generation, voter).await {
                tracing::warn!(%e, shard, "the shard has not been re-created yet");
            } else {
                survey.on_recreated(started.elapsed(), shard);
            }
        }
    }
}

impl Store {
    /// Collects the replica configurations of all directors that respond.
    pub(super) async fn collect_shard_configs(
        &self,
        member: &Member,
    ) -> Vec<(DirectorId, Vec<ReplicaConfig>)> {
        let mut all = Vec::new();
        if member.sessions.get().is_some() {
            all.push((member.me, shard_configs(member)));
        }
        for peer in self.live_peers(member) {
            let answer = self.request(member, peer, &Request::Forms, COMMIT_TIMEOUT).await;
            if let Ok(Response::Forms(forms)) = answer
                && !forms.is_empty()
            {
                all.push((peer, forms));
            }
        }
        all
    }

    async fn recreate_shard(
        &self,
        member: &Member,
        shard: u16,
        old_generation: u32,
        voter: DirectorId,
    ) -> Result<(), StoreError> {
        let entry = LostShard { shard, old_generation, voter }.entry();
        let (reply, accepted) = oneshot::channel();
        let sent = member.control.handle.send(Input::Propose(Address::CONTROL, entry, reply));
        // Proposing the entry twice is harmless: the second copy names a generation of the shard that has already
        // ended.
        match accepted.await {
            Ok(Ok(())) if sent => Ok(()),
            _ => Err(StoreError::Closed),
        }
    }
}
