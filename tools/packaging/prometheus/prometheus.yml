# Scrapes three nodes and evaluates the alerting rules. If the nodes require authentication, add
# basic_auth for a user with the "status" permission.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: wallaby
    static_configs:
      - targets: ["localhost:4001", "localhost:4003", "localhost:4005"]
