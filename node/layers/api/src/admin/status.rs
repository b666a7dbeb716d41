//! Builds the status of this director and its view of the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use holdfast_admin::{
    BackendStatus, ClusterStatus, DatabaseRole, NodeStatus, Outage, PlannedStatus, RaftGroupStatus,
    Status, TablesStatus,
};
use holdfast_node_backends::health::aggregate::Finding;
use holdfast_node_cluster::Node;
use holdfast_node_cluster::certificates;
use holdfast_node_cluster::placement;
use holdfast_node_cluster::summary::Summary;
use holdfast_node_http::proxies::Unusable;
use holdfast_node_http::site_certificates::{applied, coverage, now_s};
use holdfast_node_routing::announce::state::AnnouncerStatus;
use holdfast_node_routing::outages::syn_floods::Syns;
use holdfast_node_traffic::lan;
use holdfast_schema::cluster::{ClusterState, DirectorId, PROXY_GROUP};
use holdfast_schema::config::HealthCheck;
use holdfast_schema::format::Format;
use holdfast_state_store::Phase;

use super::config;
use super::services;
use super::settled::{tie_breaker_problems, unsettled_reasons};
use crate::features::Api;

/// `GET /v1/status`
pub async fn status(State(api): State<Api>) -> Json<Status> {
    Json(build_status(&api))
}

/// Builds the status that this director reports.
pub fn build_status(api: &Api) -> Status {
    let announced = api.announcer.status();
    let phase = match api.node.store.phase() {
        Phase::Waiting => "waiting",
        Phase::Member => "member",
    };
    let mut warnings = Vec::new();
    warnings.extend(api.node.store.damage());
    let data_dir = &api.node.spec.data_dir;
    warnings
        .extend(holdfast_node_os::disk::Disk::of(data_dir).and_then(|disk| disk.warning(data_dir)));
    warnings.extend(holdfast_node_cluster::take_over::warnings(&api.node));
    warnings.extend(failing_links(&api.node));
    warnings.extend(api.node.store.running_former_members().iter().map(|former| {
        format!(
            "{} was removed from the cluster, but is still running or has just stopped (last at {}): disable its daemon, and empty its data directory",
            former.name, former.address
        )
    }));
    // Omit `pair_warning`, which advises a take-over, if this director is cut off from the LAN. The other director may
    // then only appear to be down.
    if !api.lan.as_ref().is_some_and(|lan| lan.view().is_detached()) {
        warnings.extend(super::quorum::pair_warning(&api.node));
    }
    warnings.extend(api.lan.iter().flat_map(|lan| lan::report::unreachable_directors(lan)));
    warnings.extend(api.node.cluster().and_then(|cluster| lan::report::unknown_holders(&cluster)));
    warnings.extend(crate::notifications::warning(&api.node.spec));
    if let Some(bird) = &api.announcer.bird
        && let Err(error) = &*bird.latest()
    {
        warnings.push(error.to_string());
    }
    warnings.extend(additional_warnings(&announced));
    let table = api.forwarder.get().map(|forwarder| forwarder.sessions().stats());
    warnings.extend(
        table.and_then(|t| half_open_warning(t.half_open, t.max_half_open, t.half_open_evicted)),
    );
    warnings
        .extend(api.node.cluster().iter().flat_map(|c| config::tunnel_mtu_problems(api, &c.spec)));
    warnings.extend(
        api.node
            .cluster()
            .iter()
            .flat_map(|c| holdfast_node_backends::discovery::report::warnings(c)),
    );
    warnings.extend(holdfast_node_http::site_certificates::report::warnings(&api.node));
    warnings.extend(api.proxies.problems());
    warnings.extend(
        api.node
            .cluster()
            .iter()
            .flat_map(|c| super::owners::warnings(c, holdfast_node_os::clock::unix_ms() / 1_000)),
    );
    let eviction_reason = api.node.store.eviction_reason();
    let not_ready = match api.node.store.phase() {
        Phase::Waiting => {
            let by_hand = "waiting for `holdfast cluster init`, or for a start with a join token";
            let reason = api
                .node
                .store
                .gathering_reason()
                .map(|reason| format!("waiting for its peers: {reason}"));
            vec![reason.unwrap_or(by_hand.to_owned())]
        }
        Phase::Member => eviction_reason
            .clone()
            .or(api.node.store.offline_cause().map(|cause| {
                format!("{cause}, so it serves its saved configuration without the other directors")
            }))
            .map_or_else(|| announced.not_ready.clone(), |reason| vec![reason]),
    };
    let cluster = api.node.cluster().map(|cluster| {
        let found = api.outages.merged(&cluster);
        warnings.extend(found.outages.iter().map(Outage::to_string).chain(found.warnings));
        let mut status = cluster_status(api, &cluster, found.outages, found.syns);
        status.routers = found.routers;
        warnings.extend(several_writers(&cluster, &status.backends));
        warnings.extend(exposed_passwords(&cluster));
        match eviction_reason {
            None => status,
            Some(reason) => last_known_status(status, &cluster, reason),
        }
    });
    warnings.extend(
        cluster
            .iter()
            .flat_map(|c| &c.pending)
            .filter_map(holdfast_node_cluster::confirmation::warning),
    );
    warnings.extend(cluster.iter().flat_map(|c| certificates::warnings(&c.certificates)));
    Status {
        director: api.node.spec.id.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        phase: phase.to_owned(),
        cluster,
        not_ready,
        tables: api.forwarder.get().map(|forwarder| {
            let tables = forwarder.tables();
            let (revision, health_version) = (tables.revision, tables.health_version);
            // Truncate the hash to 48 bits so that it equals the value in the metrics, which is stored as a double.
            TablesStatus { revision, health_version, hash: tables.hash & 0xffff_ffff_ffff }
        }),
        xdp_mode: api
            .forwarder
            .get()
            .map_or("none", |f| if f.is_native() { "native" } else { "skb" })
            .to_owned(),
        hooks: api.forwarder.get().map(|f| f.hooks(api.node.spec.xdp_mode)).unwrap_or_default(),
        fast_lane: api.forwarder.get().map(|forwarder| forwarder.fast_lane()),
        leading_drop: api.outages.leading_drop(),
        lan: api.lan.as_deref().map(lan::report::status),
        warnings,
    }
}

fn several_writers(cluster: &ClusterState, backends: &[BackendStatus]) -> Vec<String> {
    let groups =
        cluster.groups.iter().filter(|(_, g)| g.spec.single_active && g.spec.has_one_writer());
    let describe = |(group, _): (&String, _)| {
        let writers = backends.iter().filter(|b| {
            b.group == *group
                && b.healthy == Some(true)
                && b.role == Some(DatabaseRole::Writer)
                && !b.draining
        });
        let writers = Vec::from_iter(writers.map(|backend| backend.name.as_str()));
        (writers.len() > 1).then(|| format!(
            "several servers of group {group} accept writes ({}): stop or drain all but one, or set `multi-writer` if they replicate to each other",
            writers.join(", ")
        ))
    };
    groups.filter_map(describe).collect()
}

/// Names the groups whose checks send a password to any server that requests it, although they could avoid that.
fn exposed_passwords(cluster: &ClusterState) -> Option<String> {
    let is_exposed = |check: &HealthCheck| {
        check.unverified_password && check.ca.is_none()
            || check.withholds_password() && cluster.format < Format::TWELFTH
    };
    let groups = cluster.spec.groups.iter().filter(|group| {
        let mut overriding = group.backends.iter().filter(|backend| !backend.health.is_empty());
        is_exposed(&group.health.check)
            || overriding.any(|backend| is_exposed(&group.health_of(backend).check))
    });
    let names = Vec::from_iter(groups.map(|group| group.name.as_str()));
    let remedy = if cluster.format < Format::TWELFTH {
        "set health `ca`"
    } else {
        "set health `ca`, or remove `unverified-password` if the servers use challenges"
    };
    (!names.is_empty()).then(|| {
        format!(
            "the check of group {} gives its password to unverified servers: {remedy}",
            names.join(", ")
        )
    })
}

fn failing_links(node: &Node) -> Vec<String> {
    let Some(cluster) = node.cluster() else { return Vec::new() };
    let effect =
        if cluster.is_bare_pair() { "" } else { ", so other members relay their messages" };
    let describe = |(from, to)| {
        let (from, to) = (cluster.control_member(from)?, cluster.control_member(to)?);
        Some(format!(
            "{} cannot reach {}{effect}: allow UDP from {} to {}",
            from.name, to.name, from.address, to.address
        ))
    };
    node.store.failing_links().into_iter().filter_map(describe).collect()
}

