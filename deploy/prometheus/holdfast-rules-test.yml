# Unit tests of holdfast-rules.yml, for `promtool test rules`. A check without `exp_samples` expects that nothing fires.
rule_files:
  - holdfast-rules.yml
evaluation_interval: 5s
tests:
  - name: HoldfastClientsFailing
    interval: 10s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d1"}', values: '1x30' }
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d2", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d2"}', values: '1x30' }
      - { series: 'holdfast_served{job="holdfast", instance="d1", listener="web"}', values: '1 0x10 1x19' }
      - { series: 'holdfast_served{job="holdfast", instance="d2", listener="web"}', values: '1 0x10 1x19' }
      - { series: 'holdfast_served{job="holdfast", instance="d1", site="shop"}', values: '1 0.5x10 1x19' }
      - { series: 'holdfast_served{job="holdfast", instance="d1", listener="dns"}', values: '1x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d1", kind="down", subject="listener web", severity="problem"}', values: '_ 1x10 stale' }
      - { series: 'holdfast_problem{job="holdfast", instance="d1", kind="degraded", subject="site shop", severity="problem"}', values: '_ 1x10 stale' }
      - { series: 'holdfast_cluster_info{job="holdfast-b", instance="e1", cluster_id="b"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast-b", instance="e1"}', values: '1x30' }
      - { series: 'holdfast_served{job="holdfast-b", instance="e1", listener="mail"}', values: '1x9 0x20' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 25s
      - expr: ALERTS{alertstate="firing"}
        eval_time: 30s
        exp_samples:
          - { labels: 'ALERTS{alertname="HoldfastClientsFailing", alertstate="firing", severity="critical", job="holdfast", cluster_id="a"}', value: 1 }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 90s
        exp_samples:
          - { labels: 'ALERTS{alertname="HoldfastClientsFailing", alertstate="firing", severity="critical", job="holdfast", cluster_id="a"}', value: 1 }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - { labels: 'ALERTS{alertname="HoldfastClientsFailing", alertstate="firing", severity="critical", job="holdfast-b", cluster_id="b"}', value: 1 }
    alert_rule_test:
      - alertname: HoldfastClientsFailing
        eval_time: 110s
        exp_alerts:
          - exp_labels: { severity: critical, job: holdfast, cluster_id: a }
            exp_annotations:
              summary: Clients fail at listener web (down), site shop (degraded); `holdfast status` shows the reasons.
              runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastclientsfailing

  - name: a short failure does not page
    interval: 10s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d1"}', values: '1x30' }
      - { series: 'holdfast_served{job="holdfast", instance="d1", listener="web"}', values: '1 0.5 0.5 1x27' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 25s
      - expr: ALERTS{alertstate="firing"}
        eval_time: 30s

  - name: a director that is cut off does not page
    interval: 10s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d1"}', values: '1x30' }
      - { series: 'holdfast_served{job="holdfast", instance="d1", listener="web"}', values: '1x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d1", kind="director_down", subject="d2", severity="problem"}', values: '1x30' }
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d2", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d2"}', values: '0x30' }
      - { series: 'holdfast_served{job="holdfast", instance="d2", listener="web"}', values: '0x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d2", kind="no_majority", severity="problem"}', values: '1x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d2", kind="unprotected", severity="problem"}', values: '1x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d2", kind="director_down", subject="d1", severity="problem"}', values: '1x30' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - { labels: 'ALERTS{alertname="HoldfastProblem", alertstate="firing", severity="warning", job="holdfast", cluster_id="a", kind="director_down", subject="d2"}', value: 1 }

  - name: a director that is cut off does not page while the others run release 0.6.0
    interval: 10s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d1"}', values: '1x30' }
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d2", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d2"}', values: '0x30' }
      - { series: 'holdfast_served{job="holdfast", instance="d2", listener="web"}', values: '0x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d2", kind="no_majority", severity="problem"}', values: '1x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d2", kind="unprotected", severity="problem"}', values: '1x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d2", kind="director_down", subject="d1", severity="problem"}', values: '1x30' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 3m

  - name: one upgraded director gives the verdict
    interval: 10s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d1"}', values: '1x30' }
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d2", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d2"}', values: '1x30' }
      - { series: 'holdfast_served{job="holdfast", instance="d2", listener="web"}', values: '0x30' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20s
        exp_samples:
          - { labels: 'ALERTS{alertname="HoldfastClientsFailing", alertstate="firing", severity="critical", job="holdfast", cluster_id="a"}', value: 1 }

  - name: HoldfastNoQuorum
    interval: 10s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d1"}', values: '0x30' }
      - { series: 'holdfast_served{job="holdfast", instance="d1", listener="web"}', values: '1x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d1", kind="no_majority", severity="problem"}', values: '1x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d1", kind="director_down", subject="d2", severity="problem"}', values: '1x30' }
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d2", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d2"}', values: '0x30' }
      - { series: 'holdfast_served{job="holdfast", instance="d2", listener="web"}', values: '0x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d2", kind="no_majority", severity="problem"}', values: '1x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d2", kind="unprotected", severity="problem"}', values: '1x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d2", kind="director_down", subject="d1", severity="problem"}', values: '1x30' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 45s
      - expr: ALERTS{alertstate="firing"}
        eval_time: 50s
        exp_samples:
          - { labels: 'ALERTS{alertname="HoldfastNoQuorum", alertstate="firing", severity="critical", job="holdfast", cluster_id="a"}', value: 1 }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - { labels: 'ALERTS{alertname="HoldfastNoQuorum", alertstate="firing", severity="critical", job="holdfast", cluster_id="a"}', value: 1 }

  - name: failing clients suppress the other critical alerts
    interval: 10s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d1"}', values: '0x30' }
      - { series: 'holdfast_served{job="holdfast", instance="d1", listener="web"}', values: '1 1 0x28' }
      - { series: 'holdfast_problem{job="holdfast", instance="d1", kind="no_majority", severity="problem"}', values: '1x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d1", kind="unprotected", severity="problem"}', values: '1x30' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 50s
        exp_samples:
          - { labels: 'ALERTS{alertname="HoldfastClientsFailing", alertstate="firing", severity="critical", job="holdfast", cluster_id="a"}', value: 1 }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1m
        exp_samples:
          - { labels: 'ALERTS{alertname="HoldfastClientsFailing", alertstate="firing", severity="critical", job="holdfast", cluster_id="a"}', value: 1 }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - { labels: 'ALERTS{alertname="HoldfastClientsFailing", alertstate="firing", severity="critical", job="holdfast", cluster_id="a"}', value: 1 }

  - name: HoldfastUnprotected
    interval: 10s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d1"}', values: '1x30' }
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d2", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d2"}', values: '1x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d1", kind="unprotected", severity="problem"}', values: '1x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d2", kind="unprotected", severity="problem"}', values: '1x30' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 55s
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1m
        exp_samples:
          - { labels: 'ALERTS{alertname="HoldfastUnprotected", alertstate="firing", severity="critical", job="holdfast", cluster_id="a"}', value: 1 }

  - name: sessions that wait for replication do not page
    interval: 10s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d1"}', values: '1x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d1", kind="unprotected", subject="d1", severity="warning"}', values: '1x30' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - { labels: 'ALERTS{alertname="HoldfastProblem", alertstate="firing", severity="warning", job="holdfast", cluster_id="a", kind="unprotected", subject="d1"}', value: 1 }

  - name: HoldfastNotScraped
    interval: 10s
    input_series:
      - { series: 'up{job="holdfast", instance="d1"}', values: '0x30' }
      - { series: 'up{job="holdfast", instance="d2"}', values: '1x11 0x18' }
      - { series: 'up{job="holdfast-b", instance="e1"}', values: '1x30' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 145s
      - expr: ALERTS{alertstate="firing"}
        eval_time: 150s
        exp_samples:
          - { labels: 'ALERTS{alertname="HoldfastNotScraped", alertstate="firing", severity="critical", job="holdfast"}', value: 1 }

  - name: a job without targets pages
    interval: 10s
    input_series:
      - { series: 'up{job="holdfast", instance="d1"}', values: '1 stale' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 35s
      - expr: ALERTS{alertstate="firing"}
        eval_time: 40s
        exp_samples:
          - { labels: 'ALERTS{alertname="HoldfastNotScraped", alertstate="firing", severity="critical"}', value: 1 }

  - name: a job with another name does not page
    interval: 10s
    input_series:
      - { series: 'up{job="lb", instance="d1"}', values: '1x30' }
      - { series: 'holdfast_cluster_info{job="lb", instance="d1", cluster_id="a"}', values: '1x30' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 3m

  - name: HoldfastProblem
    interval: 10s
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d1"}', values: '1x30' }
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d2", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d2"}', values: '1x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d1", kind="flapping", subject="d2", severity="warning"}', values: '1x30' }
      - { series: 'holdfast_problem{job="holdfast", instance="d2", kind="flapping", subject="d2", severity="warning"}', values: '1x30' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 25s
      - expr: ALERTS{alertstate="firing"}
        eval_time: 30s
        exp_samples:
          - { labels: 'ALERTS{alertname="HoldfastProblem", alertstate="firing", severity="warning", job="holdfast", cluster_id="a", kind="flapping", subject="d2"}', value: 1 }

  - name: HoldfastNoVerdict
    interval: 3m
    input_series:
      - { series: 'holdfast_cluster_info{job="holdfast", instance="d1", cluster_id="a"}', values: '1x30' }
      - { series: 'holdfast_has_quorum{job="holdfast", instance="d1"}', values: '1x30' }
      - { series: 'holdfast_listener_info{job="holdfast", instance="d1", listener="web"}', values: '1x30' }
      - { series: 'holdfast_served{job="holdfast", instance="d1", listener="web"}', values: '_x21 1x8' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 59m
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1h
        exp_samples:
          - { labels: 'ALERTS{alertname="HoldfastNoVerdict", alertstate="firing", severity="warning", job="holdfast", cluster_id="a"}', value: 1 }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 65m
