global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  # One job for each cluster. The alerts want its name to begin with p2pkv.
  - job_name: p2pkv
    authorization:
      credentials_file: /etc/p2pkv/token  # what `p2pkv keys token` prints
    # Listed, since a dead node would vanish from /targets and raise no alert.
    static_configs:
      - targets: ["node-1:7405", "node-2:7405", "node-3:7405"]
    relabel_configs:
      - {source_labels: [__address__], regex: "(.+):7405", target_label: instance}
