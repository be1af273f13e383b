# A sample configuration. The targets are the nodes' `admin.listen`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: tidelog
    static_configs:
      - targets: ["db1:7180", "db2:7180", "db3:7180"]
  # The lag of each Kafka consumer group. With TLS, this job needs a certificate with the permission `observe`.
  - job_name: groups-of-tidelog
    metrics_path: /metrics/groups
    static_configs:
      - targets: ["db1:7180", "db2:7180", "db3:7180"]
