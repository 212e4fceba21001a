# Prometheus configuration for one cluster. Each coordinator reports all workers and jobs.
# List every coordinator as a target, so that metrics survive the failure of one.
global:
  scrape_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: muster
    # Keep Muster's label `job` instead of renaming it to `exported_job`.
    honor_labels: true
    # For a secure cluster, with the output of `muster coordinator ca` and of
    # `muster token create --role viewer --user prometheus --ttl never`:
    # scheme: https
    # tls_config: { ca_file: muster-ca.pem }
    # authorization: { credentials_file: muster-token }
    static_configs:
      - targets: ["127.0.0.1:4680"]
