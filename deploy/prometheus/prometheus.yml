# Scrapes the directors of one cluster. Put their addresses (`metrics-address` of each node file) here. Give each further
# cluster its own job, with a name that begins with `holdfast`.
global:
  scrape_interval: 5s
  evaluation_interval: 15s

rule_files:
  - holdfast-rules.yml

scrape_configs:
  - job_name: holdfast
    static_configs:
      - targets:
          - 192.0.2.11:9600
          - 192.0.2.12:9600
          - 192.0.2.13:9600
  # The status ports of the cluster's proxies, if it has HTTP listeners. The job's name is `proxies-` followed by the name
  # of the directors' job.
  - job_name: proxies-holdfast
    static_configs:
      - targets: []  # for example [192.0.2.11:7081, 192.0.2.12:7081]
