# Each Prometheus job is one cluster. A full cache that evicts is healthy, and raises no alert.
groups:
  - name: p2pkv
    rules:
      - alert: P2pkvNoNodes
        expr: max by (job) (up{job=~"p2pkv.*"}) == 0 or absent(up{job=~"p2pkv.*"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot reach any node of a cluster"
          description: >-
            Run `p2pkv status`. If the cluster is healthy, check Prometheus' targets and its token,
            which changes when the cluster key is rotated.

      - alert: P2pkvNodeDown
        # Nodes in a planned restart are ignored until their restart_timeout_s expires.
        expr: >-
          up{job=~"p2pkv.*"} == 0 and on (job) up == 1
          unless on (job) count by (job) (up == 0) <= max by (job) (p2pkv_nodes_restarting)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          description: >-
            Read the node's log and restart the node. If its host is permanently lost, run `p2pkv
            forget NODE`. If you have lost the host that runs the etcd from `p2pkv init`, run `p2pkv
            init --take-over` on another host before you restart any node.

      - alert: P2pkvNodeGone
        # A deleted pod has no `up` series. A node last seen draining was removed on purpose.
        expr: >-
          count by (job, instance) (last_over_time(up{job=~"p2pkv.*"}[6h]))
          unless on (job, instance) up
          unless on (job, instance) last_over_time(p2pkv_draining[7h]) == 1
          unless on (job) max by (job) (p2pkv_nodes_restarting) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is no longer a scrape target"
          description: >-
            Find out why the node's pod or process has disappeared. If it will not return, run
            `p2pkv forget NODE`, and run `p2pkv memory --free` on its host.

      - alert: P2pkvNodeRestarting
        expr: changes(p2pkv_start_time_seconds[30m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps restarting"
          description: >-
            Check for out-of-memory kills, and for a second node with the same `node_id`.

      - alert: P2pkvNodeNotReady
        expr: p2pkv_ready == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          description: >-
            The node's `/ready` endpoint gives the reason. If the node was left drained by mistake,
            run `p2pkv drain NODE --undo`.

      - alert: P2pkvEtcdUnreachable
        expr: p2pkv_etcd_contact_age_seconds > 5
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach etcd, which failover requires"
          description: >-
            The node's log shows whether to fix etcd, the network or the credentials. Do not restart
            nodes meanwhile, because they cannot start without etcd. If you have lost the host that
            runs the etcd from `p2pkv init`, run `p2pkv init --take-over` on another host.

      - alert: P2pkvHiddenFromClients
        # The window keeps the alert from flapping, since such a node retries every 5 minutes.
        expr: max_over_time(p2pkv_hidden_from_clients[10m]) == 1
        labels: {severity: critical}
        annotations:
          summary: "Clients cannot connect to {{ $labels.instance }}"
          description: >-
            Open the node's `control_port` and `data_port` to clients, and check its `advertise`
            address.

      - alert: P2pkvRdmaDown
        expr: p2pkv_rdma_routes_down > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reaches {{ $value }} nodes by TCP, because RDMA is down"
          description: >-
            `p2pkv status` names the nodes. Check their NICs, firewalls and `rdma_devices`. RDMA
            resumes by itself once a probe succeeds.

      - alert: P2pkvRdmaUnavailable
        expr: p2pkv_rdma_unavailable == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} could not start RDMA, so other hosts use TCP"
          description: >-
            The node's log says why. Fix that and restart the node, or set `ucx = off`.

      - alert: P2pkvClientsUseTcp
        # Gets below 8 KiB and puts below 128 KiB always use TCP, so those sizes are deducted. TCP is
        # also expected if some hosts lack RDMA.
        expr: >-
          sum by (job, instance) (
            rate(p2pkv_request_bytes_total{transport="tcp", operation="get"}[5m])
              - 8192 * rate(p2pkv_request_keys_total{transport="tcp", operation="get"}[5m])
            or rate(p2pkv_request_bytes_total{transport="tcp", operation="put"}[5m])
              - 131072 * rate(p2pkv_requests_total{transport="tcp", operation="put"}[5m])
          ) > 1048576
          > on (job, instance) (
            sum by (job, instance) (rate(p2pkv_request_bytes_total{transport="ucx"}[5m]))
            or sum by (job, instance) (0 * p2pkv_ucx_workers)
          )
          and on (job) min by (job) (p2pkv_ucx_workers) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Clients of {{ $labels.instance }} move large values by TCP instead of RDMA"
          description: >-
            Read the engines' logs, and run `p2pkv doctor` on their hosts or in their containers.

      - alert: P2pkvUnderReplicated
        expr: >-
          sum by (job) (p2pkv_buckets_lacking_copies) > 0
          unless on (job) max by (job) (p2pkv_nodes_restarting) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} buckets of {{ $labels.job }} have too few copies"
          description: >-
            Start the nodes or fix the network links that `p2pkv status` lists. Do not stop any
            other node until the alert clears.

      - alert: P2pkvCopiesMissing
        # Some unread values always lack a copy, since each node evicts at its own pace.
        expr: >-
          sum by (job) (p2pkv_copies_in_use_missing) > 0
          or sum by (job) (p2pkv_copies_found_missing) > 0.25 * sum by (job) (p2pkv_objects)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} values of {{ $labels.job }} lack a copy on a backup"
          description: >-
            Give all nodes the same `memory_limit_bytes`, or raise it. Avoid stopping nodes
            meanwhile, because a failover loses the values that backups lack.

      - alert: P2pkvBucketsLost
        # Every node counts the resets of the whole cluster, hence max instead of sum.
        expr: max by (job) (increase(p2pkv_buckets_reset_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Buckets of {{ $labels.job }} were recreated empty"
          description: >-
            The cache refills automatically. With one copy, this is expected whenever a host is
            lost. It also fires after a crash of a node with a disk, whose log says what it
            recovered. With more copies, set `zone` to spread them over failure domains, or add a
            copy with `p2pkv replicas`.

      - alert: P2pkvMemoryMissing
        expr: p2pkv_memory_missing_bytes > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot allocate {{ $value | humanize1024 }}B of its memory"
          description: >-
            Enlarge `/dev/shm`, raise the cgroup's memory limit, or lower `memory_limit_bytes`.

      - alert: P2pkvMemoryStranded
        expr: p2pkv_memory_stranded_bytes > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The host of {{ $labels.instance }} has kept memory that no node uses"
          description: >-
            A stopped node has left its memory in `/dev/shm`. Run `p2pkv memory --free` on that
            host, as root or as that node's user.

      - alert: P2pkvMemoryFileRemoved
        expr: p2pkv_memory_file_removed == 1
        labels: {severity: warning}
        annotations:
          summary: "The memory file of {{ $labels.instance }} was removed, so new clients use TCP"
          description: >-
            Make sure that no startup script or logout cleanup clears `/dev/shm`, then restart the
            node.

      - alert: P2pkvMemoryNotKept
        expr: p2pkv_memory_not_kept == 1 and p2pkv_uptime_seconds < 3600
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lost its in-memory values in a restart"
          description: >-
            The cache refills automatically. `p2pkv status` shows why the warm restart failed. Fix
            that cause before you restart other nodes.

      - alert: P2pkvTooManyKeys
        expr: p2pkv_metadata_bytes / p2pkv_metadata_limit_bytes >= 0.9
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is evicting values because its index is nearly full"
          description: >-
            The node's index fills up before its memory does. Store larger blocks, or raise
            `metadata_limit_bytes`.

      - alert: P2pkvPutsRefused
        expr: rate(p2pkv_refusals_total{reason=~"memory|quota"}[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is rejecting puts for lack of {{ $labels.reason }}"
          description: >-
            Pin fewer values, or raise `memory_limit_bytes` or `hard_pin_quota`.

      - alert: P2pkvHardPinsSoftened
        expr: p2pkv_hard_pins_softened > 0 or increase(p2pkv_hard_pins_evicted_total[1h]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no room for some hard pins, and evicts such values"
          description: >-
            Add memory, unpin values, or raise their tenant's share. The pins become hard again
            when there is room.

      - alert: P2pkvPeersRefused
        expr: rate(p2pkv_refusals_total{reason=~"no_key|wrong_key"}[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is rejecting peers with a missing or wrong key"
          description: >-
            Find the rejected peer's address in the node's log. Give that peer the current key file,
            or block it in the firewall.

      - alert: P2pkvCorruptValues
        expr: increase(p2pkv_objects_removed_total{reason="corrupt"}[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has dropped corrupt values"
          description: >-
            Run `p2pkv scrub` to drop any other corrupt values, then drain the node and test the
            host's RAM.

      - alert: P2pkvEngineComputedNaNs
        # A counter would show no increase if an engine's first report already had NaNs.
        expr: min by (job, tenant, model, process) (p2pkv_vllm_nonfinite_age_seconds) < 3600
        labels: {severity: critical}
        annotations:
          summary: "vLLM on {{ $labels.process }} has computed NaNs with {{ $labels.model }}"
          description: >-
            That engine's outputs were probably wrong too. The label `process` gives its host or
            pod, and the process id in its log. Check that process's GPU, and whether the model
            overflows in its dtype.

      - alert: P2pkvEngineWithoutCluster
        # No node hears of such an engine, so Prometheus must scrape the engines too.
        expr: >-
          sum by (job, instance) (rate(vllm:p2pkv_lookups_unavailable_total[5m]))
          > 0.9 * sum by (job, instance) (rate(vllm:p2pkv_lookups_total[5m]))
          or sum by (job, instance) (rate(sglang:p2pkv_lookups_unavailable_total[5m]))
          > 0.9 * sum by (job, instance) (rate(sglang:p2pkv_lookups_total[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The engine {{ $labels.instance }} cannot reach its p2pkv cluster"
          description: >-
            It serves without the store. Read its log, and run `p2pkv doctor` as its user, on its
            host or in its container.

      - alert: P2pkvSavesWithoutLoads
        # A hundred thousand tokens are a few dozen prompts, so a quiet model raises no alert.
        expr: >-
          sum by (job, model, fingerprint) (increase(p2pkv_engine_tokens_total{outcome="saved"}[1h]))
          > 1e5 unless
          sum by (job, model, fingerprint) (increase(p2pkv_engine_tokens_total{outcome="loaded"}[1h]))
          > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The engines of {{ $labels.model }} save blocks, and load none"
          description: >-
            `p2pkv status` says if they differ from other engines in a setting, and `p2pkv advise`
            why they miss. If their own caches suffice, they gain nothing from p2pkv.

      - alert: P2pkvDiskOff
        expr: p2pkv_disk_errno > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has turned its disk tier off"
          description: >-
            The node's log names the affected drive. Free space on it or replace it, then restart
            the node.

      - alert: P2pkvDiskCorrupt
        expr: increase(p2pkv_disk_corrupt_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found corrupt blocks on its disk"
          description: >-
            Stop the node, run `p2pkv disk check`, and test the drive.

      - alert: P2pkvDiskBehind
        expr: >-
          rate(p2pkv_disk_skipped_total[10m]) > 0.1 * rate(p2pkv_disk_written_total[10m])
          unless p2pkv_disk_errno > 0 unless p2pkv_disk_behind > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is evicting values before they are written to disk"
          description: >-
            Disk writes cannot keep up, which costs hits. Add drives, or raise the write budget that
            `p2pkv status` names.

      - alert: P2pkvSaturated
        expr: avg_over_time(p2pkv_load_ratio[5m]) >= 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has saturated its network or its threads"
          description: >-
            Add nodes, or raise `read_threads_max` if the threads are the bottleneck. Check that
            `network_bytes_per_s` matches the real link speed.

      - alert: P2pkvNotBalanced
        expr: p2pkv_load_unreported == 1 unless p2pkv_etcd_contact_age_seconds > 5
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot report its load for load balancing"
          description: >-
            Enable history compaction in etcd, or grant the nodes' etcd user access to the prefix
            `/p2pkv/`. The node's log says which is needed.

      - alert: P2pkvCopiesDiffered
        expr: increase(p2pkv_copies_stale_total[1h]) + increase(p2pkv_copies_extra_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found inconsistent replicas"
          description: >-
            Anti-entropy found an unexplained difference between replicas. This is a bug: report it
            with the nodes' logs.
