# Prometheus for the three nodes of ../operations.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: dkv
    static_configs:
      - targets: ["127.0.0.1:31501", "127.0.0.1:31502", "127.0.0.1:31503"]
