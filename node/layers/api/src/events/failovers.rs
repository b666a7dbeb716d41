//! Notices the loss of a director, collects the survivors' counts, and publishes the account.
//!
//! Every survivor prepares the account, because any of them may fail next. They take turns by ID, and the first account
//! ends the matter. None of this needs a majority.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_admin::Event;
use holdfast_node_cluster::summary::{SUMMARY_LIFETIME_MS, Summary};
use holdfast_node_os::clock::{TICK, mono_ms, until_next_tick};
use holdfast_node_traffic::sessions::coverage;
use holdfast_schema::bucket::BUCKETS;
use holdfast_schema::cluster::{
    BackendId, ClusterState, DirectorId, Member, MemberState, PROXY_GROUP,
};
use holdfast_schema::config::ReplicateAfter;
use holdfast_state_store::PeerStatus;

use super::account::{self, Outcome, Survivors};
use super::states::is_lost;
use crate::admin::peers::{self, EventRequest, Held};
use crate::features::Api;

/// The time from a loss to its account, in which routes converge and busy clients retransmit.
const SETTLE_MS: u64 = 10_000;

/// The time between the turns of two survivors.
const TURN_MS: u64 = 2_000;

/// The time limit for a survivor's scan of its session table.
const COUNT_TIMEOUT: Duration = Duration::from_secs(5);

/// A proxy on a director's machine.
struct ProxyRun {
    name: String,
    backend: BackendId,
    instance: u64,
    connections: u64,
}

/// The last sight of a running director.
struct Sight {
    summary: Arc<Summary>,
    proxies: Vec<ProxyRun>,
    at_ms: u64,
    time_s: u64,
}

struct Loss {
    last: Sight,
    /// Whether the cluster has declared the director down since then.
    was_declared: bool,
    /// Whether this director has had its turn.
    is_settled: bool,
}

#[derive(Default)]
struct Watch {
    running: BTreeMap<DirectorId, Sight>,
    lost: BTreeMap<DirectorId, Loss>,
}

/// Answers another director's request.
pub fn respond(api: &Api, request: EventRequest) -> Option<Held> {
    match request {
        EventRequest::RecordEvent(event) => {
            api.events.insert(*event);
            None
        }
        EventRequest::CountHeld { owner, except } => Some(count_held(api, owner, &except)),
    }
}

fn count_held(api: &Api, owner: DirectorId, except: &BTreeSet<BackendId>) -> Held {
    let mut held = Held { by_bucket: vec![0; BUCKETS], ..Held::default() };
    let table = api.forwarder.get().map(|forwarder| forwarder.sessions().as_ref());
    held.lacking = coverage::lacking_during(api.node.cluster().as_deref(), table, |table| {
        let inspection = table.inspection();
        inspection.for_each_held_for(owner, |bucket, backend| {
            held.by_bucket[bucket.index()] += u64::from(!except.contains(&backend));
        });
        held.adopted = inspection.adopted_from(owner, |backend| !except.contains(&backend));
        held.has_unconfirmed_adoptions = inspection.has_unconfirmed_adoptions();
    });
    held
}

fn proxies_of(api: &Api, cluster: &ClusterState, member: &Member) -> Vec<ProxyRun> {
    let run = |name: &String| {
        let known = api.proxies.reports.get(name);
        let processes = known.processes();
        let latest = known.latest()?;
        let connections = processes.iter().map(|process| process.connections);
        let backend = cluster.groups.get(PROXY_GROUP)?.backends.get(name)?.id;
        // A proxy that has only just disconnected may have failed with the director.
        let connections = connections.reduce(u64::saturating_add).unwrap_or(latest.connections);
        let has_failed_before = processes.is_empty() && !is_healthy(api, backend);
        let run = ProxyRun { name: name.clone(), backend, instance: latest.instance, connections };
        (!has_failed_before).then_some(run)
    };
    let enrolled = cluster.proxies.enrolled.iter();
    let local = enrolled.filter(|(_, proxy)| proxy.shares_machine_with(member));
    local.filter_map(|(name, _)| run(name)).collect()
}

fn is_healthy(api: &Api, backend: BackendId) -> bool {
    api.health.view_for(!api.node.has_leader()).is_healthy(backend) != Some(false)
}

fn has_failed(api: &Api, proxy: &ProxyRun) -> bool {
    let known = api.proxies.reports.get(&proxy.name);
    !is_healthy(api, proxy.backend) || known.latest().is_some_and(|r| r.instance != proxy.instance)
}

/// Asks the running directors what they have of a lost director's sessions.
async fn ask_survivors(
    api: &Api,
    cluster: &ClusterState,
    (owner, loss): (DirectorId, &Loss),
    except: BTreeSet<BackendId>,
) -> Survivors {
    let peers = api.node.store.peers();
    let others = Vec::from_iter(peers.iter().filter(|peer| peer.id != owner));
    let request = EventRequest::CountHeld { owner, except: except.clone() };
    let running = others.iter().filter(|peer| peer.up);
    let answers = join_all(running.map(|peer| api.node.request(peer.id, &request, COUNT_TIMEOUT)));
    let handle = api.clone();
    let own = tokio::task::spawn_blocking(move || count_held(&handle, owner, &except));
    let mut counts = Vec::from_iter(answers.await.into_iter().flatten().flatten());
    counts.extend(own.await.ok());

    // A young session has two witnesses.
    let absent = others.iter().filter(|peer| !peer.up).count();
    let lacks_shards = coverage::uncovered(Some(cluster), counts.iter().map(|c| &c.lacking));
    let mut listeners = cluster.spec.listeners.iter();
    let hides_never = loss.last.summary.never_replicated.is_none()
        && listeners.any(|listener| listener.replicate_after == ReplicateAfter::Never);
    let running = others.iter().filter(|peer| peer.up);
    let summaries = running.filter_map(|peer| api.node.summaries.get(peer.id));
    let summaries = summaries.chain([api.node.summaries.own.load_full()]);
    // On a LAN, the survivors keep their addresses.
    let are_rehashed = api.lan.is_none() && absent < others.len();
    Survivors {
        exposed: summaries.filter(|_| are_rehashed).filter_map(|s| s.never_replicated).sum(),
        is_complete: counts.len() == others.len() + 1,
        may_lack_copies: absent >= 2 || lacks_shards.is_some() || hides_never,
        is_declared: loss.was_declared,
        counts,
    }
}

