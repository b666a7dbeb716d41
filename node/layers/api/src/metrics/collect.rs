//! Collects all metric values from the daemon's components.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_admin::{Announcement, Status};
use holdfast_director::core::{CoreConfig, Count, DropReason};
use holdfast_director::session::PROBES_PER_SECOND;
use holdfast_node_backends::health::aggregate::HealthVersion;
use holdfast_node_cluster::Node;
use holdfast_node_cluster::certificates;
use holdfast_node_http::proxies::{Shortfalls, Unusable};
use holdfast_node_traffic::forward::{Forwarder, dropped_outside_the_core};
use holdfast_schema::cluster::{ClusterState, MemberState};
use holdfast_state_store::metrics::LATENCY_BOUNDS_US;
use holdfast_state_store::peer::{HandshakeFailure, NetMetrics};

use super::names;
use super::per_service;
use super::scrape::Scrape;
use crate::features::Api;
use crate::requests::MAX_CONCURRENT_REQUESTS;

/// Returns the current values of all metrics of this director, in Prometheus's text format.
pub fn text(api: &Api, status: &Status) -> String {
    let mut out = Scrape::new(names::all());
    out.flag("holdfast_build_info", &[env!("CARGO_PKG_VERSION")], true);
    super::verdicts::collect(status, &mut out);
    announcements(api, &mut out);
    for (name, link) in &api.node.network.borrow().links {
        out.count("holdfast_interface_mtu_bytes", &[name], u64::from(link.mtu));
    }
    own_counters(api, &mut out);
    limits(&api.node, &mut out);
    if let Some(forwarder) = api.forwarder.get() {
        packets(forwarder, &mut out);
        sessions(forwarder, &mut out);
        tables(forwarder, &mut out);
        super::access_lists::collect(forwarder, &mut out);
        super::syn_floods::collect(forwarder, &mut out);
    }
    cluster(api, &mut out);
    if let (Some(forwarder), Some(cluster)) = (api.forwarder.get(), api.node.cluster()) {
        per_service::collect(&cluster, &forwarder.sessions().counters().values(), &mut out);
    }
    let pending = api.node.cluster().and_then(|cluster| {
        holdfast_node_cluster::confirmation::status(&api.confirmation, &cluster)
    });
    out.flag("holdfast_config_pending", &[], pending.is_some());
    out.flag("holdfast_config_rollback_overdue", &[], pending.is_some_and(|p| p.problem.is_some()));
    super::scheduling::collect(api, &mut out);
    super::site_certificates::collect(&api.node, &mut out);
    super::placement::collect(api, &mut out);
    super::protection::collect(api, &mut out);
    super::lan::collect(api, &mut out);
    super::proxies::collect(api, &mut out);
    store(&api.node, &mut out);
    out.text()
}

fn announcements(api: &Api, out: &mut Scrape) {
    let announced = api.announcer.status();
    out.flag("holdfast_ready", &[], announced.ready);
    out.count("holdfast_local_problems", &[], announced.local_problems.len() as u64);
    for &state in Announcement::ALL {
        out.flag("holdfast_announcement", &[state.label()], announced.announcement == Some(state));
    }
    out.count("holdfast_announced_routes", &[], announced.routes as u64);
    if let Some(bird) = &api.announcer.bird
        && let Ok(exported) = &*bird.latest()
    {
        let up = exported.established.len();
        out.count("holdfast_bgp_sessions", &["established"], up as u64);
        out.count("holdfast_bgp_sessions", &["down"], exported.sessions.saturating_sub(up) as u64);
        let up = exported.bfd.iter().filter(|session| session.is_up()).count();
        out.count("holdfast_bfd_sessions", &["up"], up as u64);
        out.count("holdfast_bfd_sessions", &["down"], (exported.bfd.len() - up) as u64);
    }
    if let Some(guard) = &api.announcer.guard {
        out.flag("holdfast_guard_holding", &[], guard.is_holding());
        for (reason, n) in guard.releases() {
            out.count("holdfast_guard_releases_total", &[reason.label()], n);
        }
    }
}

fn own_counters(api: &Api, out: &mut Scrape) {
    let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let (counters, forwarder) = (&api.sessions.counters, api.forwarder.get());
    let on_lan = api.lan.as_ref().map_or(0, |lan| get(&lan.address_changes));
    out.count("holdfast_stalls_total", &[], get(&api.announcer.stalls));
    out.count("holdfast_route_changes_total", &[], get(&api.announcer.route_changes) + on_lan);
    out.count(
        "holdfast_tables_installed_total",
        &[],
        forwarder.map_or(0, |f| get(&f.tables_installed)),
    );
    out.count("holdfast_misses_pending", &[], get(&counters.misses_pending));
    out.count("holdfast_misses_total", &["repeated"], get(&counters.misses_repeated));
    out.count("holdfast_misses_total", &["overflow"], get(&counters.misses_overflow));
    out.count("holdfast_proposals_refused_total", &[], get(&counters.proposals_refused));
    if let Some(disk) = holdfast_node_os::disk::Disk::of(&api.node.spec.data_dir) {
        out.count(
            "holdfast_disk_free_bytes",
            &[],
            if disk.is_read_only { 0 } else { disk.free_bytes },
        );
    }
    for (result, count) in crate::notifications::RESULTS.into_iter().zip(&api.notifications) {
        out.count("holdfast_notifications_total", &[result], get(count));
    }
    for (reason, lines) in api.sessions.dropped_log_lines() {
        out.count("holdfast_access_log_dropped_lines_total", &[reason.label()], lines);
    }
    let skipped = forwarder.map_or(0, |forwarder| forwarder.sessions().access_log().skipped());
    out.count("holdfast_access_log_skipped_attempts_total", &[], skipped);
    out.count("holdfast_admin_requests_total", &[], get(&api.requests.received));
    out.count("holdfast_admin_under_way", &[], api.requests.in_progress());
    out.count("holdfast_admin_busy_total", &[], get(&api.requests.busy));
    let refused = "holdfast_admin_refused_total";
    out.count(refused, &["unauthenticated"], get(&api.requests.unauthenticated));
    out.count(refused, &["not_allowed"], get(&api.requests.not_allowed));
    out.count("holdfast_admin_evicted_total", &[], get(&api.requests.evicted));
}

fn limits(node: &Node, out: &mut Scrape) {
    let workers = u64::from(node.spec.workers);
    let core = CoreConfig::for_workers(node.spec.max_sessions, node.spec.workers);
    let queued = holdfast_state_store::Limits::default();
    for (subject, limit) in [
        ("parked_packets", u64::from(core.waiting_packets) * workers),
        ("misses_asked_per_second", u64::from(node.spec.asks_per_second)),
        ("misses_asked_per_second_and_prefix", u64::from(node.spec.asks_per_second_and_prefix)),
        ("misses_pending", u64::from(core.waiting_flows) * workers),
        ("probes_per_second", PROBES_PER_SECOND),
        ("admin_under_way", MAX_CONCURRENT_REQUESTS as u64),
        ("changes_queued_per_shard", queued.proposals_per_shard as u64),
        ("young_sessions", u64::from(node.spec.max_young_sessions)),
        ("registrations_queued_per_home", queued.registrations_per_witness as u64),
    ] {
        out.count("holdfast_limit", &[subject], limit);
    }
}

