# Alerts for operators. `critical`: clients are affected, or will be after the next fault. `warning`: investigate
# today. Every alert indicates what to check. Planned drains raise no alert. Several clusters may share a Prometheus.
groups:
  - name: holdfast
    rules:
      - alert: HoldfastDirectorDown
        expr: |
          up{job=~"holdfast.*"} == 0
          unless on (job, instance) last_over_time(holdfast_drained[1w]) == 1
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not respond, and it was not drained; `holdfast node list` on another director shows whether its peers can reach it."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastdirectordown
      - alert: HoldfastNotAnnounced
        expr: holdfast_ready == 0 unless last_over_time(holdfast_drained[1w]) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is not ready, and it was not drained; `holdfast status` on that director shows the reason."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastnotannounced
      - alert: HoldfastRestarted
        expr: |
          changes(holdfast_process_start_time_seconds[15m]) > 0
          unless max_over_time(holdfast_drained[15m]) == 1
        labels:
          severity: warning
        annotations:
          summary: "The daemon of {{ $labels.instance }} has restarted {{ $value }} times in 15 minutes, without a drain; `journalctl -u holdfastd` on that director shows the reason."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastrestarted
      - alert: HoldfastListenerDown
        expr: |
          max by (cluster_id, listener) (
            holdfast_listener_backends * on (job, instance) group_left (cluster_id) holdfast_cluster_info
          ) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Listener {{ $labels.listener }} has no backend for new connections; `holdfast backend list` shows the reason."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastlistenerdown
      - alert: HoldfastBackendUnheard
        expr: |
          sum by (cluster_id, group, backend) (
            increase(holdfast_backend_failed_connections_total{reason="unanswered"}[5m])
              * on (job, instance) group_left (cluster_id) holdfast_cluster_info
          ) > 20
          unless sum by (cluster_id, group, backend) (
            increase(holdfast_backend_packets_total{from="backend"}[5m])
              * on (job, instance) group_left (cluster_id) holdfast_cluster_info
          ) > 0
          unless max by (cluster_id, group, backend) (
            min_over_time(holdfast_backend_healthy[6m])
              * on (job, instance) group_left (cluster_id) holdfast_cluster_info
          ) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No replies to clients arrive from backend {{ $labels.backend }} of group {{ $labels.group }}, although it passes its health checks; `holdfast status` shows which path to check."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastbackendunheard
      - alert: HoldfastBackendUnhealthy
        expr: |
          max by (cluster_id, group, backend) (
            holdfast_backend_healthy * on (job, instance) group_left (cluster_id) holdfast_cluster_info
          ) == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Backend {{ $labels.backend }} of group {{ $labels.group }} fails its health checks; `holdfast backend list {{ $labels.group }}` shows the reason."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastbackendunhealthy
      - alert: HoldfastBackendUnusable
        expr: |
          max by (cluster_id, group, backend) (
            holdfast_backend_unusable * holdfast_backend_healthy
              * on (job, instance) group_left (cluster_id) holdfast_cluster_info
          ) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Proxies cannot use backend {{ $labels.backend }} of group {{ $labels.group }}, although it passes its health checks; `holdfast backend list {{ $labels.group }}` shows the cause."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastbackendunusable
      - alert: HoldfastCheckCannotRun
        expr: holdfast_uncheckable_backends > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot run the health check of some backends; `holdfast backend list` on that director shows the cause."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastcheckcannotrun
      - alert: HoldfastDiscoveryFailing
        expr: |
          max by (cluster_id, group, source) (
            holdfast_discovery_failing * on (job, instance) group_left (cluster_id) holdfast_cluster_info
          ) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Discovery source {{ $labels.source }} of group {{ $labels.group }} fails or lists no backends, so its backends may be out of date; `holdfast discovery list` shows the reason."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastdiscoveryfailing
      - alert: HoldfastPeerUnreachable
        expr: holdfast_peer_up == 0 unless holdfast_peer_drained == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} receives nothing from director {{ $labels.peer }}."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastpeerunreachable
      - alert: HoldfastLocalProblem
        expr: holdfast_local_problems > 0 and holdfast_ready == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is serving, but has a local problem that would keep it from serving after a restart; `holdfast status` on that director shows the problem."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastlocalproblem
      - alert: HoldfastQueueWithoutWorker
        expr: increase(holdfast_dropped_packets_total{reason="xdp_no_socket"}[5m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} drops packets of receive queues without a worker; `holdfast status` on that director gives the reason."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastqueuewithoutworker
      - alert: HoldfastGuardReleased
        expr: increase(holdfast_guard_releases_total{reason!="command"}[5m]) > 0 or increase(holdfast_stalls_total[5m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} paused, or its guard withdrew the VIPs and LIPs ({{ or $labels.reason `stalled` }}). If the reason is `stalled` or one of the `silent` reasons, the daemon got no CPU time; check the machine's load, CPU pinning and hypervisor."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastguardreleased
      - alert: HoldfastNoQuorum
        expr: holdfast_has_quorum == 0
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no contact with a leader in at least one Raft group; session promotion, session expiry and configuration changes are blocked."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastnoquorum
      - alert: HoldfastSessionCopies
        expr: |
          max by (cluster_id, condition) (
            holdfast_placement_groups{condition!="stored", condition!="moving"}
              * on (job, instance) group_left (cluster_id) holdfast_cluster_info
          ) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} Raft groups tolerate fewer failures than intended ({{ $labels.condition }}); `holdfast status` shows the cause."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastsessioncopies
      - alert: HoldfastUnprotected
        # The reason is dropped, so that a flapping peer does not restart the delay.
        expr: |
          max without (reason) (
            holdfast_unprotected{reason="silent"}
            or holdfast_unprotected{reason="refused"}
            or holdfast_unprotected{reason="recovering"}
          ) == 1
          unless on (job, instance) holdfast_announcement{state="withdrawn"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "New connections on {{ $labels.instance }} are unprotected, because no suitable director confirms their copies; `holdfast status` on that director gives the reason and the remedy."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastunprotected
      - alert: HoldfastUnreplicated
        expr: holdfast_sessions_unreplicated > 0.1 * holdfast_sessions_used and holdfast_sessions_used > 1000
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "More than 10% of the sessions of {{ $labels.instance }} are not replicated."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastunreplicated
      - alert: HoldfastCertificateEnds
        expr: holdfast_certificate_expires_seconds < 30 * 86400
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of the {{ $labels.of }} expires in {{ $value | humanizeDuration }} on {{ $labels.instance }}; `holdfast status` on that director shows the remedy."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastcertificateends
      - alert: HoldfastSiteCertificateExpires
        expr: |
          min by (cluster_id, certificate) (
            (holdfast_site_certificate_expires_seconds > 0 < 21 * 86400 < holdfast_site_certificate_lifetime_seconds / 4)
              * on (job, instance) group_left (cluster_id) holdfast_cluster_info)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Certificate {{ $labels.certificate }} expires in {{ $value | humanizeDuration }}; `holdfast certificate list` shows the remedy."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastsitecertificateexpires
      - alert: HoldfastSiteCertificateExpired
        expr: min by (cluster_id, certificate) (holdfast_site_certificate_expires_seconds * on (job, instance) group_left (cluster_id) holdfast_cluster_info) <= 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Certificate {{ $labels.certificate }} has expired; `holdfast certificate list` shows the remedy."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastsitecertificateexpired
      - alert: HoldfastCertificateRenewalFails
        expr: max by (cluster_id, certificate) (holdfast_site_certificate_renewal_failures * on (job, instance) group_left (cluster_id) holdfast_cluster_info) >= 3
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} attempts to obtain certificate {{ $labels.certificate }} have failed; `holdfast certificate list` shows the reason."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastcertificaterenewalfails
      - alert: HoldfastStorageKeyMissing
        expr: holdfast_storage_keys_missing > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot decrypt the private keys of the certificates."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfaststoragekeymissing
      - alert: HoldfastRollbackOverdue
        expr: max by (cluster_id) (holdfast_config_rollback_overdue * on (job, instance) group_left (cluster_id) holdfast_cluster_info) > 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "A change of the configuration was not confirmed and could not be rolled back; `holdfast status` shows the reason."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastrollbackoverdue
      - alert: HoldfastTablesDiffer
        expr: |
          max by (cluster_id) (holdfast_table_hash * on (job, instance) group_left (cluster_id) holdfast_cluster_info)
            != min by (cluster_id) (holdfast_table_hash * on (job, instance) group_left (cluster_id) holdfast_cluster_info)
          and max by (cluster_id) (holdfast_config_revision * on (job, instance) group_left (cluster_id) holdfast_cluster_info)
            == min by (cluster_id) (holdfast_config_revision * on (job, instance) group_left (cluster_id) holdfast_cluster_info)
          and max by (cluster_id) (holdfast_health_version * on (job, instance) group_left (cluster_id) holdfast_cluster_info)
            == min by (cluster_id) (holdfast_health_version * on (job, instance) group_left (cluster_id) holdfast_cluster_info)
          unless max by (cluster_id) (holdfast_discovery_version * on (job, instance) group_left (cluster_id) holdfast_cluster_info)
            != min by (cluster_id) (holdfast_discovery_version * on (job, instance) group_left (cluster_id) holdfast_cluster_info)
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "Directors of cluster {{ $labels.cluster_id }} use different forwarding tables."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfasttablesdiffer
      - alert: HoldfastResourceNearLimit
        expr: holdfast_resource_used_ratio >= 0.8
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Live sessions use {{ $value | humanizePercentage }} of the {{ $labels.resource }} of {{ $labels.instance }}; `holdfast status` shows the remedy."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastresourcenearlimit
      - alert: HoldfastSessionsNearLimit
        expr: |
          max without (resource) (holdfast_resource_used_ratio{resource="session_slots"}) > 0.9
          # In releases without that metric, finished sessions keep their slots.
          or (holdfast_sessions_used > 0.9 * holdfast_sessions_capacity unless ignoring (resource) holdfast_resource_used_ratio)
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} uses more than 90% of its session capacity (`max-sessions`)."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastsessionsnearlimit
      - alert: HoldfastPersistenceFull
        expr: increase(holdfast_persistence_events_total{event="refused"}[5m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has no room for new persistence entries (`max-persistence-entries`), so some clients may change their backend."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastpersistencefull
      - alert: HoldfastHalfOpenSessions
        expr: |
          holdfast_half_open_sessions > 0.5 * holdfast_half_open_capacity
          or holdfast_half_open_sessions
            and ignoring (event) increase(holdfast_session_events_total{event="gave_way"}[1m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is running out of capacity or ports for half-open sessions, probably because of a SYN flood; clients that respond slowly may fail to connect."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfasthalfopensessions
      - alert: HoldfastSynFlood
        expr: |
          max by (cluster_id, listener, defence) (
            (
              label_replace(holdfast_syn_flood == 1, "defence", "cookies", "", "")
                and on (job, instance, listener) rate(holdfast_syn_cookies_total{result="sent"}[1m]) > 0
              or label_replace(holdfast_syn_flood == 1, "defence", "stateless", "", "")
                and on (job, instance, listener) rate(holdfast_stateless_syns_total[1m]) > 0
              or on (job, instance, listener) label_replace(holdfast_syn_flood == 1, "defence", "none", "", "")
            ) * on (job, instance) group_left (cluster_id) holdfast_cluster_info
          )
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "Listener {{ $labels.listener }} is under a SYN flood (defence: {{ $labels.defence }}); `holdfast status` shows the counts and any remedy."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastsynflood
      - alert: HoldfastNoLocalPorts
        expr: |
          rate(holdfast_dropped_packets_total{reason="no_free_port"}[1m]) > 0
          # After a SYN cookie, the client is reset and no packet is dropped.
          or sum without (listener) (rate(holdfast_listener_failed_connections_total{reason="no_free_port"}[1m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no free local port for some backend: give it more LIPs (`lips-per-director`)."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastnolocalports

  # Directors confirm an outage for several seconds before they export it, so these rules do not wait again.
  - name: holdfast-outages
    interval: 2s
    rules:
      - alert: HoldfastBgpSessionDown
        expr: |
          max without (kind) (holdfast_outages{kind="bgp_down"}) > 0
          # Older releases, and a director that reaches no peer, export only the BGP session states.
          or max without (state) (
            min_over_time(holdfast_bgp_sessions{state="down"}[1m]) > 0
            and holdfast_bgp_sessions{state="down"} offset 1m > 0
            and holdfast_bgp_sessions{state="down"} > 0
          ) unless holdfast_drained == 1
        labels:
          severity: warning
        annotations:
          summary: "A BGP session of {{ $labels.instance }} is down; `holdfast status` quotes BIRD's reason. Compare the settings of both ends."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastbgpsessiondown
      - alert: HoldfastRouterDown
        expr: holdfast_router_up == 0 and on (job, instance) holdfast_router_up == 1
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "Router {{ $labels.router }} of {{ $labels.instance }} has failed, and another router works; `holdfast status` shows whether BGP, BFD or the delivery is affected."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastrouterdown
      - alert: HoldfastListenerUnanswered
        expr: |
          max by (cluster_id, listener) (
            holdfast_listener_unanswered * on (job, instance) group_left (cluster_id) holdfast_cluster_info
          ) > 0
        labels:
          severity: critical
        annotations:
          summary: "Connections through listener {{ $labels.listener }} get no answer from backends that are still counted as healthy; check the backends' firewalls and the route of their answers. `holdfast status` names the backends."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastlistenerunanswered
      - alert: HoldfastVipUndelivered
        expr: holdfast_outages{kind="vip_undelivered"} > 0
        labels:
          severity: critical
        annotations:
          summary: "The routers do not deliver a VIP to probes from {{ $labels.instance }}; check that they accept the directors' routes and do not filter the VIP. `holdfast status` names it."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastvipundelivered
      - alert: HoldfastLipUndelivered
        expr: holdfast_outages{kind="lip_undelivered"} > 0
        labels:
          severity: critical
        annotations:
          summary: "The routers do not deliver a LIP of {{ $labels.instance }}, so answers of backends are lost; check routes and filters for the LIP pool. `holdfast status` names it."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastlipundelivered
      - alert: HoldfastMtuMismatch
        expr: |
          max by (cluster_id) (
            holdfast_outages{kind="mtu"} * on (job, instance) group_left (cluster_id) holdfast_cluster_info
          ) > 0
        labels:
          severity: critical
        annotations:
          summary: "Directors differ in MTU from each other or from their network, so large transfers may hang; give all links the same MTU. `holdfast status` lists the values."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastmtumismatch
      - alert: HoldfastMostPacketsDropped
        expr: holdfast_outages{kind="drops"} > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} drops most of its packets for one reason, or sheds new connections; `holdfast status` gives the reason and the remedy."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastmostpacketsdropped
      - alert: HoldfastFlood
        expr: holdfast_outages{kind="flood"} > 0
        labels:
          severity: warning
        annotations:
          summary: "Most packets that reach {{ $labels.instance }} are a flood that it drops; `holdfast status` gives the drop reason. Find the sender with `holdfast capture`."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastflood
      - alert: HoldfastBfdDown
        expr: holdfast_outages{kind="bfd_down"} > 0
        labels:
          severity: warning
        annotations:
          summary: "BFD of {{ $labels.instance }} is configured but not up, so a failure would last until the BGP hold time expires; enable BFD on the router and allow UDP port 3784."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastbfddown
      - alert: HoldfastAddressConflict
        expr: holdfast_outages{kind="address_conflict"} > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has found another host that answers for a VIP or LIP; `holdfast status` gives the address and the host's MAC address."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastaddressconflict
      - alert: HoldfastDiskLow
        expr: holdfast_disk_free_bytes < 512 * 1024 * 1024
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full or read-only; without space, the director can neither replicate sessions nor change its configuration."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastdisklow
      - alert: HoldfastLanFault
        expr: holdfast_outages{kind="lan"} > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot use the LAN or an address on it, or exchanges no heartbeats with a running director; `holdfast status` gives the cause."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastlanfault
      - alert: HoldfastReplicationStopped
        expr: holdfast_outages{kind="peer_address"} > 0 or holdfast_outages{kind="storage"} > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} replicates no sessions, so a failover would break connections; `holdfast status` gives the cause."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastreplicationstopped
      - alert: HoldfastSourceFilter
        expr: holdfast_outages{kind="source_filter"} > 0
        labels:
          severity: warning
        annotations:
          summary: "The router of {{ $labels.instance }} drops packets from other directors' LIPs, so a failover would break connections; turn off strict reverse-path filtering."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastsourcefilter
  - name: holdfast-proxy
    rules:
      - alert: HoldfastProxyDown
        expr: |
          up{job=~"proxies-holdfast.*"} == 0
          unless on (job, instance) last_over_time(holdfast_proxy_draining[1w]) == 1
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: "Proxy {{ $labels.instance }} does not respond, and it was not drained; `holdfast proxy list` shows whether the directors can reach it."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastproxydown
      - alert: HoldfastProxyDisconnected
        expr: holdfast_proxy_feed_connected == 0 unless holdfast_proxy_draining == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Proxy {{ $labels.instance }} reaches no director, so it misses changes of configuration and backend health; `journalctl -u holdfast-proxy` shows the reason."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastproxydisconnected
      - alert: HoldfastProxyBehind
        expr: min by (job, proxy) (holdfast_feed_behind) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Proxy {{ $labels.proxy }} receives connections, but does not use the current configuration; see `holdfast proxy list`."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastproxybehind
      - alert: HoldfastProxyConfigProblem
        expr: holdfast_proxy_config_problems > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Proxy {{ $labels.instance }} cannot use a part of its configuration, such as a certificate; `journalctl -u holdfast-proxy` names it."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastproxyconfigproblem
      - alert: HoldfastHttpErrors
        expr: |
          sum by (job, listener) (rate(holdfast_proxy_requests_total{class="5xx"}[5m])) > 0.1
          > 0.05 * sum by (job, listener) (rate(holdfast_proxy_requests_total[5m]))
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "More than 5 % of the requests to listener {{ $labels.listener }} end with a server error; check `holdfast backend list` and the access log."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfasthttperrors
      - alert: HoldfastProxyAtLimit
        expr: |
          sum by (job, instance, reason) (
            increase(holdfast_proxy_refusals_total{reason="connection_limit"}[5m])
            or increase(holdfast_proxy_refusals_total{reason="request_limit"}[5m])
          ) > 0
        labels:
          severity: critical
        annotations:
          summary: "Proxy {{ $labels.instance }} refuses clients because it has reached a limit ({{ $labels.reason }}); add a proxy or raise the limit."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastproxyatlimit
      - alert: HoldfastAccessLogDrops
        expr: sum by (job, instance, reason) (increase(holdfast_proxy_access_log_dropped_lines_total[5m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Proxy {{ $labels.instance }} drops access log lines ({{ $labels.reason }}); check the space and the speed of its disk."
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastaccesslogdrops
