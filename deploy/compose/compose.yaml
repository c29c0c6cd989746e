# Three nodes, etcd, Prometheus and Grafana on one machine, to try things. In this folder:
#
#   docker compose up --build --detach
#   docker compose exec node-1 p2pkv bench        load, to watch at http://localhost:3000
#   docker compose exec node-1 p2pkv keys token   the password of http://localhost:7405
#   docker compose restart node-2                 a restart, which keeps the node's values
#   docker compose exec node-1 p2pkv drain node-3 comes before node-3 is removed for good
#   docker compose exec node-1 p2pkv replicas 2   two copies, so that a killed node loses nothing
name: p2pkv

x-node: &node
  image: p2pkv:0.13.0
  pull_policy: never
  # Others need the node's address, which is known only once the container runs.
  entrypoint: [sh, -c, 'exec p2pkv node --bind "$$(hostname -i)"']
  environment:
    P2PKV_CLUSTER: trial
    P2PKV_ETCD__ENDPOINTS: http://etcd:2379
    P2PKV_MEMORY_LIMIT_BYTES: 512MiB
    P2PKV_PREFAULT: "true"  # as beside GPUs, which reach only pages that a node has taken
    P2PKV_ON_STOP: keep
  ipc: service:memory
  mem_limit: 1g  # includes what this container has taken of /dev/shm since its start
  stop_grace_period: 150s  # longer than drain_timeout_s
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  volumes: ["key:/etc/p2pkv:ro"]
  healthcheck:
    test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:7405/ready')"]
    interval: 10s
    start_period: 30s
  depends_on:
    key: {condition: service_completed_successfully}
    etcd: {condition: service_healthy}
    memory: {condition: service_started}

services:
  # Makes the cluster's key, once. Prometheus is another user, and can read only the token.
  key:
    image: p2pkv:0.13.0
    pull_policy: build
    build: {context: ../.., dockerfile: deploy/Dockerfile}
    entrypoint: [sh, -ec, "cd /etc/p2pkv; test -e key || p2pkv keys new; p2pkv keys token >token"]
    network_mode: none
    volumes: ["key:/etc/p2pkv"]

  # Holds the nodes' /dev/shm, since a container's own is emptied at each restart. `down` frees it.
  # It has another image than the nodes, so that a new version of p2pkv does not replace it.
  memory:
    image: debian:trixie-slim
    command: [sleep, infinity]
    init: true
    ipc: shareable
    shm_size: 1800m  # values and index of three nodes
    network_mode: none
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]

  # A node's id is its hostname.
  node-1: {<<: *node, hostname: node-1, ports: ["127.0.0.1:7405:7405"]}
  node-2: {<<: *node, hostname: node-2}
  node-3: {<<: *node, hostname: node-3}

  etcd:
    build: {context: ., dockerfile: etcd.Dockerfile}
    command:
      - --data-dir=/var/lib/etcd/p2pkv
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://etcd:2379
      - --auto-compaction-retention=30m
    restart: unless-stopped
    volumes: ["etcd:/var/lib/etcd"]
    healthcheck:
      test: [CMD, etcdctl, endpoint, health]
      interval: 5s

  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ../monitoring/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../helm/p2pkv/files/alerts.yml:/etc/prometheus/alerts.yml:ro
      - key:/etc/p2pkv:ro
    depends_on:
      key: {condition: service_completed_successfully}

  grafana:
    image: grafana/grafana:12.1.0
    restart: unless-stopped
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"  # as a viewer
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/p2pkv.json
    volumes:
      - ./grafana-datasource.yml:/etc/grafana/provisioning/datasources/p2pkv.yml:ro
      - ./grafana-dashboards.yml:/etc/grafana/provisioning/dashboards/p2pkv.yml:ro
      - ../helm/p2pkv/files/dashboard.json:/etc/grafana/dashboards/p2pkv.json:ro

volumes:
  key:
  etcd:
