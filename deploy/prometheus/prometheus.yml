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