/// Returns a warning if many sessions are half-open, which indicates a SYN flood or unresponsive backends.
fn half_open_warning(half_open: u32, capacity: u32, evicted: u64) -> Option<String> {
    // With few backends, the source ports towards the backends run out long before a large session table is full.
    // Evictions therefore cause a warning even if the table has room.
    let crowded = evicted > 0 && half_open >= 10_000;
    (crowded || half_open >= capacity.div_ceil(2)).then(|| {
        format!(
            "{half_open} of at most {capacity} half-open sessions: the cause is a SYN flood or unresponsive backends; \
             when table space or ports run out, new sessions replace the oldest sessions that no client has confirmed"
        )
    })
}

/// Returns the warnings that are not already among the reasons why the director is not ready. These warnings are the
/// faults that do not make the director withdraw its routes, and the progress notes of a running drain.
fn additional_warnings(announced: &AnnouncerStatus) -> Vec<String> {
    let local =
        announced.local_problems.iter().filter(|l| !announced.not_ready.contains(l)).cloned();
    let drain = announced.drain.iter().flat_map(|(_, notes)| notes);
    local.chain(drain.map(|note| format!("drain: {note}"))).collect()
}

/// Adjusts the cluster status if this director was removed from the cluster. Its peers no longer communicate with it,
/// so the status shows their last recorded state instead of reporting them as down.
fn last_known_status(
    status: ClusterStatus,
    cluster: &ClusterState,
    reason: String,
) -> ClusterStatus {
    let down = |id| cluster.members.get(&DirectorId(id)).is_some_and(|m| m.down);
    let nodes = status.nodes.into_iter().map(|n| NodeStatus { up: !down(n.id), ..n }).collect();
    ClusterStatus { nodes, settled: false, unsettled: vec![reason], ..status }
}

