//! Builds the status of this director and its view of the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use holdfast_admin::{
    BackendStatus, ClusterStatus, DatabaseRole, Finding, FindingKind, NodeStatus, Obstacle, Outage,
    PlannedStatus, RaftGroupStatus, Severity, Status, TablesStatus,
};
use holdfast_common::text::printable;
use holdfast_node_backends::health::aggregate;
use holdfast_node_cluster::certificates;
use holdfast_node_cluster::placement;
use holdfast_node_cluster::summary::Summary;
use holdfast_node_http::proxies::Unusable;
use holdfast_node_http::site_certificates::{applied, coverage, now_s};
use holdfast_node_routing::outages::syn_floods::Syns;
use holdfast_node_traffic::lan;
use holdfast_schema::cluster::{ClusterState, DirectorId, MemberState, PROXY_GROUP};
use holdfast_state_store::Phase;

use super::settled::Members;
use super::{findings, quorum, roster, services, verdicts};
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
    let mut list = findings::List::default();
    let cluster = api.node.cluster().map(|cluster| {
        let merged = api.outages.merged(&cluster);
        let mut status = cluster_status(api, &cluster, merged.syns, &mut list);
        status.routers = merged.routers;
        if let Some(reason) = eviction_reason.clone() {
            let remedy = "disable its daemon, and empty its data directory";
            list = findings::List::default();
            list.add([FindingKind::Removed.problem(&api.node.spec.id, &reason, remedy)]);
            return last_known_status(status, &cluster, reason);
        }
        list.add_cluster(api, &cluster, &status);
        let delivery = verdicts::Delivery::new(api, merged.undelivered);
        status.outages = Some(merged.findings.iter().filter_map(Outage::of).collect());
        list.add(merged.findings);
        list.add(verdicts::judge(api, &cluster, &delivery, &mut status));
        status
    });
    if cluster.is_none() {
        list.add(api.node.summaries.diagnosis.load().findings.iter().cloned());
    }
    let findings = list.finish();
    let unsettled = cluster.as_ref().map_or(&[][..], |cluster| &cluster.unsettled);
    let warnings = findings.iter().filter(|finding| {
        finding.severity != Severity::Note
            && !matches!(finding.kind, FindingKind::Degraded | FindingKind::Down)
            && !unsettled.contains(&finding.message)
    });
    let warnings = warnings.map(Finding::to_string).collect();
    Status {
        director: api.node.spec.id.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        phase: phase.to_owned(),
        cluster,
        not_ready,
        obstacle: eviction_reason.map(|_| Obstacle::Removed).or(announced.obstacle),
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
        findings,
        warnings,
    }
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
    let (unsettled, in_progress) = (vec![reason], Vec::new());
    ClusterStatus { nodes, settled: false, unsettled, in_progress, ..status }
}

/// Builds the cluster's status without its verdicts. Adds the findings about the members to `list`.
fn cluster_status(
    api: &Api,
    cluster: &ClusterState,
    mut syns: Syns,
    list: &mut findings::List,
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
                version: summary.map(|s| printable(s.version())),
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
    let sites = cluster.spec.site_listeners();
    for (status, listener) in listeners.iter_mut().zip(cluster.listeners.values()) {
        status.syns = syns.remove(&listener.id);
        let listener = cluster.as_written(listener);
        for shortfall in sites.with(listener).filter_map(|listener| shortfalls.of(listener)) {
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
            let of_site = |site: &holdfast_schema::config::SiteListener| {
                Some(format!(
                    "site {}: {}",
                    site.site,
                    coverage::listener_problem(stored, &site.spec, now_s())?
                ))
            };
            status.problem = coverage::listener_problem(stored, listener, now_s())
                .or_else(|| sites.of(&listener.name).iter().find_map(of_site));
        }
    }
    backends.retain(|backend| backend.group != PROXY_GROUP);
    listeners.retain(|listener| !cluster.services.is_deleted(&listener.name));
    // A leader would declare a member down that stays silent. Without a leader, the wait ends after an election's time.
    let may_wait = !api.node.summaries.diagnosis.load().lacks_leader;
    let is_awaited =
        |id: &DirectorId| may_wait && cluster.members.get(id).map_or(leader.is_none(), |m| !m.down);
    let unheard = peers.iter().filter(|peer| peer.heartbeat_age_ms.is_none()).map(|peer| peer.id);
    let members = Members {
        awaited: &Vec::from_iter(unheard.filter(is_awaited)),
        nodes: &nodes,
        tie_breaker: tie_breaker.as_ref(),
        summaries: &summaries,
        groups: &groups,
        is_placed: cluster.is_placed(),
        planned: &planned,
        // Advise no take-over if this director is cut off from the LAN. The other may then only appear to be down.
        majority_remedy: if api.lan.as_ref().is_some_and(|lan| lan.view().is_detached()) {
            "reconnect this director to the LAN"
        } else {
            quorum::remedy(cluster.is_bare_pair())
        },
    };
    let mut unsettled = members.unsettled(&backends);
    let placement = placement::status(cluster, &raft);
    for reason in placement::unsettled(cluster, &placement) {
        unsettled.step_unless(members.has_failed(), reason);
    }
    for n in &nodes {
        if let Some(revision) = n.revision.filter(|revision| *revision != cluster.revision) {
            unsettled.step(format!(
                "{} still uses configuration revision {revision}, not {}",
                n.name, cluster.revision
            ));
        }
    }
    for step in holdfast_node_http::proxies::status::unsettled(&proxies, cluster.revision) {
        unsettled.step(step);
    }
    // A cluster that has refused its first file must not look finished.
    let diagnoses = summaries.values().flat_map(|summary| &summary.diagnosis);
    for finding in diagnoses.flat_map(|d| &d.findings).filter(|_| cluster.revision == 1) {
        if (finding.kind, finding.severity) == (FindingKind::Configuration, Severity::Problem) {
            unsettled.fault(finding.clone());
        }
    }
    for difference in roster::differences(&api.node, cluster) {
        unsettled.step(difference.message);
    }
    if let Some(lan) = &api.lan {
        lan::report::unsettled(lan, &mut unsettled);
    }
    if let Some(finding) = differing_tables(&nodes, &summaries) {
        unsettled.fault(finding);
    }
    if raft.iter().any(|g| g.joint) {
        unsettled.step("a change of voters is in progress".to_owned());
    }
    let unprotected = api.outages.unprotected(cluster);
    list.add(members.check_protection(&unprotected, &mut unsettled));
    if !cannot_judge_peers(api, &members) {
        list.add(unsettled.faults);
    }
    for node in nodes.iter().filter(|node| node.up) {
        let diagnosis = summaries.get(&DirectorId(node.id)).and_then(|s| s.diagnosis.as_ref());
        list.add(diagnosis.into_iter().flat_map(|d| d.findings.iter().cloned()));
    }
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
        placement: Some(placement),
        planned,
        backends,
        proxies,
        listeners: Some(listeners),
        outages: Some(Vec::new()),
        unprotected,
        routers: Vec::new(),
        http: api.proxies.reports.traffic(),
        tie_breaker,
        settled: unsettled.reasons.is_empty(),
        verdicts: Vec::new(),
        in_progress: unsettled.steps,
        unsettled: unsettled.reasons,
    }
}

/// Whether this director misses its peers only because of its own state: its store does not run, or it is drained and
/// disconnected. The others would report a real loss. A pair has no third member to do that.
fn cannot_judge_peers(api: &Api, members: &Members<'_>) -> bool {
    let mut up = members.nodes.iter().chain(members.tie_breaker).filter(|node| node.up);
    let is_drained_and_alone =
        up.next().is_some_and(|own| own.state == MemberState::Drained) && up.next().is_none();
    api.node.store.offline_cause().is_some()
        || is_drained_and_alone && members.nodes.len() + members.tie_breaker.iter().len() > 2
}

/// Finds two directors whose forwarding tables differ, although both were built from the same configuration revision,
/// health version and discovered backends. Such a difference indicates a bug or a memory error.
fn differing_tables(
    nodes: &[NodeStatus],
    summaries: &BTreeMap<DirectorId, Arc<Summary>>,
) -> Option<Finding> {
    let mut first_built = BTreeMap::new();
    nodes.iter().filter(|node| node.up).find_map(|node| {
        let s = summaries.get(&DirectorId(node.id))?;
        let inputs = (s.revision, s.health_version, s.discovery_version);
        let (first, hash) = *first_built.entry(inputs).or_insert((&node.name, s.table_hash));
        (hash != s.table_hash && s.table_hash != 0 && hash != 0).then(|| {
            FindingKind::Configuration.problem(
                "forwarding tables",
                format!("{first} and {} have different forwarding tables at revision {}", node.name, s.revision),
                "save `holdfast support-bundle` for a bug report, and then drain and restart one of them",
            )
        })
    })
}

/// The latest summary of each member, including this director.
fn summaries(api: &Api, cluster: &ClusterState) -> BTreeMap<DirectorId, Arc<Summary>> {
    let mut summaries = BTreeMap::new();
    for id in cluster.members.keys() {
        let summary = if api.node.me() == Some(*id) {
            Some(Arc::new(api.summary.build()))
        } else {
            api.node.summaries.get(*id)
        };
        summaries.extend(summary.map(|s| (*id, s)));
    }
    summaries
}

/// The reasons why a server that accepts writes receives no clients.
const FENCED: &str = "it is a former writer, and may lack confirmed writes: make it a standby; only if no other writer is left, drain and undrain it to permit its use";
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
        let is_healthy = |id| cluster_health.get(&id) == Some(&true);
        let needs_spares =
            g.backends.values().all(|b| b.spec.is_spare(group) || !b.is_available(&is_healthy));
        for (name, backend) in &g.backends {
            let local = local.get(&backend.id);
            let role = local.and_then(|local| local.role);
            let fails_locally = leaderless && local.is_some_and(|l| l.healthy == Some(false));
            let passes = cluster_health.get(&backend.id).map(|healthy| *healthy && !fails_locally);
            // A leader of release 0.6.0 publishes no standbys.
            let is_standby = version.has(backend.id, aggregate::Finding::Standby)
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
                active: active.map(|active| active == Some(backend.id)).or(backend
                    .spec
                    .is_spare(group)
                    .then_some(needs_spares && healthy == Some(true))),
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
