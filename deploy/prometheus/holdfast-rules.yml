# Alerts for operators. Page for `critical`, and investigate a `warning` the same day. The directors judge the whole
# cluster, and leave out planned work. A cluster has at most one critical alert at a time.
#
# The order of the rules matters, because each reads the results of those before it.
groups:
  - name: holdfast
    interval: 5s
    rules:
      # The directors whose view counts. A director that is cut off cannot see that the others serve.
      - record: instance:holdfast_cluster_info:trusted
        expr: |
          holdfast_cluster_info and on (job, instance) holdfast_has_quorum == 1
          or on (job, cluster_id) holdfast_cluster_info
      # Without a majority, every director may be cut off, so the best verdict counts.
      - record: cluster:holdfast_served:trusted
        expr: |
          min by (job, cluster_id, listener, site) (
            holdfast_served * on (job, instance) group_left (cluster_id) holdfast_cluster_info
            and on (job, instance) holdfast_has_quorum == 1
          )
          or on (job, cluster_id) max by (job, cluster_id, listener, site) (
            holdfast_served * on (job, instance) group_left (cluster_id) instance:holdfast_cluster_info:trusted
          )
      - record: cluster:holdfast_problem:trusted
        expr: |
          max by (job, cluster_id, kind, subject, severity) (
            holdfast_problem * on (job, instance) group_left (cluster_id) instance:holdfast_cluster_info:trusted
          )

      - alert: HoldfastClientsFailing
        expr: count by (job, cluster_id) (cluster:holdfast_served:trusted < 1)
        for: 20s
        labels:
          severity: critical
        annotations:
          summary: >-
            Clients fail at
            {{ range $index, $verdict := printf "cluster:holdfast_served:trusted{job=%q, cluster_id=%q} < 1" $labels.job $labels.cluster_id | query | sortByLabel "listener" | sortByLabel "site" }}{{ if lt $index 10 }}{{ if $index }}, {{ end }}{{ with .Labels.site }}site {{ . }}{{ else }}listener {{ .Labels.listener }}{{ end }}
            ({{ if .Value }}degraded{{ else }}down{{ end }}){{ end }}{{ end }}{{ if gt $value 10.0 }} and others, {{ $value }} in all{{ end }};
            `holdfast status` shows the reasons.
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastclientsfailing
      # The next two alerts wait longer than those that suppress them, so that one cause never pages twice.
      - alert: HoldfastNoQuorum
        expr: |
          group by (job, cluster_id) (cluster:holdfast_problem:trusted{kind="no_majority"})
          unless on (job, cluster_id) ALERTS{alertname="HoldfastClientsFailing", alertstate="firing"}
        for: 50s
        labels:
          severity: critical
        annotations:
          summary: The cluster has no majority, so it can neither replicate sessions nor change its configuration; `holdfast status` names the missing directors.
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastnoquorum
      - alert: HoldfastUnprotected
        expr: |
          group by (job, cluster_id) (cluster:holdfast_problem:trusted{kind="unprotected", severity="problem"})
          unless on (job, cluster_id) ALERTS{alertname="HoldfastClientsFailing", alertstate="firing"}
          unless on (job, cluster_id) ALERTS{alertname="HoldfastNoQuorum", alertstate="firing"}
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: One more failure can break connections; `holdfast status` gives the reason and the remedy.
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastunprotected
      - alert: HoldfastNotScraped
        expr: |
          group by (job) (up{job=~"holdfast.*"}) unless on (job) up == 1
          or absent(up{job=~"holdfast.*"}) unless on () holdfast_cluster_info
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: Prometheus reaches no director{{ with $labels.job }} of the job {{ . }}{{ end }}, so the cluster is down or unmonitored.
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastnotscraped

      - alert: HoldfastProblem
        expr: |
          group by (job, cluster_id, kind, subject) (
            cluster:holdfast_problem:trusted{kind!~"down|degraded|no_majority"}
            unless cluster:holdfast_problem:trusted{kind="unprotected", severity="problem"}
            unless (
              cluster:holdfast_problem:trusted{kind=~"director_down|peer_link|replicas|unprotected"}
              and on (job, cluster_id) ALERTS{alertname="HoldfastNoQuorum"}
            )
          )
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: '{{ or $labels.subject "The cluster" }} needs attention ({{ $labels.kind }}); `holdfast status` gives the cause and the remedy.'
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastproblem
      - alert: HoldfastNoVerdict
        expr: |
          group by (job, cluster_id) (holdfast_cluster_info and on (job, instance) holdfast_listener_info)
          unless on (job, cluster_id) cluster:holdfast_served:trusted
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: No director exports verdicts, so failing clients raise no alert; upgrade the directors, or load the rules of their release.
          runbook_url: file:///usr/share/doc/holdfast/docs/reference/alerts.md#holdfastnoverdict
