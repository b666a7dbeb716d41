# promtool test rules holdfast-rules-test.yml
#
# Each alert has a test with the same name. The test checks the full set of firing alerts before and during the fault.
rule_files: [holdfast-rules.yml]
evaluation_interval: 15s
tests:
  - name: HoldfastDirectorDown
    interval: 15s
    input_series:
      - { series: 'up{job="holdfast", instance="d1"}', values: '1x8 0x20' }
      - { series: 'holdfast_drained{job="holdfast", instance="d1"}', values: '0x8 stale' }
      - { series: 'up{job="holdfast", instance="d2"}', values: '1x30' }
      - { series: 'up{job="another", instance="web"}', values: '0x30' }
    promql_expr_test:
      - expr: &firing sum by (alertname, severity, instance, cluster_id) (ALERTS{alertstate="firing"})
        eval_time: 2m
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="HoldfastDirectorDown", severity="critical", instance="d1"}', value: 1 }

  - name: HoldfastNotAnnounced
    interval: 15s
    input_series:
      - { series: 'holdfast_ready{job="holdfast", instance="d1"}', values: '1x8 0x20' }
      - { series: 'holdfast_drained{job="holdfast", instance="d1"}', values: '0x30' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="HoldfastNotAnnounced", severity="critical", instance="d1"}', value: 1 }

  # The daemon restarts before the next scrape, so `up` never drops to 0.
  - name: HoldfastRestarted
    interval: 15s
    input_series:
      - { series: 'up{job="holdfast", instance="d1"}', values: '1x100' }
      - { series: 'holdfast_ready{job="holdfast", instance="d1"}', values: '1x100' }
      - { series: 'holdfast_drained{job="holdfast", instance="d1"}', values: '0x100' }
      - { series: 'holdfast_process_start_time_seconds{job="holdfast", instance="d1"}', values: '1000x7 1120x92' }
    promql_expr_test:
      - { expr: *firing, eval_time: 1m }
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="HoldfastRestarted", severity="warning", instance="d1"}', value: 1 }
      - { expr: *firing, eval_time: 20m }

  # d1 is drained, stopped for an hour, started with a new release and undrained; d4 does the same in a minute.
  # d3 is drained and then removed, so only its last value of `holdfast_drained` remains.
  - name: a planned upgrade raises no alert
    interval: 15s
    input_series:
      - { series: 'up{job="holdfast", instance="d1"}', values: '1x19 0x240 1x60' }
      - { series: 'holdfast_ready{job="holdfast", instance="d1"}', values: '1x7 0x11 stale _x239 0x7 1x52' }
      - { series: 'holdfast_drained{job="holdfast", instance="d1"}', values: '0x7 1x11 stale _x239 1x7 0x52' }
      - { series: 'holdfast_process_start_time_seconds{job="holdfast", instance="d1"}', values: '1x19 stale _x239 9x60' }
      - { series: 'holdfast_bgp_sessions{job="holdfast", instance="d1", state="down"}', values: '0x9 1x9 stale' }
      - { series: 'holdfast_peer_up{job="holdfast", instance="d2", peer="d1"}', values: '1x19 0x240 1x60' }
      - { series: 'holdfast_peer_drained{job="holdfast", instance="d2", peer="d1"}', values: '0x7 1x260 0x52' }
      - { series: 'holdfast_ready{job="holdfast", instance="d3"}', values: '1x7 0x300' }
      - { series: 'holdfast_drained{job="holdfast", instance="d3"}', values: '0x7 1x8 stale' }
      - { series: 'holdfast_drained{job="holdfast", instance="d4"}', values: '0x7 1x11 stale _x3 1x7 0x290' }
      - { series: 'holdfast_process_start_time_seconds{job="holdfast", instance="d4"}', values: '1x19 stale _x3 9x298' }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[2h])', eval_time: 1h20m }

  - name: HoldfastListenerDown
    interval: 15s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d2", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_cluster_info{job="holdfast", instance="x1", cluster_id="b"}', values: '1x30' }
      # d1 has just started and has not received the backends' health yet.
      - { series: 'holdfast_listener_backends{job="holdfast", instance="d1", listener="web"}', values: '0x30' }
      - { series: 'holdfast_listener_backends{job="holdfast", instance="d2", listener="web"}', values: '2x8 0x20' }
      # Another cluster has a listener of this name.
      - { series: 'holdfast_listener_backends{job="holdfast", instance="x1", listener="web"}', values: '2x30' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="HoldfastListenerDown", severity="critical", cluster_id="a"}', value: 1 }

  # b1 has lost its return path, b2 answers most connections, b3 is marked unhealthy, and b4 has had no client since
  # it recovered.
  - name: HoldfastBackendUnheard
    interval: 15s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x50' }
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d2", cluster_id="a"}', values: '1x50' }
      - { series: 'holdfast_backend_healthy{job="holdfast", instance="d1", group="web", backend="b1"}', values: '1x50' }
      - { series: 'holdfast_backend_healthy{job="holdfast", instance="d1", group="web", backend="b2"}', values: '1x50' }
      - { series: 'holdfast_backend_packets_total{job="holdfast", instance="d1", group="web", backend="b1", from="backend"}', values: '0+9x8 72x42' }
      - { series: 'holdfast_backend_packets_total{job="holdfast", instance="d2", group="web", backend="b1", from="backend"}', values: '0x50' }
      - { series: 'holdfast_backend_packets_total{job="holdfast", instance="d2", group="web", backend="b2", from="backend"}', values: '0+9x50' }
      - { series: 'holdfast_backend_failed_connections_total{job="holdfast", instance="d1", group="web", backend="b1", reason="unanswered"}', values: '0x8 1+1x41' }
      - { series: 'holdfast_backend_failed_connections_total{job="holdfast", instance="d2", group="web", backend="b1", reason="unanswered"}', values: '0x8 1+1x41' }
      - { series: 'holdfast_backend_failed_connections_total{job="holdfast", instance="d1", group="web", backend="b2", reason="unanswered"}', values: '0+5x50' }
      - { series: 'holdfast_backend_failed_connections_total{job="holdfast", instance="d1", group="old", backend="b3", reason="unanswered"}', values: '0+5x50' }
      - { series: 'holdfast_backend_healthy{job="holdfast", instance="d1", group="old", backend="b3"}', values: '0x50' }
      - { series: 'holdfast_backend_failed_connections_total{job="holdfast", instance="d1", group="old", backend="b4", reason="unanswered"}', values: '0x10 50x39' }
      - { series: 'holdfast_backend_healthy{job="holdfast", instance="d1", group="old", backend="b4"}', values: '1x8 0x4 1x36' }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="HoldfastBackendUnheard", alertstate="firing"}', eval_time: 6m }
      - expr: ALERTS{alertname="HoldfastBackendUnheard", alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertname="HoldfastBackendUnheard", alertstate="firing", severity="critical", cluster_id="a", group="web", backend="b1"}'
            value: 1

  - name: HoldfastBackendUnhealthy
    interval: 15s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_backend_healthy{job="holdfast", instance="d1", group="web", backend="b1"}', values: '1x8 0x20' }
      - { series: 'holdfast_backend_healthy{job="holdfast", instance="d1", group="web", backend="b2"}', values: '1x30' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 4m
        exp_samples:
          - labels: 'ALERTS{alertname="HoldfastBackendUnhealthy", alertstate="firing", severity="warning", cluster_id="a", group="web", backend="b1"}'
            value: 1

  - name: HoldfastBackendUnusable
    interval: 15s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_backend_healthy{job="holdfast", instance="d1", group="web", backend="b1"}', values: '1x30' }
      - { series: 'holdfast_backend_unusable{job="holdfast", instance="d1", group="web", backend="b1"}', values: '0x8 2x20' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 4m
        exp_samples:
          - labels: 'ALERTS{alertname="HoldfastBackendUnusable", alertstate="firing", severity="warning", cluster_id="a", group="web", backend="b1"}'
            value: 1

  - name: HoldfastCheckCannotRun
    interval: 15s
    input_series:
      - { series: 'holdfast_uncheckable_backends{job="holdfast", instance="d1"}', values: '0x4 2x40' }
    promql_expr_test:
      - { expr: *firing, eval_time: 5m }
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - { labels: '{alertname="HoldfastCheckCannotRun", severity="warning", instance="d1"}', value: 1 }

  - name: HoldfastBgpSessionDown
    interval: 15s
    input_series:
      - { series: 'holdfast_bgp_sessions{job="holdfast", instance="d1", state="down"}', values: '0x8 1x20' }
      - { series: 'holdfast_bgp_sessions{job="holdfast", instance="d1", state="established"}', values: '2x8 1x20' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="HoldfastBgpSessionDown", severity="warning", instance="d1"}', value: 1 }

  - name: a confirmed BGP outage fires at once
    interval: 15s
    input_series:
      - { series: 'holdfast_outages{job="holdfast", instance="d1", kind="bgp_down"}', values: '0x8 1x3 0x8' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 2m15s
        exp_samples:
          - { labels: '{alertname="HoldfastBgpSessionDown", severity="warning", instance="d1"}', value: 1 }
      - { expr: *firing, eval_time: 4m }

  - name: HoldfastListenerUnanswered
    interval: 15s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_listener_unanswered{job="holdfast", instance="d1", listener="web"}', values: '0x8 1x3 0x8' }
      - { series: 'holdfast_listener_unanswered{job="holdfast", instance="d1", listener="api"}', values: '0x30' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 2m15s
        exp_samples:
          - { labels: '{alertname="HoldfastListenerUnanswered", severity="critical", cluster_id="a"}', value: 1 }
      - { expr: *firing, eval_time: 4m }

  - name: HoldfastVipUndelivered
    interval: 15s
    input_series:
      - { series: 'holdfast_outages{job="holdfast", instance="d1", kind="vip_undelivered"}', values: '0x8 1x3 0x8' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 2m15s
        exp_samples:
          - { labels: '{alertname="HoldfastVipUndelivered", severity="critical", instance="d1"}', value: 1 }
      - { expr: *firing, eval_time: 4m }

  - name: HoldfastLipUndelivered
    interval: 15s
    input_series:
      - { series: 'holdfast_outages{job="holdfast", instance="d1", kind="lip_undelivered"}', values: '0x8 1x3 0x8' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 2m15s
        exp_samples:
          - { labels: '{alertname="HoldfastLipUndelivered", severity="critical", instance="d1"}', value: 1 }
      - { expr: *firing, eval_time: 4m }

  - name: HoldfastMtuMismatch
    interval: 15s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_outages{job="holdfast", instance="d1", kind="mtu"}', values: '0x8 1x3 0x8' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 2m15s
        exp_samples:
          - { labels: '{alertname="HoldfastMtuMismatch", severity="critical", cluster_id="a"}', value: 1 }
      - { expr: *firing, eval_time: 4m }

  - name: HoldfastMostPacketsDropped
    interval: 15s
    input_series:
      - { series: 'holdfast_outages{job="holdfast", instance="d1", kind="drops"}', values: '0x8 1x3 0x8' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 2m15s
        exp_samples:
          - { labels: '{alertname="HoldfastMostPacketsDropped", severity="critical", instance="d1"}', value: 1 }
      - { expr: *firing, eval_time: 4m }

  - name: HoldfastFlood
    interval: 15s
    input_series:
      - { series: 'holdfast_outages{job="holdfast", instance="d1", kind="flood"}', values: '0x8 1x3 0x8' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 2m15s
        exp_samples:
          - { labels: '{alertname="HoldfastFlood", severity="warning", instance="d1"}', value: 1 }
      - { expr: *firing, eval_time: 4m }

  - name: HoldfastRouterDown
    interval: 15s
    input_series:
      - { series: 'holdfast_router_up{job="holdfast", instance="d1", router="r1"}', values: '1x8 0x12' }
      - { series: 'holdfast_router_up{job="holdfast", instance="d1", router="r2"}', values: '1x14 0x6' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m30s }
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="HoldfastRouterDown", severity="warning", instance="d1"}', value: 1 }
      - { expr: *firing, eval_time: 5m }

  - name: HoldfastBfdDown
    interval: 15s
    input_series:
      - { series: 'holdfast_outages{job="holdfast", instance="d1", kind="bfd_down"}', values: '0x8 1x3 0x8' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 2m15s
        exp_samples:
          - { labels: '{alertname="HoldfastBfdDown", severity="warning", instance="d1"}', value: 1 }
      - { expr: *firing, eval_time: 4m }

  - name: HoldfastAddressConflict
    interval: 15s
    input_series:
      - { series: 'holdfast_outages{job="holdfast", instance="d1", kind="address_conflict"}', values: '0x8 1x3 0x8' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 2m15s
        exp_samples:
          - { labels: '{alertname="HoldfastAddressConflict", severity="critical", instance="d1"}', value: 1 }
      - { expr: *firing, eval_time: 4m }

  - name: HoldfastDiskLow
    interval: 15s
    input_series:
      - { series: 'holdfast_disk_free_bytes{job="holdfast", instance="d1"}', values: '600000000x4 500000000x7 600000000x8' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 2m30s
        exp_samples:
          - { labels: '{alertname="HoldfastDiskLow", severity="warning", instance="d1"}', value: 1 }
      - { expr: *firing, eval_time: 4m }

  - name: HoldfastLanFault
    interval: 15s
    input_series:
      - { series: 'holdfast_outages{job="holdfast", instance="d1", kind="lan"}', values: '0x8 1x3 0x8' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 2m15s
        exp_samples:
          - { labels: '{alertname="HoldfastLanFault", severity="critical", instance="d1"}', value: 1 }
      - { expr: *firing, eval_time: 4m }

  - name: HoldfastReplicationStopped
    interval: 15s
    input_series:
      - { series: 'holdfast_outages{job="holdfast", instance="d1", kind="storage"}', values: '0x8 1x3 0x8' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 2m15s
        exp_samples:
          - { labels: '{alertname="HoldfastReplicationStopped", severity="critical", instance="d1"}', value: 1 }
      - { expr: *firing, eval_time: 4m }

  - name: HoldfastSourceFilter
    interval: 15s
    input_series:
      - { series: 'holdfast_outages{job="holdfast", instance="d1", kind="source_filter"}', values: '0x8 1x3 0x8' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 2m15s
        exp_samples:
          - { labels: '{alertname="HoldfastSourceFilter", severity="warning", instance="d1"}', value: 1 }
      - { expr: *firing, eval_time: 4m }

  - name: HoldfastDiscoveryFailing
    interval: 15s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      # The first failure is too short for the alert.
      - { series: 'holdfast_discovery_failing{job="holdfast", instance="d1", group="web", source="app"}', values: '0x5 1x2 0x3 1x20' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="HoldfastDiscoveryFailing", severity="warning", cluster_id="a"}', value: 1 }

  - name: HoldfastPeerUnreachable
    interval: 15s
    input_series:
      - { series: 'holdfast_peer_up{job="holdfast", instance="d1", peer="d2"}', values: '1x8 0x20' }
      - { series: 'holdfast_peer_drained{job="holdfast", instance="d1", peer="d2"}', values: '0x30' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="HoldfastPeerUnreachable", severity="warning", instance="d1"}', value: 1 }

  - name: HoldfastLocalProblem
    interval: 15s
    input_series:
      - { series: 'holdfast_ready{job="holdfast", instance="d1"}', values: '1x30' }
      - { series: 'holdfast_local_problems{job="holdfast", instance="d1"}', values: '0x8 1x20' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="HoldfastLocalProblem", severity="warning", instance="d1"}', value: 1 }

  - name: HoldfastQueueWithoutWorker
    interval: 15s
    input_series:
      - { series: 'holdfast_dropped_packets_total{job="holdfast", instance="d1", reason="xdp_no_socket"}', values: '0x8 10+10x20' }
      - { series: 'holdfast_dropped_packets_total{job="holdfast", instance="d1", reason="xdp_vlan"}', values: '0+10x30' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="HoldfastQueueWithoutWorker", severity="critical", instance="d1"}', value: 1 }

  - name: HoldfastGuardReleased
    interval: 15s
    input_series:
      - { series: 'holdfast_guard_releases_total{job="holdfast", instance="d1", reason="worker-silent"}', values: '0x8 1x20' }
      - { series: 'holdfast_guard_releases_total{job="holdfast", instance="d2", reason="command"}', values: '0x8 1x20' }
      - { series: 'holdfast_stalls_total{job="holdfast", instance="d3"}', values: '0x8 1x20' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="HoldfastGuardReleased", severity="warning", instance="d1"}', value: 1 }
          - { labels: '{alertname="HoldfastGuardReleased", severity="warning", instance="d3"}', value: 1 }

  - name: HoldfastNoQuorum
    interval: 15s
    input_series:
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d1"}', values: '1x8 0x20' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="HoldfastNoQuorum", severity="critical", instance="d1"}', value: 1 }

  - name: HoldfastSessionCopies
    interval: 1m
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_placement_groups{job="holdfast", instance="d1", condition="stored"}', values: '32x30' }
      - { series: 'holdfast_placement_groups{job="holdfast", instance="d1", condition="moving"}', values: '8x30' }
      - { series: 'holdfast_placement_groups{job="holdfast", instance="d1", condition="lacking_copies"}', values: '0x8 5x20' }
    promql_expr_test:
      - { expr: *firing, eval_time: 15m }
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - { labels: '{alertname="HoldfastSessionCopies", severity="warning", cluster_id="a"}', value: 1 }

  - name: HoldfastUnprotected
    interval: 15s
    input_series:
      # A brief failure, and then a lasting one whose reason changes.
      - { series: 'holdfast_unprotected{job="holdfast", instance="d1", reason="silent"}', values: '0 1 1 0x5 1 1 0x10' }
      - { series: 'holdfast_unprotected{job="holdfast", instance="d1", reason="refused"}', values: '0x10 1 1 0x8' }
      - { series: 'holdfast_unprotected{job="holdfast", instance="d1", reason="recovering"}', values: '0x12 1x8' }
      - { series: 'holdfast_unprotected{job="holdfast", instance="d2", reason="old_format"}', values: '1x20' }
      - { series: 'holdfast_unprotected{job="holdfast", instance="d2", reason="sole_director"}', values: '1x20' }
      - { series: 'holdfast_unprotected{job="holdfast", instance="d2", reason="sole_domain"}', values: '1x20' }
      - { series: 'holdfast_unprotected{job="holdfast", instance="d2", reason="distance"}', values: '1x20' }
      - { series: 'holdfast_unprotected{job="holdfast", instance="d2", reason="no_wait"}', values: '1x20' }
      - { series: 'holdfast_unprotected{job="holdfast", instance="d2", reason="never_replicated"}', values: '1x20' }
      - { series: 'holdfast_unprotected{job="holdfast", instance="d2", reason="flood"}', values: '1x20' }
      - { series: 'holdfast_unprotected{job="holdfast", instance="d3", reason="silent"}', values: '1x20' }
      - { series: 'holdfast_announcement{job="holdfast", instance="d3", state="withdrawn"}', values: '1x20' }
    promql_expr_test:
      - { expr: *firing, eval_time: 30s }
      - { expr: *firing, eval_time: 3m }
      - expr: *firing
        eval_time: 3m15s
        exp_samples:
          - { labels: '{alertname="HoldfastUnprotected", severity="warning", instance="d1"}', value: 1 }

  - name: HoldfastUnreplicated
    interval: 15s
    input_series:
      - { series: 'holdfast_sessions_used{job="holdfast", instance="d1"}', values: '5000x30' }
      - { series: 'holdfast_sessions_unreplicated{job="holdfast", instance="d1"}', values: '100x8 1000x20' }
      # A few young sessions raise no alert.
      - { series: 'holdfast_sessions_used{job="holdfast", instance="d2"}', values: '50x30' }
      - { series: 'holdfast_sessions_unreplicated{job="holdfast", instance="d2"}', values: '50x30' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="HoldfastUnreplicated", severity="warning", instance="d1"}', value: 1 }

  - name: HoldfastCertificateEnds
    interval: 15s
    input_series:
      - { series: 'holdfast_certificate_expires_seconds{job="holdfast", instance="d1", of="director"}', values: '2592060-15x60' }
      - { series: 'holdfast_certificate_expires_seconds{job="holdfast", instance="d1", of="authority"}', values: '600000000-15x60' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="HoldfastCertificateEnds", severity="warning", instance="d1"}', value: 1 }

  # A certificate that is valid for six days does not fire while half of its lifetime remains.
  - name: HoldfastSiteCertificateExpires
    interval: 15s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x60' }
      - { series: 'holdfast_site_certificate_expires_seconds{job="holdfast", instance="d1", certificate="site"}', values: '1814520-15x60' }
      - { series: 'holdfast_site_certificate_lifetime_seconds{job="holdfast", instance="d1", certificate="site"}', values: '31536000x60' }
      - { series: 'holdfast_site_certificate_expires_seconds{job="holdfast", instance="d1", certificate="short"}', values: '259200-15x60' }
      - { series: 'holdfast_site_certificate_lifetime_seconds{job="holdfast", instance="d1", certificate="short"}', values: '518400x60' }
    promql_expr_test:
      - { expr: *firing, eval_time: 6m }
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="HoldfastSiteCertificateExpires", severity="warning", cluster_id="a"}', value: 1 }

  - name: HoldfastSiteCertificateExpired
    interval: 15s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x60' }
      - { series: 'holdfast_site_certificate_expires_seconds{job="holdfast", instance="d1", certificate="site"}', values: '120-15x60' }
      - { series: 'holdfast_site_certificate_lifetime_seconds{job="holdfast", instance="d1", certificate="site"}', values: '31536000x60' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="HoldfastSiteCertificateExpired", severity="critical", cluster_id="a"}', value: 1 }

  - name: HoldfastCertificateRenewalFails
    interval: 15s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x60' }
      - { series: 'holdfast_site_certificate_renewal_failures{job="holdfast", instance="d1", certificate="site"}', values: '2x28 3x32' }
    promql_expr_test:
      - { expr: *firing, eval_time: 7m }
      - expr: *firing
        eval_time: 14m
        exp_samples:
          - { labels: '{alertname="HoldfastCertificateRenewalFails", severity="warning", cluster_id="a"}', value: 1 }

  - name: HoldfastStorageKeyMissing
    interval: 15s
    input_series:
      - { series: 'holdfast_storage_keys_missing{job="holdfast", instance="d1"}', values: '1x2 0x10 1x30' }
    promql_expr_test:
      - { expr: *firing, eval_time: 3m }
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - { labels: '{alertname="HoldfastStorageKeyMissing", severity="warning", instance="d1"}', value: 1 }

  - name: HoldfastRollbackOverdue
    interval: 15s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_config_rollback_overdue{job="holdfast", instance="d1"}', values: '0x3 1 0x7 1x18' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="HoldfastRollbackOverdue", severity="critical", cluster_id="a"}', value: 1 }

  - name: HoldfastTablesDiffer
    interval: 15s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x50' }
      - { series: 'holdfast_table_hash{job="holdfast", instance="d1"}', values: '7x50' }
      - { series: 'holdfast_config_revision{job="holdfast", instance="d1"}', values: '3x50' }
      - { series: 'holdfast_health_version{job="holdfast", instance="d1"}', values: '5x50' }
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d2", cluster_id="a"}', values: '1x50' }
      - { series: 'holdfast_table_hash{job="holdfast", instance="d2"}', values: '7x8 8x40' }
      # At first the tables differ because the revisions differ.
      - { series: 'holdfast_config_revision{job="holdfast", instance="d2"}', values: '3x8 4x12 3x28' }
      - { series: 'holdfast_health_version{job="holdfast", instance="d2"}', values: '5x50' }
      # The tables of a third cluster differ because one director has newer discovered backends.
      - { series: 'holdfast_cluster_info{job="holdfast", instance="y1", cluster_id="c"}', values: '1x50' }
      - { series: 'holdfast_table_hash{job="holdfast", instance="y1"}', values: '1x50' }
      - { series: 'holdfast_config_revision{job="holdfast", instance="y1"}', values: '3x50' }
      - { series: 'holdfast_health_version{job="holdfast", instance="y1"}', values: '5x50' }
      - { series: 'holdfast_discovery_version{job="holdfast", instance="y1"}', values: '1+1x50' }
      - { series: 'holdfast_cluster_info{job="holdfast", instance="y2", cluster_id="c"}', values: '1x50' }
      - { series: 'holdfast_table_hash{job="holdfast", instance="y2"}', values: '2x50' }
      - { series: 'holdfast_config_revision{job="holdfast", instance="y2"}', values: '3x50' }
      - { series: 'holdfast_health_version{job="holdfast", instance="y2"}', values: '5x50' }
      - { series: 'holdfast_discovery_version{job="holdfast", instance="y2"}', values: '2+1x50' }
      # Another cluster at the same revision has tables of its own.
      - { series: 'holdfast_cluster_info{job="holdfast", instance="x1", cluster_id="b"}', values: '1x50' }
      - { series: 'holdfast_table_hash{job="holdfast", instance="x1"}', values: '9x50' }
      - { series: 'holdfast_config_revision{job="holdfast", instance="x1"}', values: '3x50' }
      - { series: 'holdfast_health_version{job="holdfast", instance="x1"}', values: '5x50' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - { expr: *firing, eval_time: 5m }
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="HoldfastTablesDiffer", severity="warning", cluster_id="a"}', value: 1 }

  - name: HoldfastSessionsNearLimit
    interval: 15s
    input_series:
      - { series: 'holdfast_sessions_used{job="holdfast", instance="d1"}', values: '890x8 910x20' }
      - { series: 'holdfast_sessions_capacity{job="holdfast", instance="d1"}', values: '1000x30' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="HoldfastSessionsNearLimit", severity="critical", instance="d1"}', value: 1 }

  - name: HoldfastResourceNearLimit
    interval: 15s
    input_series:
      # Finished sessions fill the table from the start.
      - { series: 'holdfast_sessions_used{job="holdfast", instance="d1"}', values: '940x40' }
      - { series: 'holdfast_sessions_capacity{job="holdfast", instance="d1"}', values: '1000x40' }
      - { series: 'holdfast_resource_used_ratio{job="holdfast", instance="d1", resource="session_slots"}', values: '0.2x20 0.92x20' }
      - { series: 'holdfast_resource_used_ratio{job="holdfast", instance="d1", resource="local_ports"}', values: '0.7x8 0.95x11 0.1x20' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="HoldfastResourceNearLimit", severity="warning", instance="d1"}', value: 1 }
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="HoldfastResourceNearLimit", severity="warning", instance="d1"}', value: 1 }
          - { labels: '{alertname="HoldfastSessionsNearLimit", severity="critical", instance="d1"}', value: 1 }

  - name: HoldfastPersistenceFull
    interval: 15s
    input_series:
      - { series: 'holdfast_persistence_events_total{job="holdfast", instance="d1", event="refused"}', values: '0x8 3x40' }
      - { series: 'holdfast_persistence_events_total{job="holdfast", instance="d1", event="copies"}', values: '0+1x48' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="HoldfastPersistenceFull", severity="warning", instance="d1"}', value: 1 }
      - { expr: *firing, eval_time: 10m }

  - name: HoldfastHalfOpenSessions
    interval: 15s
    input_series:
      - { series: 'holdfast_half_open_sessions{job="holdfast", instance="d1"}', values: '400x8 600x20' }
      - { series: 'holdfast_half_open_capacity{job="holdfast", instance="d1"}', values: '1000x30' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="HoldfastHalfOpenSessions", severity="warning", instance="d1"}', value: 1 }

  - name: half-open sessions are evicted when ports run out
    interval: 15s
    input_series:
      - { series: 'holdfast_half_open_sessions{job="holdfast", instance="d1"}', values: '300x30' }
      - { series: 'holdfast_half_open_capacity{job="holdfast", instance="d1"}', values: '1000x30' }
      - { series: 'holdfast_session_events_total{job="holdfast", instance="d1", event="gave_way"}', values: '7x8 9+9x20' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="HoldfastHalfOpenSessions", severity="warning", instance="d1"}', value: 1 }

  - name: HoldfastSynFlood
    interval: 15s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_syn_flood{job="holdfast", instance="d1", listener="web"}', values: '0x8 1x8 0x8' }
      - { series: 'holdfast_syn_flood{job="holdfast", instance="d1", listener="dsr"}', values: '0x8 1x8 0x8' }
      - { series: 'holdfast_syn_flood{job="holdfast", instance="d1", listener="never"}', values: '0x8 1x8 0x8' }
      - { series: 'holdfast_syn_flood{job="holdfast", instance="d1", listener="always"}', values: '0x30' }
      - { series: 'holdfast_syn_cookies_total{job="holdfast", instance="d1", listener="web", result="sent"}', values: '0x8 9000+9000x20' }
      - { series: 'holdfast_syn_cookies_total{job="holdfast", instance="d1", listener="never", result="sent"}', values: '0x30' }
      - { series: 'holdfast_syn_cookies_total{job="holdfast", instance="d1", listener="always", result="sent"}', values: '0+9000x30' }
      - { series: 'holdfast_stateless_syns_total{job="holdfast", instance="d1", listener="dsr"}', values: '0x8 9000+9000x20' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="HoldfastSynFlood", severity="warning", cluster_id="a"}', value: 3 }
      - expr: sum by (listener, defence) (ALERTS)
        eval_time: 4m
        exp_samples:
          - { labels: '{listener="web", defence="cookies"}', value: 1 }
          - { labels: '{listener="dsr", defence="stateless"}', value: 1 }
          - { labels: '{listener="never", defence="none"}', value: 1 }
      - { expr: *firing, eval_time: 5m }

  - name: HoldfastNoLocalPorts
    interval: 15s
    input_series:
      - { series: 'holdfast_dropped_packets_total{job="holdfast", instance="d1", reason="no_free_port"}', values: '0x8 10+10x20' }
      - { series: 'holdfast_listener_failed_connections_total{job="holdfast", instance="d2", listener="web", reason="no_free_port"}', values: '0x8 10+10x20' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="HoldfastNoLocalPorts", severity="critical", instance="d1"}', value: 1 }
          - { labels: '{alertname="HoldfastNoLocalPorts", severity="critical", instance="d2"}', value: 1 }

  - name: HoldfastProxyDown
    interval: 15s
    input_series:
      - { series: 'up{job="proxies-holdfast", instance="p1"}', values: '1x8 0x20' }
      - { series: 'holdfast_proxy_draining{job="proxies-holdfast", instance="p1"}', values: '0x8 stale' }
      - { series: 'up{job="proxies-holdfast", instance="p2"}', values: '1x8 0x20' }
      - { series: 'holdfast_proxy_draining{job="proxies-holdfast", instance="p2"}', values: '1x8 stale' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="HoldfastProxyDown", severity="critical", instance="p1"}', value: 1 }

  - name: HoldfastProxyDisconnected
    interval: 15s
    input_series:
      - { series: 'holdfast_proxy_feed_connected{job="proxies-holdfast", instance="p1"}', values: '1x8 0x20' }
      - { series: 'holdfast_proxy_feed_connected{job="proxies-holdfast", instance="p2"}', values: '0x30' }
      - { series: 'holdfast_proxy_draining{job="proxies-holdfast", instance="p2"}', values: '1x30' }
    promql_expr_test:
      - { expr: *firing, eval_time: 3m }
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="HoldfastProxyDisconnected", severity="warning", instance="p1"}', value: 1 }

  - name: HoldfastProxyBehind
    interval: 15s
    input_series:
      - { series: 'holdfast_feed_behind{job="holdfast", instance="d1", proxy="p1"}', values: '1x40' }
      - { series: 'holdfast_feed_behind{job="holdfast", instance="d2", proxy="p1"}', values: '0x8 1x30' }
    promql_expr_test:
      - { expr: *firing, eval_time: 6m }
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="HoldfastProxyBehind", severity="warning"}', value: 1 }

  - name: HoldfastProxyConfigProblem
    interval: 15s
    input_series:
      - { series: 'holdfast_proxy_config_problems{job="proxies-holdfast", instance="p1"}', values: '0x8 1x30' }
    promql_expr_test:
      - { expr: *firing, eval_time: 6m }
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="HoldfastProxyConfigProblem", severity="warning", instance="p1"}', value: 1 }

  - name: HoldfastHttpErrors
    interval: 15s
    input_series:
      - { series: 'holdfast_proxy_requests_total{job="proxies-holdfast", instance="p1", listener="web", class="2xx"}', values: '0+150x50' }
      - { series: 'holdfast_proxy_requests_total{job="proxies-holdfast", instance="p1", listener="web", class="5xx"}', values: '0x20 30+30x30' }
      - { series: 'holdfast_proxy_requests_total{job="proxies-holdfast", instance="p1", listener="busy", class="2xx"}', values: '0+1500x50' }
      - { series: 'holdfast_proxy_requests_total{job="proxies-holdfast", instance="p1", listener="busy", class="5xx"}', values: '0+30x50' }
      - { series: 'holdfast_proxy_requests_total{job="proxies-holdfast", instance="p1", listener="idle", class="5xx"}', values: '0+1x50' }
    promql_expr_test:
      - { expr: *firing, eval_time: 5m }
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - { labels: '{alertname="HoldfastHttpErrors", severity="critical"}', value: 1 }

  - name: HoldfastProxyAtLimit
    interval: 15s
    input_series:
      - { series: 'holdfast_proxy_refusals_total{job="proxies-holdfast", instance="p1", reason="connection_limit"}', values: '0x8 5+5x20' }
      - { series: 'holdfast_proxy_refusals_total{job="proxies-holdfast", instance="p1", reason="bad_request"}', values: '0+5x30' }
      - { series: 'holdfast_proxy_refusals_total{job="proxies-holdfast", instance="p2", reason="request_limit"}', values: '0x8 5+5x20' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="HoldfastProxyAtLimit", severity="critical", instance="p1"}', value: 1 }
          - { labels: '{alertname="HoldfastProxyAtLimit", severity="critical", instance="p2"}', value: 1 }

  - name: HoldfastAccessLogDrops
    interval: 15s
    input_series:
      - { series: 'holdfast_proxy_access_log_dropped_lines_total{job="proxies-holdfast", instance="p1", reason="write_failed"}', values: '3x8 5+5x20' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="HoldfastAccessLogDrops", severity="warning", instance="p1"}', value: 1 }
