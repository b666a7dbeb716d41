//! Defines the name, type, labels and help text of every metric.
//!
//! The help texts use these terms. A local IP (LIP) is a source address that directors use for packets to backends. The
//! guard is the process that withdraws a director's routes when its daemon crashes or hangs. A witness is another
//! director that keeps a copy of a young (not yet replicated) session in memory. A shard is one of the Raft groups that
//! store sessions. The fast lane is the XDP program's forwarding of established sessions without a worker thread. A
//! bucket is one of 64 hash values of the client's address, port and protocol.

use holdfast_state_store::metrics::Metrics;
use holdfast_state_store::peer::GeneralMetrics;

/// The Prometheus type of a metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A value that only increases.
    Counter,
    /// A value that can increase and decrease.
    Gauge,
    /// A distribution of observed values, counted in ranges.
    Histogram,
}

impl Kind {
    /// The type's name in the text format.
    pub fn name(self) -> &'static str {
        match self {
            Counter => "counter",
            Gauge => "gauge",
            Histogram => "histogram",
        }
    }
}

/// The definition of one metric.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Definition {
    /// The metric's name.
    pub name: String,
    /// The metric's Prometheus type.
    pub kind: Kind,
    /// The names of the metric's labels.
    pub labels: &'static [&'static str],
    /// The metric's help text.
    pub help: String,
}

use Kind::{Counter, Gauge, Histogram};

/// The metrics that have fixed names.
const FIXED: &[(&str, Kind, &[&str], &str)] = &[
    ("holdfast_build_info", Gauge, &["version"], "Always 1; the version of holdfastd."),
    ("holdfast_ready", Gauge, &[], "Whether this director is ready to attract traffic."),
    (
        "holdfast_local_problems",
        Gauge,
        &[],
        "Number of problems on this machine. They prevent a director from becoming ready, but do not withdraw the \
         routes of a director that is already serving. `holdfast status` lists them.",
    ),
    (
        "holdfast_drained",
        Gauge,
        &[],
        "Whether this director is drained or draining. Such a director is not expected to be ready.",
    ),
    (
        "holdfast_cluster_info",
        Gauge,
        &["cluster_id"],
        "Always 1; the label identifies the cluster that this director belongs to.",
    ),
    (
        "holdfast_announcement",
        Gauge,
        &["state"],
        "1 for the state in which the director announces the VIPs: announced, worse (lowered preference) or withdrawn. All \
         are 0 if the state is unknown.",
    ),
    (
        "holdfast_announced_routes",
        Gauge,
        &[],
        "VIP and LIP routes that this director has currently installed for BIRD to announce.",
    ),
    (
        "holdfast_route_changes_total",
        Counter,
        &[],
        "Routes added or deleted. In LAN mode, addresses taken or released.",
    ),
    (
        "holdfast_bgp_sessions",
        Gauge,
        &["state"],
        "BIRD's BGP sessions by state: established, down.",
    ),
    ("holdfast_bfd_sessions", Gauge, &["state"], "BIRD's BFD sessions by state: up, down."),
    (
        "holdfast_outages",
        Gauge,
        &["kind"],
        "Outages that concern this director now: bgp_down, vip_undelivered, lip_undelivered, mtu, drops, \
         listener_unanswered, bfd_down, source_filter, flood, lan, address_conflict. `holdfast status` gives cause \
         and remedy.",
    ),
    (
        "holdfast_listener_unanswered",
        Gauge,
        &["listener"],
        "1 if connections through the listener get no answer from a healthy backend, on any director.",
    ),
    (
        "holdfast_lan_attached",
        Gauge,
        &[],
        "In LAN mode, 1 if the director receives from the LAN and may hold addresses.",
    ),
    (
        "holdfast_lan_peers",
        Gauge,
        &[],
        "Directors with which this director exchanges heartbeats on the LAN.",
    ),
    (
        "holdfast_lan_address_held",
        Gauge,
        &["address", "kind"],
        "1 if this director answers for the VIP or LIP on the LAN.",
    ),
    (
        "holdfast_lan_address_conflict",
        Gauge,
        &["address", "kind"],
        "1 if a host outside the cluster answers for the VIP or LIP.",
    ),
    (
        "holdfast_lan_events_total",
        Counter,
        &["event"],
        "Frames of LAN mode: heartbeat_sent, heartbeat_received, heartbeat_other_cluster, heartbeat_rejected (damaged, \
         forged or repeated), answered, announced, probed, send_failed.",
    ),
    ("holdfast_interface_mtu_bytes", Gauge, &["interface"], "MTU of a data interface."),
    (
        "holdfast_member_up",
        Gauge,
        &["director"],
        "1 if this director considers the member to be up. The director itself is included.",
    ),
    (
        "holdfast_limit",
        Gauge,
        &["of"],
        "Limits of this director, for comparison with current usage: `parked_packets` (holdfast_parked_packets), \
         `misses_asked_per_second` and `misses_asked_per_second_and_prefix` (the rate of \
         holdfast_misses_total{result=\"asked\"}, in total and per client prefix), `misses_pending` \
         (holdfast_misses_pending), `probes_per_second` (the rate of holdfast_probes_total), `admin_under_way` \
         (admin API requests in progress), `changes_queued_per_shard`, `young_sessions` (holdfast_young_sessions), \
         `registrations_queued_per_home` (new sessions queued per witness).",
    ),
    ("holdfast_admin_under_way", Gauge, &[], "Admin API requests in progress."),
    ("holdfast_guard_holding", Gauge, &[], "Whether the guard is running and has not released."),
    (
        "holdfast_guard_releases_total",
        Counter,
        &["reason"],
        "Times the guard released the routes, by reason. `command` is an orderly stop. The others should be \
         investigated: `stalled` (the daemon detected that it had stalled), `control-silent`, `worker-silent`, \
         `guard-failed`. `daemon-died` stays 0, because the counter is lost with the daemon; the alert \
         `HoldfastRestarted` reports crashes.",
    ),
    (
        "holdfast_stalls_total",
        Counter,
        &[],
        "Times the control loop detected that it had stalled for more than 300 ms.",
    ),
    (
        "holdfast_packets_total",
        Counter,
        &["direction"],
        "Packets: received for VIPs and LIPs, forwarded to backends, forwarded to clients.",
    ),
    (
        "holdfast_bytes_total",
        Counter,
        &["direction"],
        "Bytes of the packets in holdfast_packets_total, including Ethernet headers.",
    ),
    (
        "holdfast_answered_packets_total",
        Counter,
        &["kind"],
        "Packets that the director answered itself, with an echo reply, a TCP reset or an ICMP error. `probe` \
         counts client segments that may belong to another connection: instead of forwarding them, the director \
         probed the backend for its sequence numbers.",
    ),
    (
        "holdfast_dropped_packets_total",
        Counter,
        &["reason"],
        "Dropped packets, each counted under exactly one reason. The XDP program counts the reasons that begin with \
         xdp_, and the kernel those that begin with xsk_.",
    ),
    (
        "holdfast_listener_denied_packets_total",
        Counter,
        &["listener"],
        "Packets that were dropped because of the listener's `allow` and `deny` lists. Only listeners with a list \
         have this metric.",
    ),
    ("holdfast_core_events_total", Counter, &["event"], "Infrequent events in the packet cores."),
    (
        "holdfast_parked_packets",
        Gauge,
        &[],
        "Packets that are currently held until other directors answer a query.",
    ),
    (
        "holdfast_misses_total",
        Counter,
        &["result"],
        "Queries to other directors about a packet whose session is unknown or possibly stale on this director: \
         asked, repeated, found, denied (authoritatively), unknown, late, overflow (too many queries were in \
         progress).",
    ),
    ("holdfast_misses_pending", Gauge, &[], "Queries to other directors that are in progress."),
    ("holdfast_sessions_opened_total", Counter, &["protocol"], "Sessions opened by this director."),
    (
        "holdfast_sessions",
        Gauge,
        &["state"],
        "Sessions on this director, including replicas: half_open, established, closing, expiring (expired, but \
         kept until their endpoints have been probed).",
    ),
    (
        "holdfast_sessions_capacity",
        Gauge,
        &[],
        "Maximum number of sessions that this director can hold.",
    ),
    ("holdfast_sessions_used", Gauge, &[], "Sessions that this director currently holds."),
    ("holdfast_sessions_owned", Gauge, &[], "Sessions whose client side this director forwards."),
    ("holdfast_sessions_replicated", Gauge, &[], "Sessions that the store has acknowledged."),
    (
        "holdfast_sessions_unreplicated",
        Gauge,
        &[],
        "Open sessions on this director that the store has not acknowledged, including half-open and young sessions \
         but excluding sessions that are never replicated. A flush waits for them. Young sessions also have copies \
         on their witnesses.",
    ),
    (
        "holdfast_young_registrations_total",
        Counter,
        &["event"],
        "Registrations of young sessions with witnesses. As the sender: `sent`, `dropped` (the queue for a witness \
         was full), `held` (sending was paused because the link to a witness was congested), `tellings` (full \
         resyncs of a witness, which replace dropped, lost or unsent registrations). As a witness: `received`, \
         `turned_away` (rejected at the limit), `evicted` (replaced by another session at a limit), `twins` \
         (duplicates: another director had already registered the connection), `handed_over` (submitted to the \
         shard because the session's director is gone).",
    ),
    (
        "holdfast_young_registrations_queued",
        Gauge,
        &[],
        "New sessions queued for registration, summed over all witnesses.",
    ),
    (
        "holdfast_young_sessions",
        Gauge,
        &[],
        "Young sessions of other directors that this director holds as a witness.",
    ),
    (
        "holdfast_young_half_open_sessions",
        Gauge,
        &[],
        "Half-open sessions that this director holds as a witness. They may use at most a quarter of the capacity \
         for young sessions.",
    ),
    (
        "holdfast_young_half_open_capacity",
        Gauge,
        &[],
        "Maximum number of half-open sessions that this director holds as a witness.",
    ),
    (
        "holdfast_young_orphans",
        Gauge,
        &[],
        "Established young sessions on this witness whose directors are gone and which are not in their shards yet. \
         While any exist or may exist, this witness denies no session (holdfast_young_authority is 0).",
    ),
    (
        "holdfast_young_unsure_buckets",
        Gauge,
        &[],
        "Buckets (of 64) in which this witness has rejected or evicted sessions, and for which it therefore cannot \
         deny a session authoritatively.",
    ),
    (
        "holdfast_young_authority",
        Gauge,
        &[],
        "1 if this witness is in sync with every live director and has no orphans to find or submit, so that its \
         denials of sessions are authoritative.",
    ),
    ("holdfast_half_open_sessions", Gauge, &[], "Half-open sessions that this director opened."),
    (
        "holdfast_half_open_capacity",
        Gauge,
        &[],
        "Maximum number of half-open sessions that this director opens.",
    ),
    (
        "holdfast_session_events_total",
        Counter,
        &["event"],
        "Events in the session table. `taken_over`: sessions that only the previous daemon process had. `gave_way`: \
         half-open sessions evicted by newer ones because there were too many. For open TCP sessions that were idle \
         for their whole timeout: `expired` (such sessions), `vetoed` (expiry was cancelled because the connection \
         was alive), `ends_given_up` (endpoints that answered no probe), `ends_unprobed` (endpoints not probed for \
         lack of table space or probe budget).",
    ),
    (
        "holdfast_probes_total",
        Counter,
        &["to"],
        "Probes sent to the endpoints of expired TCP sessions: client, backend, or refused (a worker's queue was \
         full). An idle endpoint that replies receives a reset, which is counted in holdfast_answered_packets_total \
         as `expired_client` or `expired_backend`.",
    ),
    (
        "holdfast_local_ports",
        Gauge,
        &["state"],
        "Local ports of this director's own LIPs: total, free, and least_free_in_a_class (free ports in the fullest \
         class). A class is a combination of LIP, backend and bucket. With more than 65,536 classes, several share \
         one counter, and free ports are understated.",
    ),
    (
        "holdfast_xdp_frames_total",
        Counter,
        &["verdict"],
        "Frames seen by the XDP program: passed to the kernel, redirected to a worker's socket, forwarded by the program \
         itself (the fast lane).",
    ),
    (
        "holdfast_xdp_native",
        Gauge,
        &[],
        "Whether the XDP program is attached natively (0: SKB mode, slower).",
    ),
    (
        "holdfast_worker_events_total",
        Counter,
        &["queue", "event"],
        "Ring events counted by each worker.",
    ),
    (
        "holdfast_socket_events_total",
        Counter,
        &["queue", "event"],
        "Events that the kernel counted for each worker's AF_XDP socket.",
    ),
    (
        "holdfast_answers_refused_total",
        Counter,
        &[],
        "Answers to queries that were dropped because a worker's queue was full.",
    ),
    ("holdfast_tables_installed_total", Counter, &[], "Forwarding tables installed."),
    (
        "holdfast_table_hash",
        Gauge,
        &[],
        "Hash of the forwarding tables (48 bits). It must be equal on directors with the same revision, health \
         version and discovery version.",
    ),
    ("holdfast_config_revision", Gauge, &[], "Configuration revision of the forwarding tables."),
    (
        "holdfast_config_pending",
        Gauge,
        &[],
        "Whether a change of the configuration awaits confirmation.",
    ),
    (
        "holdfast_config_rollback_overdue",
        Gauge,
        &[],
        "Whether a change was not confirmed in time and could not be rolled back.",
    ),
    ("holdfast_health_version", Gauge, &[], "Health version of the forwarding tables."),
    (
        "holdfast_discovery_version",
        Gauge,
        &[],
        "Version of the discovered backends and the proxies in the forwarding tables.",
    ),
    (
        "holdfast_proxies",
        Gauge,
        &["state"],
        "Proxies in each state that `holdfast proxy list` shows.",
    ),
    ("holdfast_feed_connected", Gauge, &["proxy"], "1 if the proxy reports to this director."),
    (
        "holdfast_feed_behind",
        Gauge,
        &["proxy"],
        "1 if the proxy receives connections, but has not reported that it uses the current configuration.",
    ),
    (
        "holdfast_feed_problems",
        Gauge,
        &["proxy"],
        "Problems that `holdfast proxy list` shows for the proxy.",
    ),
    (
        "holdfast_feed_events_total",
        Counter,
        &["event"],
        "Events at the endpoint for proxies: `enrolled`, `refused` (an enrolment), `unknown_key`, `failed` (a \
         connection) and `config_sent`.",
    ),
    (
        "holdfast_discovery_failing",
        Gauge,
        &["group", "source"],
        "Whether the last query of the discovery source failed or returned no usable address.",
    ),
    (
        "holdfast_discovery_backends",
        Gauge,
        &["group", "source", "state"],
        "Results of the discovery source: backends that are `listed`, backends that have `vanished` and are draining, \
         and results that were `left_out`.",
    ),
    (
        "holdfast_backend_healthy",
        Gauge,
        &["group", "backend"],
        "Whether the cluster considers the backend healthy.",
    ),
    (
        "holdfast_backend_unusable",
        Gauge,
        &["group", "backend"],
        "Serving proxies whose latest attempts to use the backend have all failed.",
    ),
    (
        "holdfast_health_checks_total",
        Counter,
        &["result"],
        "Health checks by this director: `passed`, `failed`, or `prevented` by a local error.",
    ),
    (
        "holdfast_uncheckable_backends",
        Gauge,
        &[],
        "Backends that this director cannot check, for example because a check program is missing.",
    ),
    (
        "holdfast_listener_backends",
        Gauge,
        &["listener"],
        "Backends that are eligible for the listener's new sessions: healthy, with a nonzero weight, not \
         draining, and usable by the proxies that serve the listener.",
    ),
    (
        "holdfast_listener_info",
        Gauge,
        &["listener", "vip", "port", "protocol", "group"],
        "Always 1; the labels give the listener's address and backend group. `port` lists all ports, as in \
         `80,8000-8100`.",
    ),
    (
        "holdfast_listener_sessions",
        Gauge,
        &["listener"],
        "Open sessions of this listener that this director owns, half-open ones included.",
    ),
    (
        "holdfast_listener_sessions_replicated",
        Gauge,
        &["listener"],
        "Open sessions of this listener that are in the store, regardless of their owner. All directors count the \
         same sessions, so aggregate with the maximum.",
    ),
    (
        "holdfast_listener_sessions_unreplicated",
        Gauge,
        &["listener"],
        "Open sessions of this listener that this director owns and that are not in the store. The sum over all \
         directors plus the replicated sessions is the cluster's total.",
    ),
    (
        "holdfast_listener_sessions_opened_total",
        Counter,
        &["listener"],
        "Sessions of this listener that this director opened.",
    ),
    (
        "holdfast_listener_packets_total",
        Counter,
        &["listener", "from"],
        "Packets of this listener that this director forwarded, by sender: client, backend.",
    ),
    (
        "holdfast_listener_bytes_total",
        Counter,
        &["listener", "from"],
        "Bytes of the packets in holdfast_listener_packets_total, including Ethernet headers.",
    ),
    (
        "holdfast_listener_established_packets_total",
        Counter,
        &["listener", "path"],
        "Packets of this listener's established sessions that this director forwarded, by path: fast_lane, worker.",
    ),
    (
        "holdfast_listener_resets_total",
        Counter,
        &["listener", "from"],
        "TCP resets in sessions of this listener, by sender: client, backend, director.",
    ),
    (
        "holdfast_listener_failed_connections_total",
        Counter,
        &["listener", "reason"],
        "Failed connection attempts through this listener: unanswered, refused (by the backend), unfinished (the \
         client did not complete the handshake; with direct server return the backend may be the cause, because \
         directors do not see its replies), and dropped first packets, which clients retransmit (no_backend, \
         no_route, no_lip, no_free_port, session_table_full, half_open_full).",
    ),
    (
        "holdfast_group_on_backup",
        Gauge,
        &["group"],
        "Whether the group's backup backends receive its new sessions.",
    ),
    (
        "holdfast_backend_slow_start_ratio",
        Gauge,
        &["group", "backend"],
        "The fraction of its weight that a backend has. Only for groups with `slow-start`.",
    ),
    (
        "holdfast_backend_limit_used_ratio",
        Gauge,
        &["group", "backend"],
        "A backend's connections in the whole cluster, as a fraction of its `max-connections`.",
    ),
    (
        "holdfast_persistence_entries",
        Gauge,
        &[],
        "Clients that are kept on a backend. All directors hold the same entries.",
    ),
    ("holdfast_persistence_capacity", Gauge, &[], "The node file's `max-persistence-entries`."),
    (
        "holdfast_persistence_events_total",
        Counter,
        &["event"],
        "Events of session persistence: refused (an entry found no room), copies (of another director's entries), \
         claims_failed (the director that assigns a new client's backend did not do so in time).",
    ),
    (
        "holdfast_backend_sessions",
        Gauge,
        &["group", "backend"],
        "Open sessions of this backend that this director owns, half-open ones included.",
    ),
    (
        "holdfast_backend_sessions_replicated",
        Gauge,
        &["group", "backend"],
        "Open sessions of this backend that are in the store, regardless of their owner. All directors count the \
         same sessions, so aggregate with the maximum.",
    ),
    (
        "holdfast_backend_sessions_unreplicated",
        Gauge,
        &["group", "backend"],
        "Open sessions of this backend that this director owns and that are not in the store. The sum over all \
         directors plus the replicated sessions is the cluster's total.",
    ),
    (
        "holdfast_backend_sessions_opened_total",
        Counter,
        &["group", "backend"],
        "Sessions of this backend that this director opened.",
    ),
    (
        "holdfast_backend_packets_total",
        Counter,
        &["group", "backend", "from"],
        "Packets of this backend that this director forwarded, by sender: client, backend.",
    ),
    (
        "holdfast_backend_bytes_total",
        Counter,
        &["group", "backend", "from"],
        "Bytes of the packets in holdfast_backend_packets_total, including Ethernet headers.",
    ),
    (
        "holdfast_backend_resets_total",
        Counter,
        &["group", "backend", "from"],
        "TCP resets in sessions of this backend, by sender: client, backend, director.",
    ),
    (
        "holdfast_backend_failed_connections_total",
        Counter,
        &["group", "backend", "reason"],
        "Failed connection attempts to this backend: unanswered, refused, unfinished (the client did not complete \
         the handshake), and dropped first packets (no_route, no_free_port).",
    ),
    (
        "holdfast_unattributed_packets_total",
        Counter,
        &[],
        "Packets that are not attributed to any listener or backend, because more than about 16,000 \
         listener-backend pairs have had sessions on this director.",
    ),
    (
        "holdfast_member_state",
        Gauge,
        &["director", "state"],
        "1 for this director's membership state: joining, active, draining or drained.",
    ),
    ("holdfast_planned_changes", Gauge, &[], "Planned changes in progress."),
    (
        "holdfast_has_quorum",
        Gauge,
        &[],
        "Whether this director is in contact with a leader of every Raft group.",
    ),
    (
        "holdfast_certificate_expires_seconds",
        Gauge,
        &["of"],
        "Time until a certificate expires, by this director's clock: its own certificate (of=\"director\") and that \
         of the cluster's CA (of=\"authority\"). Negative if the certificate has expired.",
    ),
    (
        "holdfast_site_certificate_expires_seconds",
        Gauge,
        &["certificate"],
        "Time until a stored certificate or CA expires, by this director's clock. Negative if it has expired.",
    ),
    (
        "holdfast_site_certificate_lifetime_seconds",
        Gauge,
        &["certificate"],
        "Length of the validity period of a stored certificate or CA.",
    ),
    (
        "holdfast_site_certificate_renewal_failures",
        Gauge,
        &["certificate"],
        "Attempts to obtain a certificate with ACME that have failed since the last success.",
    ),
    (
        "holdfast_storage_keys_missing",
        Gauge,
        &[],
        "Keys that this director lacks in order to decrypt the stored private keys.",
    ),
    ("holdfast_peer_up", Gauge, &["peer"], "Whether this director receives the peer's heartbeats."),
    ("holdfast_peer_drained", Gauge, &["peer"], "Whether the peer is drained or draining."),
    ("holdfast_peer_rtt_seconds", Gauge, &["peer"], "Round trip time to a peer."),
    ("holdfast_raft_leader", Gauge, &["group"], "Whether this director leads the group."),
    ("holdfast_raft_term", Gauge, &["group"], "Term of the group."),
    ("holdfast_raft_committed", Gauge, &["group"], "Committed index of the group."),
    ("holdfast_raft_applied", Gauge, &["group"], "Index that this director has applied."),
    ("holdfast_raft_voters", Gauge, &["group"], "Voters of the group."),
    ("holdfast_raft_learners", Gauge, &["group"], "Learners of the group."),
    ("holdfast_raft_sessions", Gauge, &["group"], "Sessions in the group."),
    (
        "holdfast_store_commit_seconds",
        Histogram,
        &[],
        "Time from proposal to apply of entries that this director proposed as leader.",
    ),
    (
        "holdfast_proposals_refused_total",
        Counter,
        &[],
        "Session changes refused because the store's queue was full. They are proposed again.",
    ),
    (
        "holdfast_peer_messages_total",
        Counter,
        &["lane", "direction"],
        "Messages, requests and snapshot chunks exchanged with other directors, by direction: out, in.",
    ),
    (
        "holdfast_peer_bytes_total",
        Counter,
        &["lane", "direction"],
        "Bytes of the messages in holdfast_peer_messages_total.",
    ),
    (
        "holdfast_peer_dropped_messages_total",
        Counter,
        &["lane", "reason"],
        "Messages to other directors that were not sent: full (the queue was full), stale (there was no connection \
         for too long), unsendable (too large, or without a recipient).",
    ),
    (
        "holdfast_peer_handshakes_failed_total",
        Counter,
        &["reason"],
        "Failed handshakes of outgoing and incoming connections between directors, by reason.",
    ),
    ("holdfast_admin_requests_total", Counter, &[], "Requests to the admin API."),
    (
        "holdfast_admin_busy_total",
        Counter,
        &[],
        "Admin API requests refused because too many were in progress.",
    ),
];

/// Returns all metrics, in the order in which docs/metrics.md lists them.
pub fn all() -> Vec<Definition> {
    let fixed = FIXED.iter().map(|(name, kind, labels, help)| Definition {
        name: (*name).to_owned(),
        kind: *kind,
        labels,
        help: (*help).to_owned(),
    });
    let mut all: Vec<Definition> = fixed.collect();
    let counter =
        |name, help: &str| Definition { name, kind: Counter, labels: &[], help: help.to_owned() };
    all.extend(Metrics::DESCRIPTIONS.iter().map(|(name, help)| counter(store_counter(name), help)));
    all.extend(
        GeneralMetrics::DESCRIPTIONS.iter().map(|(name, help)| counter(peer_counter(name), help)),
    );
    all
}

/// Returns the metric name for an unlabelled counter of the network between directors.
pub fn peer_counter(name: &str) -> String {
    format!("holdfast_peer_{name}_total")
}

/// The metric name of one of the store's counters.
pub fn store_counter(name: &str) -> String {
    format!("holdfast_store_{name}_total")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_names_follow_prometheus_conventions() {
        let all = all();
        let mut names: Vec<&str> = all.iter().map(|d| d.name.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), all.len(), "metric names must be unique");
        for metric in &all {
            let name = &metric.name;
            assert!(name.starts_with("holdfast_"), "{name}");
            assert_eq!(name.ends_with("_total"), metric.kind == Counter, "{name}");
            assert!(metric.help.ends_with('.'), "{name}");
            assert!(
                !name.split('_').any(|w| w == "ms" || w == "us"),
                "{name} must use seconds as its unit"
            );
        }
    }
}
