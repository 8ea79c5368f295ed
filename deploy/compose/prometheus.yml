# Prometheus configuration for the profile `observe`. It scrapes all replicas and etcd.
global:
  scrape_interval: 5s
  evaluation_interval: 5s
rule_files:
  - /etc/prometheus/rules/*.rules.yaml
scrape_configs:
  - job_name: metasrv
    static_configs:
      - targets: ["metasrv-1:3003", "metasrv-2:3003", "metasrv-3:3003"]
  - job_name: etcd
    static_configs:
      - targets: ["etcd-1:2379", "etcd-2:2379", "etcd-3:2379"]
