# Scrapes the nodes of deploy/README.md. Merge this into your Prometheus configuration, and edit the targets.
rule_files: [alerts.yaml]
scrape_configs:
  # The alerts select this name.
  - job_name: muster
    scrape_interval: 15s
    static_configs:
      # This is the port of `metrics-http`, which needs neither TLS nor credentials.
      - targets: ["n1.example.com:8052", "n2.example.com:8052", "n3.example.com:8052"]
