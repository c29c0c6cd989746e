enabled: true  # for the `condition` of a parent chart

image:
  repository: p2pkv  # built from deploy/Dockerfile; put your registry before it
  tag: ""            # default: the chart's appVersion. Quote it: YAML reads 1.10 and 0123 as numbers
  pullPolicy: ""
  pullSecrets: []    # [{name: ...}]

cluster: prod
keySecret: p2pkv-key  # has `key`; for Prometheus also `token`
# Whether the chart makes the Secrets that are missing. null: only if it also runs etcd.
# Set false with `helm template` or Argo CD, which see no Secrets and would make new ones each time.
generateSecrets: null
etcd:
  # Without endpoints, the chart runs an etcd with these values. To change the first three later, see
  # docs/etcd-recovery.md.
  members: 1          # 3: on three hosts, each with a volume
  # null: a volume if storageClass is set or the cluster has a default class, and otherwise an emptyDir.
  # `helm template` and Argo CD see no classes, and ask for a volume unless this is false.
  volume: null
  storageClass: ""    # "": the cluster's default
  image: ""           # default: etcdImage in Chart.yaml
  upgradeStep: 0      # 1 and then 2, on the way from chart 0.4 (CHANGELOG.md)
  resources: {requests: {cpu: 100m, memory: 256Mi}}
  nodeSelector: {}
  tolerations: []     # default: those of the nodes
  # For an etcd of your own, which must not be that of Kubernetes itself.
  endpoints: []
  tlsSecret: ""       # has ca.crt, tls.crt and tls.key, as cert-manager makes it
  clientCertificate: true  # false: tlsSecret has only ca.crt
  userSecret: ""      # has username and password

# The memory for values on each host. The pod's memory, /dev/shm and the time to drain follow from it.
memoryGiB: 64
# paths: directories of the host, one on each drive, that `user` may write to. limitGiB is for all of
# them together. statePath: a directory on another drive, where the node records that these have failed.
disk: {paths: [], limitGiB: 0, statePath: ""}
# The copies of a value go to different zones. Give one of these; a change needs a restart of the pod.
zone:
  # Such as topology.kubernetes.io/zone, if Kubernetes or a webhook copies it from host to pod.
  fromPodLabel: ""
  # Such as {gpu-1: rack-a, gpu-2: rack-b}. On a host that is missing here the node does not start.
  byHost: {}
# The cores that a node requests. There is no limit: a throttled node misses heartbeats and loses its buckets.
cpu: 4
# Further resources of a node, such as an RDMA NIC: {limits: {rdma/hca_shared_devices_a: 1}}.
resources: {}
# Adds the capability IPC_LOCK, which lifts the limit of locked memory only with `user: 0`.
lockMemory: false
# The time allowed for a drain. 0: a minute plus twice what a full node needs at the default
# move_bytes_per_s.
drainSeconds: 0

# host: the host's /dev/shm, in which engines that run as `user` read values without a request.
#       The node takes all of its memory at its start, since GPUs reach only pages that it has.
#       The values stay there when the pod is replaced.
# pod:  one of its own; engines use TCP. Passes the Pod Security Standard "restricted".
#       It ends with the pod, so a node without a disk drains whenever it stops.
sharedMemory: host
# null: the platform assigns user and fsGroup, as OpenShift does. Only 0 runs the node as root.
user: 10001
hostNetwork: false
ports: {control: 7400, data: 7401, gossip: 7403, replication: 7404, http: 7405}

# Other fields of docs/configuration.md, by their names there, such as `etcd.session_ttl_s: 8`.
# TCP connections are encrypted. `encrypt: true` also rejects peers that cannot (docs/security.md).
# Without hostNetwork set `network_bytes_per_s`: a pod's interface always reports 10 Gbit/s.
# The chart chooses `on_stop` and `prefault` unless they are set here.
# Raise `restart_timeout_s` if hosts boot slowly.
# You can also nest them, as in `etcd: {session_ttl_s: 8}`. `etcd.password` is put into a Secret.
# Without `replication_factor`, a new cluster keeps one copy of each value, or `min_in_sync` copies,
# and an existing one keeps what it has. docs/sizing.md says when a second copy is worth its memory.
config: {}

# Set this to the number of hosts minus one. It goes into a PodDisruptionBudget, which cannot use
# maxUnavailable for a DaemonSet. With 0, the chart creates no budget.
minAvailable: 2
# How many hosts an upgrade restarts at a time: a number, or a percentage such as 5%.
# Raise it only with one copy of each value. The chart does not see what `p2pkv replicas` has set.
maxUnavailable: 1
# The pause in an upgrade between one node becoming ready and the next being stopped.
# A node is ready only when it has its copies again, so it needs no such pause.
minReadySeconds: 0

nodeSelector:
  nvidia.com/gpu.present: "true"  # Helm merges maps: null removes this
tolerations:
  - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
priorityClassName: ""  # at least that of the engines, or they may preempt their cache
podLabels: {}
podAnnotations: {}

monitoring:
  podMonitor: false  # for the Prometheus Operator
  alerts: false      # likewise; one release's alerts cover all clusters
  dashboard: false   # a ConfigMap for Grafana's sidecar
  labels: {}         # by which Prometheus and Grafana find these, such as {release: kube-prometheus-stack}