async fn publish_account(
    api: &Api,
    cluster: &ClusterState,
    (member, loss): (&Member, &Loss),
    returned: Option<Outcome>,
) {
    let last = &loss.last;
    if api.events.has_account(&member.name, last.time_s) {
        return;
    }
    let failed = Vec::from_iter(last.proxies.iter().filter(|proxy| has_failed(api, proxy)));
    let except = failed.iter().map(|proxy| proxy.backend).collect();
    let outcome = match returned {
        Some(outcome) => outcome,
        None => Outcome::Gone(ask_survivors(api, cluster, (member.id, loss), except).await),
    };
    let failed = Vec::from_iter(failed.iter().map(|p| (p.name.as_str(), p.connections)));
    let event = account::event(&member.name, &last.summary, &outcome, &failed);
    if !api.events.has_account(&member.name, last.time_s) {
        tracing::info!(reason = event.reason, "{}", event.text);
        peers::publish(api, Event { time_s: last.time_s, ..event }).await;
    }
}

impl Watch {
    /// Follows a director that was running, and notes its loss.
    fn follow(&mut self, api: &Api, cluster: &ClusterState, member: &Member, peer: &PeerStatus) {
        let summary = api.node.summaries.get(member.id);
        let is_new = |last: &Sight| {
            summary.as_ref().is_some_and(|new| new.incarnation != last.summary.incarnation)
        };
        if is_lost(member, peer) || self.running.get(&member.id).is_some_and(is_new) {
            let Some(mut last) = self.running.remove(&member.id) else { return };
            if let Some(summary) = summary.clone().filter(|_| !is_new(&last)) {
                last.summary = summary;
            }
            // After a pause of its own, this director knows less than the others.
            let is_recent = mono_ms() < last.at_ms + SUMMARY_LIFETIME_MS;
            if is_recent && member.state != MemberState::Drained {
                self.lost.insert(member.id, Loss { last, was_declared: false, is_settled: false });
            }
        } else if let Some(summary) = summary.filter(|_| peer.up) {
            let proxies = proxies_of(api, cluster, member);
            let sight = Sight { summary, proxies, at_ms: mono_ms(), time_s: api.events.now_s() };
            self.running.insert(member.id, sight);
        }
    }

    /// Publishes a lost director's account when it is due, and notes the director's return.
    async fn settle(&mut self, api: &Api, cluster: &ClusterState, member: &Member, is_up: bool) {
        let Some(loss) = self.lost.get_mut(&member.id) else { return };
        loss.was_declared |= member.down;
        let summary = api.node.summaries.get(member.id).filter(|_| is_up);
        let has_resumed = summary.map(|new| new.incarnation == loss.last.summary.incarnation);
        // A majority would have declared the director down, so it was this director that was cut off.
        let is_false_alarm = has_resumed == Some(true)
            && !loss.was_declared
            && api.node.store.control_peers().len() > 1;
        let peers = api.node.store.peers();
        let turn = peers.iter().filter(|peer| peer.up && Some(peer.id) < api.node.me()).count();
        if is_false_alarm {
            api.events.retract_account(&member.name, loss.last.time_s);
            loss.is_settled = true;
        } else if loss.is_settled && has_resumed == Some(true) {
            let text = format!("director {} was only paused or cut off", member.name);
            let had_never = loss.last.summary.never_replicated > Some(0);
            let reason =
                had_never.then(|| "idle sessions without a second copy may have survived".into());
            api.events.record(&api.node.spec.id, Event { text, reason, ..Event::default() });
        } else if !loss.is_settled
            && mono_ms() >= loss.last.at_ms + SETTLE_MS + turn as u64 * TURN_MS
        {
            let returned =
                has_resumed.map(|same| if same { Outcome::Resumed } else { Outcome::Restarted });
            publish_account(api, cluster, (member, loss), returned).await;
            loss.is_settled = true;
        }
        if loss.is_settled && has_resumed.is_some() {
            self.lost.remove(&member.id);
        }
    }
}

pub(super) async fn observe(api: &Api) {
    let (mut watch, mut changes) = (Watch::default(), api.node.changes());
    loop {
        changes.wait(Some(until_next_tick(TICK))).await;
        let Some(cluster) = api.node.cluster() else { continue };
        api.events.set_clocks(&api.node, &cluster);
        watch.running.retain(|id, _| cluster.members.contains_key(id));
        watch.lost.retain(|id, _| cluster.members.contains_key(id));
        for peer in api.node.store.peers() {
            let Some(member) = cluster.members.get(&peer.id) else { continue };
            if !watch.lost.contains_key(&peer.id) {
                watch.follow(api, &cluster, member, &peer);
            }
            watch.settle(api, &cluster, member, peer.up).await;
        }
        if let Some(forwarder) = api.forwarder.get() {
            let peers = api.node.store.peers();
            let is_away =
                |id| watch.lost.contains_key(&id) || peers.iter().any(|p| p.id == id && !p.up);
            forwarder.sessions().inspection().retain_adoptions(is_away);
        }
    }
}