fn cluster_status(
    api: &Api,
    cluster: &ClusterState,
    outages: Vec<Outage>,
    mut syns: Syns,
) -> ClusterStatus {
    let name = |id: &DirectorId| {
        cluster.control_member(*id).map_or_else(|| format!("director {id}"), |m| m.name.clone())
    };
    let raft = api.node.store.groups();
    let leader = raft.first().and_then(|control| control.leader.as_ref()).map(name);
    let groups: Vec<RaftGroupStatus> = raft
        .iter()
        .map(|g| RaftGroupStatus {
            name: g.name.clone(),
            leader: g.leader.as_ref().map(name),
            term: g.term,
            committed: g.committed,
            applied: g.applied,
            voters: g.voters.iter().map(name).collect(),
            learners: g.learners.iter().map(name).collect(),
            sessions: g.sessions,
        })
        .collect();
    let summaries = summaries(api, cluster);
    let peers = api.node.store.control_peers();
    let mut nodes: Vec<NodeStatus> = cluster
        .control_members()
        .map(|member| {
            let up =
                api.node.me() == Some(member.id) || peers.iter().any(|p| p.id == member.id && p.up);
            // The last summary of a director that is down is out of date.
            let summary = summaries.get(&member.id).filter(|_| up);
            NodeStatus {
                id: member.id.0,
                name: member.name.clone(),
                address: member.address,
                state: member.state,
                up,
                ready: summary.map(|s| s.ready),
                announcement: summary.and_then(|s| s.announcement),
                revision: summary.map(|s| s.revision),
                incarnation: member.incarnation,
                lips: cluster.lips_of(member.id).map(|lip| lip.to_string()).collect(),
                sessions: summary.map(|s| s.owned),
                protection: summary.and_then(|s| s.protection),
                unprotected_sessions: summary.map_or(0, |s| s.unprotected_sessions),
                votes: raft.iter().filter(|g| g.voters.contains(&member.id)).count() as u32,
            }
        })
        .collect();
    let tie_breaker = nodes.pop_if(|_| cluster.extensions.tie_breaker.is_some());
    let planned: Vec<PlannedStatus> = cluster
        .planned
        .iter()
        .map(|p| PlannedStatus { id: p.id, kind: p.kind, director: name(&p.director) })
        .collect();
    let proxies = holdfast_node_http::proxies::status::all(&api.proxies, cluster);
    let unusable = Unusable::reported(&api.proxies.reports, &proxies);
    let mut backends = backends(api, cluster, leader.is_none(), &unusable);
    let health = api.health.current();
    let mut listeners = services::listeners(cluster, &backends, &health.transitions);
    let (shortfalls, stored) = (unusable.shortfalls(cluster, &health), applied(&api.node).ok());
    for (status, listener) in listeners.iter_mut().zip(cluster.listeners.values()) {
        status.syns = syns.remove(&listener.id);
        let listener = cluster.as_written(listener);
        if let Some(shortfall) = shortfalls.of(listener) {
            status.backends = status.backends.min(shortfall.usable);
            status.problem = status.problem.take().or_else(|| shortfall.problem.clone());
        }
        if let Some(group) = cluster.groups.get(&listener.group).filter(|g| g.spec.single_active) {
            let version = api.health.view_for(leader.is_none());
            let healthy = |id| version.healthy.get(&id) == Some(&true);
            status.problem =
                api.single_active.problem(cluster, group, &healthy).or(status.problem.take());
            status.backends = status.problem.is_none().into();
            let active = api.single_active.active(group.id).filter(|id| healthy(*id));
            status.served_by_backups =
                group.backends.values().any(|b| Some(b.id) == active && b.spec.backup);
        }
        if let (None, Some(stored)) = (&status.problem, &stored) {
            status.problem = coverage::listener_problem(stored, listener, now_s());
        }
    }
    backends.retain(|backend| backend.group != PROXY_GROUP);
    listeners.retain(|listener| !cluster.services.is_deleted(&listener.name));
    let summary_of = |n: &NodeStatus| summaries.get(&DirectorId(n.id)).cloned();
    let (control, others) = groups.split_at(groups.len().min(tie_breaker.iter().len()));
    let mut reasons =
        unsettled_reasons(&nodes, summary_of, (others, cluster.is_placed()), &planned, &backends);
    reasons.extend(
        tie_breaker
            .iter()
            .zip(control)
            .flat_map(|(t, control)| tie_breaker_problems(&nodes, t, control)),
    );
    let placement = (cluster.format >= Format::NINTH).then(|| placement::status(cluster, &raft));
    reasons.extend(placement.iter().flat_map(|status| placement::unsettled(cluster, status)));
    for n in &nodes {
        if let Some(summary) = summary_of(n).filter(|s| n.up && s.revision != cluster.revision) {
            reasons.push(format!(
                "{} still uses configuration revision {}, not {}",
                n.name, summary.revision, cluster.revision
            ));
        }
    }
    reasons.extend(holdfast_node_http::proxies::status::unsettled(&proxies, cluster.revision));
    reasons.extend(api.lan.as_deref().map(lan::report::unsettled).unwrap_or_default());
    reasons.extend(differing_tables(&api.node, &nodes, &summaries));
    if raft.iter().any(|g| g.joint) {
        reasons.push("a change of voters is in progress".to_owned());
    }
    let unprotected = api.outages.unprotected(cluster);
    reasons.extend(unprotected.iter().filter(|entry| entry.is_failure).map(ToString::to_string));
    ClusterStatus {
        id: cluster.cluster_id.clone(),
        format: Some(holdfast_node_cluster::format::status(&api.node, &api.format_hold, cluster)),
        certificates: certificates::status(cluster, &summaries),
        revision: cluster.revision,
        services_version: Some(cluster.services.version).filter(|version| *version > 0),
        pending: holdfast_node_cluster::confirmation::status(&api.confirmation, cluster),
        membership_epoch: cluster.membership_epoch,
        leader,
        nodes,
        groups,
        placement,
        planned,
        backends,
        proxies,
        listeners: Some(listeners),
        outages: Some(outages),
        unprotected,
        routers: Vec::new(),
        http: api.proxies.reports.traffic(),
        tie_breaker,
        settled: reasons.is_empty(),
        unsettled: reasons,
    }
}

/// Describes the directors whose forwarding tables differ from this director's tables, although both were built from
/// the same configuration revision, health version and discovered backends. Such a difference indicates a bug or a
/// memory error.
fn differing_tables(
    node: &Node,
    nodes: &[NodeStatus],
    summaries: &BTreeMap<DirectorId, Arc<Summary>>,
) -> Vec<String> {
    let Some(own_summary) = node.me().and_then(|me| summaries.get(&me)) else { return Vec::new() };
    let differs = |n: &&NodeStatus| {
        summaries.get(&DirectorId(n.id)).is_some_and(|s| {
            (s.revision, s.health_version) == (own_summary.revision, own_summary.health_version)
                && s.discovery_version == own_summary.discovery_version
                && s.table_hash != own_summary.table_hash
        })
    };
    let describe = |n: &NodeStatus| {
        format!(
            "{} and this director have different forwarding tables at revision {}",
            n.name, own_summary.revision
        )
    };
    nodes.iter().filter(|n| n.up).filter(differs).map(describe).collect()
}

