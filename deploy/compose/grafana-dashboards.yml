apiVersion: 1
providers:
  - {name: p2pkv, type: file, options: {path: /etc/grafana/dashboards}}