/// Returns the metric name and label for a counter that has its own metric. Returns `None` for all other counters,
/// which are exported under `holdfast_core_events_total`.
fn dedicated_metric(count: Count) -> Option<(&'static str, &'static str)> {
    Some(match count {
        Count::ReceivedPackets => ("holdfast_packets_total", "received"),
        Count::ReceivedBytes => ("holdfast_bytes_total", "received"),
        Count::ToBackendPackets => ("holdfast_packets_total", "to_backend"),
        Count::ToBackendBytes => ("holdfast_bytes_total", "to_backend"),
        Count::ToClientPackets => ("holdfast_packets_total", "to_client"),
        Count::ToClientBytes => ("holdfast_bytes_total", "to_client"),
        Count::AnsweredEcho => ("holdfast_answered_packets_total", "echo"),
        Count::AnsweredReset => ("holdfast_answered_packets_total", "reset"),
        Count::AnsweredProbe => ("holdfast_answered_packets_total", "probe"),
        Count::AnsweredTooBig => ("holdfast_answered_packets_total", "too_big"),
        Count::AnsweredTtl => ("holdfast_answered_packets_total", "ttl"),
        Count::ExpiredClientsReset => ("holdfast_answered_packets_total", "expired_client"),
        Count::ExpiredBackendsReset => ("holdfast_answered_packets_total", "expired_backend"),
        Count::ProbesToClient => ("holdfast_probes_total", "client"),
        Count::ProbesToBackend => ("holdfast_probes_total", "backend"),
        Count::SessionsOpenedTcp => ("holdfast_sessions_opened_total", "tcp"),
        Count::SessionsOpenedUdp => ("holdfast_sessions_opened_total", "udp"),
        Count::Questions => ("holdfast_misses_total", "asked"),
        Count::QuestionsRepeated => ("holdfast_misses_total", "repeated"),
        Count::AnswersFound => ("holdfast_misses_total", "found"),
        Count::AnswersDenied => ("holdfast_misses_total", "denied"),
        Count::AnswersUnknown => ("holdfast_misses_total", "unknown"),
        Count::AnswersLate => ("holdfast_misses_total", "late"),
        _ => return None,
    })
}

fn packets(forwarder: &Forwarder, out: &mut Scrape) {
    out.flag("holdfast_xdp_native", &[], forwarder.is_native());
    let counted = match forwarder.counters() {
        Ok(counted) => counted,
        Err(error) => {
            tracing::warn!(%error, "cannot read the forwarder's counters");
            return;
        }
    };
    // Repeated queries are skipped here, because the resolver sends them and has its own counter.
    for count in Count::ALL.iter().filter(|count| **count != Count::QuestionsRepeated) {
        let value = counted.packets.count(*count);
        match dedicated_metric(*count) {
            Some((name, label)) => out.count(name, &[label], value),
            None => out.count("holdfast_core_events_total", &[count.label()], value),
        }
    }
    for reason in DropReason::ALL {
        let value = counted.packets.dropped(*reason);
        out.count("holdfast_dropped_packets_total", &[reason.label()], value);
    }
    out.count("holdfast_parked_packets", &[], counted.packets.parked());
    out.count("holdfast_answers_refused_total", &[], counted.answers_refused);
    out.count("holdfast_probes_total", &["refused"], counted.probes_refused);

    let steer = &counted.steer;
    out.count("holdfast_xdp_frames_total", &["passed"], steer.passed);
    out.count("holdfast_xdp_frames_total", &["redirected"], steer.redirected);
    let fast_lane = &counted.fast_lane;
    let forwarded = fast_lane.to_backend_packets + fast_lane.to_client_packets;
    out.count("holdfast_xdp_frames_total", &["forwarded"], forwarded);
    for (queue, counters) in counted.queues.iter().enumerate() {
        let queue = queue.to_string();
        let (io, kernel) = (&counters.io, &counters.kernel);
        for (event, value) in [
            ("received", io.received),
            ("transmitted", io.transmitted),
            ("tx_ring_full", io.tx_ring_full),
            ("no_free_chunk", io.no_free_chunk),
            ("bad_length", io.bad_length),
            ("stale", io.stale),
            ("bad_descriptor", io.bad_descriptor),
            ("stalls", io.stalls),
            ("kicks", io.kicks),
            ("kicks_busy", io.kicks_busy),
            ("kicks_failed", io.kicks_failed),
            ("rounds", io.rounds),
            ("waits", io.waits),
        ] {
            out.count("holdfast_worker_events_total", &[&queue, event], value);
        }
        for (event, value) in [
            ("rx_dropped", kernel.rx_dropped),
            ("rx_invalid", kernel.rx_invalid),
            ("tx_invalid", kernel.tx_invalid),
            ("rx_ring_full", kernel.rx_ring_full),
            ("fill_ring_empty", kernel.fill_ring_empty),
            ("tx_ring_empty", kernel.tx_ring_empty),
        ] {
            out.count("holdfast_socket_events_total", &[&queue, event], value);
        }
    }
    for (reason, value) in dropped_outside_the_core(&counted) {
        out.count("holdfast_dropped_packets_total", &[reason], value);
    }
}

fn sessions(forwarder: &Forwarder, out: &mut Scrape) {
    let stats = forwarder.sessions().stats();
    let pass = &stats.pass;
    for (state, value) in [
        ("half_open", pass.half_open),
        ("established", pass.established),
        ("closing", pass.closing),
        ("expiring", pass.expiring),
    ] {
        out.count("holdfast_sessions", &[state], value);
    }
    out.count("holdfast_sessions_capacity", &[], u64::from(stats.capacity));
    out.count("holdfast_sessions_used", &[], u64::from(stats.sessions));
    out.count("holdfast_sessions_owned", &[], pass.owned);
    out.count("holdfast_sessions_replicated", &[], pass.replicated);
    out.count("holdfast_sessions_unreplicated", &[], stats.unreplicated);
    out.count("holdfast_half_open_sessions", &[], u64::from(stats.half_open));
    out.count("holdfast_half_open_capacity", &[], u64::from(stats.max_half_open));
    for (event, value) in [
        ("received", stats.received),
        ("freed", stats.freed),
        ("contended", stats.contended),
        ("full", stats.full),
        ("half_open_full", stats.half_open_full),
        ("class_full", stats.class_full),
        ("refused", stats.refused),
        ("removed", stats.removed),
        ("superseded", stats.superseded),
        ("vetoed", stats.expiries_cancelled),
        ("taken_over", stats.recovered),
        ("gave_way", stats.half_open_evicted),
        ("expired", stats.expired),
        ("ends_given_up", stats.ends_unanswered),
        ("ends_unprobed", stats.ends_unprobed),
        ("adopted", stats.adopted),
        ("twins_adopted", stats.duplicates_adopted),
        ("twins_kept", stats.duplicates_rejected),
        ("passes", stats.passes),
    ] {
        out.count("holdfast_session_events_total", &[event], value);
    }
}

fn tables(forwarder: &Forwarder, out: &mut Scrape) {
    let tables = forwarder.tables();
    out.count("holdfast_table_hash", &[], tables.hash & 0xffff_ffff_ffff);
    out.count("holdfast_config_revision", &[], tables.revision);
    out.count("holdfast_health_version", &[], tables.health_version);
    let ports = tables.ports_free(|reply| forwarder.sessions().room().class_live(reply));
    out.count("holdfast_local_ports", &["total"], ports.total);
    out.count("holdfast_local_ports", &["free"], ports.free);
    out.count("holdfast_local_ports", &["least_free_in_a_class"], ports.min_per_class);
}

fn cluster(api: &Api, out: &mut Scrape) {
    let Some(cluster) = api.node.cluster() else { return };
    out.flag("holdfast_cluster_info", &[&cluster.cluster_id], true);
    let discovery_version =
        api.forwarder.get().map_or(0, |f| f.discovery_version.load(Ordering::Acquire));
    out.count("holdfast_discovery_version", &[], discovery_version);
    super::discovery::collect(&cluster, out);
    super::owners::collect(&cluster, out);
    out.count("holdfast_planned_changes", &[], cluster.planned.len() as u64);
    for member in cluster.members.values() {
        let drained = matches!(member.state, MemberState::Draining | MemberState::Drained);
        if Some(member.id) == api.node.me() {
            out.flag("holdfast_drained", &[], drained);
        } else {
            out.flag("holdfast_peer_drained", &[&member.name], drained);
        }
    }
    if let Some(member) = api.node.me().and_then(|me| cluster.members.get(&me)) {
        for (name, state) in [
            ("joining", MemberState::Joining),
            ("active", MemberState::Active),
            ("draining", MemberState::Draining),
            ("drained", MemberState::Drained),
        ] {
            out.flag("holdfast_member_state", &[&member.name, name], member.state == state);
        }
    }
    let health = api.health.current();
    let proxies = holdfast_node_http::proxies::status::all(&api.proxies, &cluster);
    let shortfalls =
        Unusable::reported(&api.proxies.reports, &proxies).shortfalls(&cluster, &health);
    backends_of(&cluster, &health, &shortfalls, out);
    health_checks(api, out);
}

fn health_checks(api: &Api, out: &mut Scrape) {
    let runner = &api.health.runner;
    for (result, counter) in [
        ("passed", &runner.counters.passed),
        ("failed", &runner.counters.failed),
        ("prevented", &runner.counters.prevented),
    ] {
        out.count("holdfast_health_checks_total", &[result], counter.load(Ordering::Relaxed));
    }
    out.count("holdfast_uncheckable_backends", &[], runner.uncheckable() as u64);
}

fn backends_of(
    cluster: &ClusterState,
    health: &HealthVersion,
    shortfalls: &Shortfalls<'_>,
    out: &mut Scrape,
) {
    let mut available = BTreeMap::new();
    for (group, g) in &cluster.groups {
        let mut eligible = 0u64;
        for (name, backend) in &g.backends {
            let healthy = health.healthy.get(&backend.id) == Some(&true);
            if healthy || !backend.spec.is_spare(group) {
                out.flag(
                    "holdfast_backend_healthy",
                    &[group, name],
                    health.is_healthy(backend.id) == Some(true),
                );
            }
            eligible += u64::from(healthy && backend.spec.weight > 0 && !backend.spec.draining);
        }
        available.insert(group.as_str(), eligible);
    }
    let sites = cluster.spec.site_listeners();
    for (name, listener) in &cluster.listeners {
        let served = || sites.with(cluster.as_written(listener));
        let count = |group: &str| available.get(group).copied().unwrap_or(0);
        // A listener that proxies serve needs a proxy, and a backend in each of its groups.
        let groups = served().flat_map(holdfast_node_http::proxies::used_groups);
        let backends = match count(&listener.spec.group) {
            0 => 0,
            next_hops => groups.map(count).min().unwrap_or(next_hops),
        };
        let usable = served().filter_map(|l| shortfalls.of(l)).map(|s| u64::from(s.usable)).min();
        out.count("holdfast_listener_backends", &[name], backends.min(usable.unwrap_or(backends)));
    }
}

fn store(node: &Node, out: &mut Scrape) {
    for (subject, left_s) in certificates::own_remaining_validity(node) {
        out.put("holdfast_certificate_expires_seconds", &[subject], left_s as f64);
    }
    out.flag("holdfast_has_quorum", &[], node.store.has_quorum());
    out.flag("holdfast_member_up", &[&node.spec.id], true);
    node.store
        .peers()
        .iter()
        .for_each(|peer| out.flag("holdfast_member_up", &[&peer.name], peer.up));
    for peer in node.store.control_peers() {
        out.flag("holdfast_peer_up", &[&peer.name], peer.up);
        if let Some(rtt_us) = peer.rtt_us {
            out.put("holdfast_peer_rtt_seconds", &[&peer.name], rtt_us as f64 / 1e6);
        }
    }
    for group in node.store.groups() {
        let name = [group.name.as_str()];
        let leads = group.leader.is_some() && group.leader == node.me();
        out.flag("holdfast_raft_leader", &name, leads);
        out.count("holdfast_raft_term", &name, group.term);
        out.count("holdfast_raft_committed", &name, group.committed);
        out.count("holdfast_raft_applied", &name, group.applied);
        out.count("holdfast_raft_voters", &name, group.voters.len() as u64);
        out.count("holdfast_raft_learners", &name, group.learners.len() as u64);
        out.count("holdfast_raft_sessions", &name, group.sessions);
    }
    let metrics = node.store.metrics();
    metrics.each(|name, value| out.count(&names::store_counter(name), &[], value));
    if let Some(net) = node.store.net_metrics() {
        peer_network(&net, out);
    }
    if let Some((registrar, witness)) = node.store.young_stats() {
        for (event, value) in [
            ("sent", registrar.sent),
            ("dropped", registrar.dropped),
            ("held", registrar.pauses),
            ("tellings", registrar.resyncs),
            ("received", witness.received),
            ("turned_away", witness.copies.rejected),
            ("evicted", witness.copies.evicted),
            ("handed_over", witness.copies.inherited),
            ("twins", witness.duplicates),
        ] {
            out.count("holdfast_young_registrations_total", &[event], value);
        }
        out.count("holdfast_young_registrations_queued", &[], registrar.queued);
        out.count("holdfast_young_sessions", &[], witness.copies.records);
        out.count("holdfast_young_half_open_sessions", &[], witness.copies.half_open);
        out.count("holdfast_young_half_open_capacity", &[], witness.copies.half_open_capacity);
        out.count("holdfast_young_orphans", &[], witness.copies.orphans);
        out.count("holdfast_young_unsure_buckets", &[], witness.copies.incomplete_buckets);
        out.flag("holdfast_young_authority", &[], witness.authority);
    }
    let (buckets, sum_us) = metrics.commit_latency.read();
    out.histogram("holdfast_store_commit_seconds", &LATENCY_BOUNDS_US, &buckets, sum_us);
}

/// Adds the counters of the connections to other directors. Counters that are zero are included, so that Prometheus
/// can compute a rate from their first increase.
fn peer_network(net: &NetMetrics, out: &mut Scrape) {
    let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    for (class, counted) in net.classes() {
        for (direction, messages, bytes) in [
            ("out", &counted.messages_out, &counted.bytes_out),
            ("in", &counted.messages_in, &counted.bytes_in),
        ] {
            out.count("holdfast_peer_messages_total", &[class, direction], get(messages));
            out.count("holdfast_peer_bytes_total", &[class, direction], get(bytes));
        }
        for (reason, dropped) in [
            ("full", &counted.dropped_full),
            ("stale", &counted.dropped_stale),
            ("unsendable", &counted.dropped_unsendable),
        ] {
            out.count("holdfast_peer_dropped_messages_total", &[class, reason], get(dropped));
        }
    }
    for &reason in HandshakeFailure::ALL {
        let failed = net.handshake_failures(reason);
        out.count("holdfast_peer_handshakes_failed_total", &[reason.label()], failed);
    }
    net.each(|name, value| out.count(&names::peer_counter(name), &[], value));
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::cluster;
    use holdfast_schema::cluster::{Backend, BackendId, Group, GroupId};
    use holdfast_schema::config::{BackendSpec, GroupSpec};

    use super::*;

    #[test]
    fn listener_backends_metric_counts_only_eligible_backends() {
        let mut cluster = cluster();
        let listener = cluster.listeners.values().next().unwrap().spec.clone();
        let backend = |n: u32, weight, draining| {
            let address = ([10, 0, 0, 1], n as u16).into();
            let spec = BackendSpec {
                name: format!("b{n}"),
                address,
                weight,
                draining,
                ..Default::default()
            };
            (spec.name.clone(), Backend { id: BackendId(n), spec: spec.into() })
        };
        let backends =
            [backend(1, 1, false), backend(2, 0, false), backend(3, 1, true), backend(4, 1, false)];
        let spec = GroupSpec {
            name: listener.group.clone(),
            health: Default::default(),
            backends: Default::default(),
            ..Default::default()
        };
        let group = Group { id: GroupId(1), spec, backends: backends.into() };
        cluster.groups = [(listener.group.clone(), group)].into();
        let count = |healthy: [bool; 4]| {
            let healthy = (1..).map(BackendId).zip(healthy).collect();
            let mut scrape = Scrape::new(names::all());
            backends_of(
                &cluster,
                &HealthVersion { version: 1, healthy, ..Default::default() },
                &Shortfalls::default(),
                &mut scrape,
            );
            let text = scrape.text();
            let start = format!("holdfast_listener_backends{{listener=\"{}\"}} ", listener.name);
            text.lines().find_map(|l| l.strip_prefix(&start)).unwrap().to_owned()
        };
        assert_eq!(count([true; 4]), "2");
        assert_eq!(count([true, true, true, false]), "1");
        assert_eq!(count([false, true, true, false]), "0");
    }

    #[test]
    fn peer_network_counters_are_exported_even_if_zero() {
        let mut scrape = Scrape::new(names::all());
        let net = NetMetrics::default();
        net.heartbeats_malformed.store(3, Ordering::Relaxed);
        peer_network(&net, &mut scrape);
        let text = scrape.text();
        for line in [
            "holdfast_peer_dropped_messages_total{lane=\"log\",reason=\"full\"} 0",
            "holdfast_peer_handshakes_failed_total{reason=\"not-a-member\"} 0",
            "holdfast_peer_heartbeats_malformed_total 3",
            "holdfast_peer_protocol_violations_total 0",
        ] {
            assert!(text.contains(line), "{line} is missing in\n{text}");
        }
    }
}
