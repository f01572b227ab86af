# An example for Prometheus: put in the addresses of your nodes. alarms.yml and dashboard.json need the names of the jobs, and the
# label `cluster`. ../MONITORING.md has the changes for Docker, Kubernetes and a secure cluster.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alarms.yml]
scrape_configs:
  - job_name: leeky-raft
    static_configs:
      - targets: ["127.77.0.1:6003", "127.77.0.2:6003", "127.77.0.3:6003"]
        labels: {cluster: pizza}
  - job_name: leeky-member
    static_configs:
      - targets: ["127.77.0.1:6001", "127.77.0.2:6001", "127.77.0.3:6001"]
        labels: {cluster: pizza}
  # Only for the file store. Otherwise remove this job: nothing answers at its port.
  - job_name: leeky-defish
    static_configs:
      - targets: ["127.77.0.1:6006", "127.77.0.2:6006", "127.77.0.3:6006"]
        labels: {cluster: pizza}