/// The latest summary of each member, including this director.
fn summaries(api: &Api, cluster: &ClusterState) -> BTreeMap<DirectorId, Arc<Summary>> {
    let mut summaries = BTreeMap::new();
    for id in cluster.members.keys() {
        let summary = match api.node.me() == Some(*id) {
            true => Some(Arc::new(api.summary.build())),
            false => api.node.summaries.get(*id),
        };
        summaries.extend(summary.map(|s| (*id, s)));
    }
    summaries
}

/// The reasons why a server that accepts writes receives no clients.
const FENCED: &str = "it is a former writer, and may lack confirmed writes: make it a standby, or drain and undrain it to permit its use";
const SECOND_WRITER: &str = "another server is the writer: make this server a standby, or set `multi-writer` if they replicate to each other";

/// Builds the status of every backend. Without a Raft leader, no new health version is produced. A backend is then
/// reported as healthy only if the forwarding tables still use it and this director's own health check has not failed.
fn backends(
    api: &Api,
    cluster: &ClusterState,
    leaderless: bool,
    unusable: &Unusable,
) -> Vec<BackendStatus> {
    let version = api.health.view_for(leaderless);
    let cluster_health = &version.healthy;
    let local = api.health.runner.local();
    let mut rows = Vec::new();
    for (group, g) in &cluster.groups {
        let active = g.spec.single_active.then(|| api.single_active.active(g.id));
        for (name, backend) in &g.backends {
            let local = local.get(&backend.id);
            let role = local.and_then(|local| local.role);
            let fails_locally = leaderless && local.is_some_and(|l| l.healthy == Some(false));
            let passes = cluster_health.get(&backend.id).map(|healthy| *healthy && !fails_locally);
            // A leader of release 0.6.0 publishes no standbys.
            let is_standby = version.has(backend.id, Finding::Standby)
                || passes == Some(false) && role == Some(DatabaseRole::Standby);
            let healthy = passes.map(|passes| passes || is_standby);
            let reason = if !version.withheld.contains(&backend.id) {
                local.and_then(|local| local.explanation(healthy))
            } else if version.transitions.fenced.contains(&backend.id) {
                Some(FENCED.to_owned())
            } else {
                Some(SECOND_WRITER.to_owned())
            };
            let mut row = BackendStatus {
                group: group.clone(),
                name: name.clone(),
                address: backend.spec.address,
                backup: backend.spec.backup,
                priority: Some(backend.tier(&version.transitions).priority).filter(|p| *p > 0),
                active: active
                    .map(|active| active == Some(backend.id))
                    .or(backend.spec.is_spare(group).then_some(healthy == Some(true))),
                weight: backend.spec.weight,
                draining: backend.spec.draining,
                healthy,
                role: if is_standby { Some(DatabaseRole::Standby) } else { role },
                reason,
                unusable_by: Vec::new(),
            };
            unusable.annotate(backend.id, &mut row);
            rows.push(row);
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_on_serving_director_is_a_warning() {
        let mut announced = AnnouncerStatus {
            local_problems: vec!["the rule is missing".to_owned()],
            drain: Some(("vips-worse", vec!["no other director can serve".to_owned()])),
            ..AnnouncerStatus::default()
        };
        assert_eq!(
            additional_warnings(&announced),
            ["the rule is missing", "drain: no other director can serve"]
        );
        announced.not_ready = announced.local_problems.clone();
        announced.drain = None;
        assert!(additional_warnings(&announced).is_empty(), "a fault is reported only once");
    }

    #[test]
    fn many_half_open_sessions_are_a_warning() {
        assert_eq!(half_open_warning(49, 100, 7), None);
        assert_eq!(half_open_warning(90_000, 250_000, 0), None);
        assert!(half_open_warning(90_000, 250_000, 7).is_some());
        assert!(
            half_open_warning(50, 100, 0)
                .unwrap()
                .starts_with("50 of at most 100 half-open sessions")
        );
    }
}
