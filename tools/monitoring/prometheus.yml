# A sample configuration. The targets are the nodes' `admin.listen`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: tidelog
    static_configs:
      - targets: ["db1:7180", "db2:7180", "db3:7180"]
