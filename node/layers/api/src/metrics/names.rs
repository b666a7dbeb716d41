//! Defines the name, type, labels and help text of every metric.

use std::sync::LazyLock;

use holdfast_common::metrics::Metric;
use holdfast_state_store::metrics::Metrics;
use holdfast_state_store::peer::GeneralMetrics;

macro_rules! definitions {
    ($($kind:ident $name:literal [$($label:ident),*] $help:literal;)*) => {
        const FIXED: &[Metric<'_>] =
            &[$(Metric { name: $name, kind: stringify!($kind), labels: &[$(stringify!($label)),*], help: $help }),*];
    };
}

definitions! {
    gauge "holdfast_build_info" [version] "Always 1; the version of holdfastd.";
    gauge "holdfast_served" [listener, site]
        "The verdict on a listener or a site, for the whole cluster: 1 served, 0.5 degraded, 0 down. One of the two \
         labels is empty.";
    gauge "holdfast_problem" [kind, subject, severity]
        "1 for each finding in the cluster whose severity is `problem` or `warning`. `holdfast status` gives the \
         message and the remedy.";
    gauge "holdfast_ready" [] "Whether this director is ready to attract traffic.";
    gauge "holdfast_local_problems" []
        "Number of problems on this machine. They prevent a director from becoming ready, but do not withdraw the \
         routes of a director that is already serving. `holdfast status` lists them.";
    gauge "holdfast_disk_free_bytes" [] "Free space for the data directory; 0 if its file system is read-only.";
    counter "holdfast_notifications_total" [result]
        "Notifications for `notify-program` and `notify-url`: delivered, failed, or dropped because the queue was full.";
    counter "holdfast_access_log_dropped_lines_total" [reason]
        "Lines that are missing from the access logs of `tcp` and `udp` listeners: queue_full (the disk or the journal \
         was too slow), write_failed.";
    counter "holdfast_access_log_skipped_attempts_total" []
        "Failed attempts and flows of a flood that were not logged, because they exceeded ten a second.";
    gauge "holdfast_drained" []
        "Whether this director is drained or draining. Such a director is not expected to be ready.";
    gauge "holdfast_cluster_info" [cluster_id]
        "Always 1; the label identifies the cluster that this director belongs to.";
    gauge "holdfast_announcement" [state]
        "1 for the state in which the director announces the VIPs: announced, worse (lowered preference) or \
         withdrawn. All are 0 if the state is unknown.";
    gauge "holdfast_announced_routes" []
        "VIP and LIP routes that this director has currently installed for BIRD to announce.";
    counter "holdfast_route_changes_total" [] "Routes added or deleted. In LAN mode, addresses taken or released.";
    gauge "holdfast_bgp_sessions" [state] "BIRD's BGP sessions by state: established, down.";
    gauge "holdfast_bfd_sessions" [state] "BIRD's BFD sessions by state: up, down.";
    gauge "holdfast_router_up" [router, interface] "0 if the router's BGP or BFD session is down, or if it loses probes.";
    gauge "holdfast_router_sent_ratio" [router, interface] "The router's share of the next hops of the default route.";
    gauge "holdfast_outages" [kind]
        "Outages that concern this director now: bgp_down, vip_undelivered, lip_undelivered, mtu, drops, \
         listener_unanswered, bfd_down, source_filter, flood, lan, address_conflict, peer_address, storage. \
         `holdfast status` gives cause and remedy.";
    gauge "holdfast_listener_unanswered" [listener]
        "1 if the listener is degraded or down, and backends leave some of its connections unanswered.";
    gauge "holdfast_lan_attached" [] "In LAN mode, 1 if the director receives from the LAN and may hold addresses.";
    gauge "holdfast_lan_peers" [] "Directors with which this director exchanges heartbeats on the LAN.";
    gauge "holdfast_lan_address_held" [address, kind] "1 if this director answers for the VIP or LIP on the LAN.";
    gauge "holdfast_lan_address_conflict" [address, kind] "1 if a host outside the cluster answers for the VIP or LIP.";
    counter "holdfast_lan_events_total" [event]
        "Frames of LAN mode: heartbeat_sent, heartbeat_received, heartbeat_other_cluster, heartbeat_rejected \
         (damaged, forged or repeated), answered, announced, probed, send_failed.";
    gauge "holdfast_interface_mtu_bytes" [interface] "MTU of a data interface.";
    gauge "holdfast_member_up" [director]
        "1 if this director considers the member to be up. The director itself is included.";
    gauge "holdfast_limit" [of]
        "Limits of this director, for comparison with current usage: `parked_packets` (holdfast_parked_packets), \
         `misses_asked_per_second` and `misses_asked_per_second_and_prefix` (the rate of \
         holdfast_misses_total{result=\"asked\"}, in total and per client prefix), `misses_pending` \
         (holdfast_misses_pending), `probes_per_second` (the rate of holdfast_probes_total), `admin_under_way` (admin \
         API requests in progress), `changes_queued_per_shard`, `young_sessions` (holdfast_young_sessions), \
         `registrations_queued_per_home` (new sessions queued per witness).";
    gauge "holdfast_admin_under_way" [] "Admin API requests in progress.";
    gauge "holdfast_guard_holding" [] "Whether the guard is running and has not released.";
    counter "holdfast_guard_releases_total" [reason]
        "Times the guard released the routes, by reason. `command` is an orderly stop. The others should be \
         investigated: `control-silent`, `worker-silent`, `guard-failed`. `stalled` stays 0; see \
         `holdfast_stalls_total`. `daemon-died` stays 0, because the counter is lost with the daemon; a finding of \
         the kind `restarted` reports crashes.";
    counter "holdfast_stalls_total" [] "Times the control loop detected that it had stalled for more than 300 ms.";
    counter "holdfast_packets_total" [direction]
        "Packets: received for VIPs and LIPs, forwarded to backends, forwarded to clients.";
    counter "holdfast_bytes_total" [direction]
        "Bytes of the packets in holdfast_packets_total, including Ethernet headers.";
    counter "holdfast_answered_packets_total" [kind]
        "Packets that the director answered itself, with an echo reply, a TCP reset or an ICMP error. `probe` counts \
         client segments that may belong to another connection: instead of forwarding them, the director probed the \
         backend for its sequence numbers.";
    counter "holdfast_dropped_packets_total" [reason]
        "Dropped packets, each counted under exactly one reason. The XDP program counts the reasons that begin with \
         xdp_, and the kernel those that begin with xsk_.";
    counter "holdfast_listener_denied_packets_total" [listener]
        "Packets that were dropped because of the listener's `allow` and `deny` lists. Only listeners with a list \
         have this metric.";
    gauge "holdfast_syn_flood" [listener] "1 if this director receives a SYN flood for the TCP listener.";
    counter "holdfast_syn_cookies_total" [listener, result]
        "SYN cookies of a full-NAT listener: sent, accepted (whichever director sent them), rejected (segments without \
         a session or a valid cookie that arrived while cookies were sent).";
    counter "holdfast_stateless_syns_total" [listener]
        "SYNs that a listener with dnat or direct server return forwarded without a session during a flood.";
    counter "holdfast_core_events_total" [event] "Events in the packet cores.";
    gauge "holdfast_parked_packets" [] "Packets that are currently held until other directors answer a query.";
    counter "holdfast_misses_total" [result]
        "Queries to other directors about a packet whose session is unknown or possibly stale on this director: \
         asked, repeated, found, denied (authoritatively), unknown, late, overflow (too many queries were in \
         progress).";
    gauge "holdfast_misses_pending" [] "Queries to other directors that are in progress.";
    counter "holdfast_sessions_opened_total" [protocol] "Sessions opened by this director.";
    gauge "holdfast_sessions" [state]
        "Sessions on this director, including replicas: half_open, established, closing, expiring (expired, but kept \
         until their endpoints have been probed).";
    gauge "holdfast_sessions_capacity" [] "Maximum number of sessions that this director can hold.";
    gauge "holdfast_sessions_used" [] "Sessions that this director currently holds, including finished ones.";
    gauge "holdfast_resource_used_ratio" [resource]
        "The share of a resource that live sessions use: session_slots, local_ports (for the backend that has the fewest \
         left), witness_copies, persistence_entries. Finished sessions do not count, because they yield their resources.";
    gauge "holdfast_sessions_owned" [] "Sessions whose client side this director forwards.";
    gauge "holdfast_sessions_replicated" [] "Sessions that the store has acknowledged.";
    gauge "holdfast_sessions_unreplicated" []
        "Open sessions on this director that the store has not acknowledged, including half-open and young sessions \
         but excluding sessions that are never replicated. A flush waits for them. Young sessions also have copies on \
         their witnesses.";
    gauge "holdfast_unprotected" [reason]
        "1 if some new connections are unprotected for this reason, so that one failure can break them. Failures: silent, \
         refused, copying. The cluster's layout: old_format, sole_director, sole_domain. Settings: no_wait, \
         never_replicated, cookies_always. Floods: syn_flood, flood, copies_evicted. The network: stateful_filter, \
         stateful_route.";
    gauge "holdfast_sessions_unprotected" []
        "Open sessions that began on this director without a second copy, and are not replicated yet. Sessions that are \
         never replicated do not count.";
    gauge "holdfast_isolated" []
        "1 if this director has lost the majority of the voters, and therefore offers its traffic to the others.";
    counter "holdfast_young_registrations_total" [event]
        "Registrations of young sessions with witnesses. As the sender: `sent`, `dropped` (the queue for a witness \
         was full), `held` (sending was paused because the link to a witness was congested), `tellings` (full resyncs \
         of a witness, which replace dropped, lost or unsent registrations). As a witness: `received`, `turned_away` \
         (rejected at the limit), `evicted` (half-open, and replaced by another session at a limit), `twins` (duplicates: another \
         director had already registered the connection), `handed_over` (submitted to the shard because the session's \
         director is gone).";
    gauge "holdfast_young_registrations_queued" [] "New sessions queued for registration, summed over all witnesses.";
    gauge "holdfast_young_sessions" [] "Live young sessions of other directors that this director holds as a witness.";
    gauge "holdfast_young_half_open_sessions" []
        "Half-open sessions that this director holds as a witness. They may use at most a quarter of the capacity for \
         young sessions.";
    gauge "holdfast_young_half_open_capacity" []
        "Maximum number of half-open sessions that this director holds as a witness.";
    gauge "holdfast_young_orphans" []
        "Established young sessions on this witness whose directors are gone and which are not in their shards yet. \
         While any exist, this witness denies no session (holdfast_young_authority is 0).";
    gauge "holdfast_young_unsure_buckets" []
        "Buckets (of 64) in which this witness has rejected or evicted sessions, and for which it therefore cannot \
         deny a session authoritatively.";
    gauge "holdfast_young_authority" []
        "1 if this witness is in sync with every live director and has no orphans to submit, so that its \
         denials of sessions are authoritative.";
    gauge "holdfast_half_open_sessions" [] "Half-open sessions that this director opened.";
    gauge "holdfast_half_open_capacity" [] "Maximum number of half-open sessions that this director opens.";
    counter "holdfast_session_events_total" [event]
        "Events in the session table. `taken_over`: sessions that only the previous daemon process had. `gave_way`: \
         half-open sessions evicted by newer ones because there were too many. For open TCP sessions that were idle \
         for their whole timeout: `expired` (such sessions), `vetoed` (expiry was cancelled because the connection \
         was alive), `ends_given_up` (endpoints that answered no probe), `ends_unprobed` (endpoints whose probes \
         were cut short for lack of table space or local ports).";
    counter "holdfast_probes_total" [to]
        "Probes sent to the endpoints of expired TCP sessions: client, backend, or refused (a worker's queue was \
         full). An idle endpoint that replies receives a reset, which is counted in holdfast_answered_packets_total \
         as `expired_client` or `expired_backend`.";
    gauge "holdfast_local_ports" [state]
        "Local ports of this director's own LIPs: total, free, and least_free_in_a_class (free ports in the fullest \
         class). A class is a combination of LIP, backend and bucket. With more than 65,536 classes, several share \
         one counter, and free ports are understated.";
    counter "holdfast_xdp_frames_total" [verdict]
        "Frames seen by the XDP program: passed to the kernel, redirected to a worker's socket, forwarded by the \
         program itself (the fast lane).";
    gauge "holdfast_xdp_native" [] "Whether all data interfaces use native XDP (0: some use tc).";
    counter "holdfast_worker_events_total" [queue, event] "Ring events counted by each worker.";
    counter "holdfast_socket_events_total" [queue, event]
        "Events that the kernel counted for each worker's AF_XDP socket.";
    counter "holdfast_answers_refused_total" []
        "Answers to queries that were dropped because a worker's queue was full.";
    counter "holdfast_tables_installed_total" [] "Forwarding tables installed.";
    gauge "holdfast_table_hash" []
        "Hash of the forwarding tables (48 bits). It must be equal on directors with the same revision, health \
         version and discovery version.";
    gauge "holdfast_config_revision" [] "Configuration revision of the forwarding tables.";
    gauge "holdfast_config_pending" [] "Whether a change of the configuration awaits confirmation.";
    gauge "holdfast_config_rollback_overdue" []
        "Whether a change was not confirmed in time and could not be rolled back.";
    gauge "holdfast_health_version" [] "Health version of the forwarding tables.";
    gauge "holdfast_discovery_version" []
        "Version of the discovered backends, the proxies and the owners' services in the forwarding tables.";
    gauge "holdfast_proxies" [state] "Proxies in each state that `holdfast proxy list` shows.";
    gauge "holdfast_feed_connected" [proxy] "1 if the proxy reports to this director.";
    gauge "holdfast_feed_behind" [proxy]
        "1 if the proxy receives connections, but has not reported that it uses the current configuration.";
    gauge "holdfast_feed_problems" [proxy] "Problems that `holdfast proxy list` shows for the proxy.";
    counter "holdfast_feed_events_total" [event]
        "Events at the endpoint for proxies: `enrolled`, `refused` (an enrolment), `unknown_key`, `failed` (a \
         connection) and `config_sent`.";
    gauge "holdfast_owner_services" [owner] "Services of the owner.";
    gauge "holdfast_owner_vips" [owner] "VIPs of the owner's services.";
    gauge "holdfast_owner_listeners" [owner] "Listeners of the owner's services.";
    gauge "holdfast_owner_max_listeners" [owner] "The owner's `max-listeners`, or 0 if it has lost its grant.";
    gauge "holdfast_discovery_failing" [group, source]
        "Whether the last query of the discovery source failed or returned no usable address.";
    gauge "holdfast_discovery_backends" [group, source, state]
        "Results of the discovery source: backends that are `listed`, backends that have `vanished` and are draining, \
         and results that were `left_out`.";
    gauge "holdfast_backend_healthy" [group, backend] "Whether the cluster considers the backend healthy.";
    gauge "holdfast_backend_unusable" [group, backend]
        "Serving proxies whose latest attempts to use the backend have all failed.";
    counter "holdfast_health_checks_total" [result]
        "Health checks by this director: `passed`, `failed`, or `prevented` by a local error.";
    gauge "holdfast_uncheckable_backends" []
        "Backends that this director cannot check, for example because a check program is missing.";
    gauge "holdfast_listener_backends" [listener]
        "Backends that are eligible for the listener's new sessions: healthy, with a nonzero weight, not draining, \
         and usable by the proxies that serve the listener.";
    gauge "holdfast_listener_info" [listener, vip, port, protocol, group]
        "Always 1; the labels give the listener's address and backend group. `port` lists all ports, as in \
         `80,8000-8100`.";
    gauge "holdfast_listener_sessions" [listener]
        "Open sessions of this listener that this director owns, half-open ones included.";
    gauge "holdfast_listener_sessions_replicated" [listener]
        "Open sessions of this listener that are in the store, regardless of their owner. If every director stores \
         every session, aggregate with the maximum.";
    gauge "holdfast_share_listener_sessions" [listener]
        "Open sessions of this listener that this director counts for the cluster. The sum over all directors is the \
         cluster's total. Absent if every director stores every session.";
    gauge "holdfast_listener_sessions_unreplicated" [listener]
        "Open sessions of this listener that this director owns and that are not in the store. The sum over all \
         directors plus the replicated sessions is the cluster's total.";
    counter "holdfast_listener_sessions_opened_total" [listener] "Sessions of this listener that this director opened.";
    counter "holdfast_listener_packets_total" [listener, from]
        "Packets of this listener that this director forwarded, by sender: client, backend.";
    counter "holdfast_listener_bytes_total" [listener, from]
        "Bytes of the packets in holdfast_listener_packets_total, including Ethernet headers.";
    counter "holdfast_listener_established_packets_total" [listener, path]
        "Packets of this listener's established sessions that this director forwarded, by path: fast_lane, worker.";
    counter "holdfast_listener_resets_total" [listener, from]
        "TCP resets in sessions of this listener, by sender: client, backend, director.";
    counter "holdfast_listener_failed_connections_total" [listener, reason]
        "Failed connection attempts through this listener: unanswered, refused (by the backend), unfinished (the \
         client did not complete the handshake; with direct server return the backend may be the cause, because \
         directors do not see its replies), and dropped first packets, which clients retransmit (no_backend, \
         no_route, no_lip, no_free_port, session_table_full, half_open_full).";
    gauge "holdfast_group_on_backup" [group] "Whether the group's backup backends receive its new sessions.";
    gauge "holdfast_backend_slow_start_ratio" [group, backend]
        "The fraction of its weight that a backend has. Only for groups with `slow-start`.";
    gauge "holdfast_backend_limit_used_ratio" [group, backend]
        "A backend's connections in the whole cluster, as a fraction of its `max-connections`.";
    gauge "holdfast_persistence_entries" [] "Clients that are kept on a backend. All directors hold the same entries.";
    gauge "holdfast_persistence_capacity" [] "The node file's `max-persistence-entries`.";
    counter "holdfast_persistence_events_total" [event]
        "Events of session persistence: refused (an entry found no room), copies (of another director's entries), \
         evicted (an entry without sessions made room), \
         claims_failed (the director that assigns a new client's backend did not do so in time).";
    gauge "holdfast_backend_sessions" [group, backend]
        "Open sessions of this backend that this director owns, half-open ones included.";
    gauge "holdfast_backend_sessions_replicated" [group, backend]
        "Open sessions of this backend that are in the store, regardless of their owner. If every director stores \
         every session, aggregate with the maximum.";
    gauge "holdfast_share_backend_sessions" [group, backend]
        "Like holdfast_share_listener_sessions, for a backend.";
    gauge "holdfast_backend_sessions_unreplicated" [group, backend]
        "Open sessions of this backend that this director owns and that are not in the store. The sum over all \
         directors plus the replicated sessions is the cluster's total.";
    counter "holdfast_backend_sessions_opened_total" [group, backend]
        "Sessions of this backend that this director opened.";
    counter "holdfast_backend_connects_total" [group, backend]
        "TCP connections of this director that the backend accepted with a SYN-ACK. Not counted with direct server \
         return.";
    counter "holdfast_backend_connect_seconds_total" [group, backend]
        "Total time from the first SYN to the SYN-ACK of the connections in holdfast_backend_connects_total. It \
         includes the wait for the session's second copy, and is accurate to about 5 ms for each connection.";
    counter "holdfast_backend_packets_total" [group, backend, from]
        "Packets of this backend that this director forwarded, by sender: client, backend.";
    counter "holdfast_backend_bytes_total" [group, backend, from]
        "Bytes of the packets in holdfast_backend_packets_total, including Ethernet headers.";
    counter "holdfast_backend_resets_total" [group, backend, from]
        "TCP resets in sessions of this backend, by sender: client, backend, director.";
    counter "holdfast_backend_failed_connections_total" [group, backend, reason]
        "Failed connection attempts to this backend: unanswered, refused, unfinished (the client did not complete the \
         handshake), and dropped first packets (no_route, no_free_port).";
    counter "holdfast_unattributed_packets_total" []
        "Packets that are not attributed to any listener or backend, because more than about 16,000 listener-backend \
         pairs have had sessions on this director.";
    gauge "holdfast_member_state" [director, state]
        "1 for this director's membership state: joining, active, draining or drained.";
    gauge "holdfast_planned_changes" [] "Planned changes in progress.";
    gauge "holdfast_has_quorum" [] "Whether this director is in contact with a leader of every Raft group.";
    gauge "holdfast_certificate_expires_seconds" [of]
        "Time until a certificate expires, by this director's clock: its own certificate (of=\"director\") and that \
         of the cluster's CA (of=\"authority\"). Negative if the certificate has expired.";
    gauge "holdfast_site_certificate_expires_seconds" [certificate]
        "Time until a stored certificate or CA expires, by this director's clock. Negative if it has expired.";
    gauge "holdfast_site_certificate_lifetime_seconds" [certificate]
        "Length of the validity period of a stored certificate or CA.";
    gauge "holdfast_site_certificate_renewal_failures" [certificate]
        "Attempts to obtain a certificate with ACME that have failed since the last success.";
    gauge "holdfast_storage_keys_missing" []
        "Keys that this director lacks in order to decrypt the stored private keys.";
    gauge "holdfast_peer_up" [peer] "Whether this director receives the peer's heartbeats.";
    gauge "holdfast_peer_drained" [peer] "Whether the peer is drained or draining.";
    gauge "holdfast_peer_rtt_seconds" [peer] "Round trip time to a peer.";
    gauge "holdfast_raft_leader" [group] "Whether this director leads the group.";
    gauge "holdfast_raft_term" [group] "Term of the group.";
    gauge "holdfast_raft_committed" [group] "Committed index of the group.";
    gauge "holdfast_raft_applied" [group] "Index that this director has applied.";
    gauge "holdfast_raft_voters" [group] "Voters of the group.";
    gauge "holdfast_raft_learners" [group] "Learners of the group.";
    gauge "holdfast_raft_sessions" [group] "Sessions in the group.";
    gauge "holdfast_placement_groups" [condition]
        "Raft groups by condition: `stored` (session groups with a replica on this director), `moving`, \
         `lacking_copies`, `majority_in_one_domain`.";
    histogram "holdfast_store_commit_seconds" []
        "Time from proposal to apply of entries that this director proposed as leader.";
    counter "holdfast_proposals_refused_total" []
        "Session changes refused because the store's queue was full. They are proposed again.";
    counter "holdfast_peer_messages_total" [lane, direction]
        "Messages, requests and snapshot chunks exchanged with other directors, by direction: out, in.";
    counter "holdfast_peer_bytes_total" [lane, direction] "Bytes of the messages in holdfast_peer_messages_total.";
    counter "holdfast_peer_dropped_messages_total" [lane, reason]
        "Messages to other directors that were not sent: full (the queue was full), stale (there was no connection \
         for too long), unsendable (too large, or without a recipient).";
    counter "holdfast_peer_handshakes_failed_total" [reason]
        "Failed handshakes of outgoing and incoming connections between directors, by reason.";
    counter "holdfast_admin_requests_total" [] "Requests to the admin API.";
    counter "holdfast_admin_busy_total" [] "Admin API requests refused because too many were in progress.";
    counter "holdfast_admin_refused_total" [reason]
        "Admin API requests refused because they had no valid token (`unauthenticated`), or because the operation was \
         not permitted (`not_allowed`).";
    counter "holdfast_admin_evicted_total" [] "Connections to `admin-address` that were closed to admit newer ones.";
}

/// Returns all metrics, in the order in which docs/metrics.md lists them.
pub fn all() -> Vec<Metric<'static>> {
    static DERIVED: LazyLock<Vec<(String, &str)>> = LazyLock::new(|| {
        let store = Metrics::DESCRIPTIONS.iter().map(|(name, help)| (store_counter(name), *help));
        let peers =
            GeneralMetrics::DESCRIPTIONS.iter().map(|(name, help)| (peer_counter(name), *help));
        store.chain(peers).collect()
    });
    let derived =
        DERIVED.iter().map(|(name, help)| Metric { name, kind: "counter", labels: &[], help });
    FIXED.iter().copied().chain(derived).collect()
}

/// Returns the full metric name for one of the peer transport's unlabelled counters.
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
        let mut names: Vec<&str> = all.iter().map(|d| d.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), all.len(), "metric names must be unique");
        for metric in &all {
            let name = &metric.name;
            assert!(name.starts_with("holdfast_"), "{name}");
            assert_eq!(name.ends_with("_total"), metric.kind == "counter", "{name}");
            assert!(metric.help.ends_with('.'), "{name}");
            assert!(
                !name.split('_').any(|w| w == "ms" || w == "us"),
                "{name} must use seconds as its unit"
            );
        }
    }
}
