# A job is a cluster. A full cache that evicts is healthy, and raises no alert.
groups:
  - name: p2pkv
    rules:
      - alert: P2pkvNoNodes
        expr: max by (job) (up{job=~"p2pkv.*"}) == 0 or absent(up{job=~"p2pkv.*"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus reaches no node of a cluster"
          description: >-
            Run `p2pkv status`; if all is well, check Prometheus' targets and its token, which
            changes with the key.

      - alert: P2pkvNodeDown
        # Nodes that have stopped in order to come back do not count while they are awaited.
        expr: >-
          up{job=~"p2pkv.*"} == 0 and on (job) up == 1
          unless on (job) count by (job) (up == 0) <= max by (job) (p2pkv_nodes_restarting)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: >-
            Read its log and start it again; if the host is gone for good, run `p2pkv forget NODE`.
            If the host with the etcd of `p2pkv init` is lost, run `p2pkv init --take-over` on
            another, and restart no node before that.

      - alert: P2pkvNodeGone
        # A pod that is gone has no `up` at all. A node that was last seen draining has left by plan.
        expr: >-
          count by (job, instance) (last_over_time(up{job=~"p2pkv.*"}[6h]))
          unless on (job, instance) up
          unless on (job, instance) last_over_time(p2pkv_draining[7h]) == 1
          unless on (job) max by (job) (p2pkv_nodes_restarting) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is no longer among the targets"
          description: >-
            See why its pod or process is gone; if that is for good, run `p2pkv forget NODE`, and
            `p2pkv memory --free` on its host.

      - alert: P2pkvNodeRestarting
        expr: changes(p2pkv_start_time_seconds[30m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps restarting"
          description: >-
            Look for kills for lack of memory, and for a second node with its `node_id`.

      - alert: P2pkvNodeNotReady
        expr: p2pkv_ready == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          description: >-
            Its `/ready` says why; end a forgotten drain by `p2pkv drain NODE --undo`.

      - alert: P2pkvEtcdUnreachable
        expr: p2pkv_etcd_contact_age_seconds > 5
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has lost etcd, without which nothing fails over"
          description: >-
            Fix etcd, or the link or credentials that the node's log names, and restart no node
            until then.
            If the host with the etcd of `p2pkv init` is lost, run `p2pkv init --take-over` on
            another.

      - alert: P2pkvHiddenFromClients
        # Over time, since such a node tries again every 5 minutes.
        expr: max_over_time(p2pkv_hidden_from_clients[10m]) == 1
        labels: {severity: critical}
        annotations:
          summary: "Clients cannot connect to {{ $labels.instance }}"
          description: >-
            Open `control_port` and `data_port` to clients, and check `advertise`.

      - alert: P2pkvUnderReplicated
        expr: >-
          sum by (job) (p2pkv_buckets_lacking_copies) > 0
          unless on (job) max by (job) (p2pkv_nodes_restarting) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} buckets of {{ $labels.job }} have too few copies"
          description: >-
            Start the nodes or fix the links that `p2pkv status` names, and stop no other node.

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
            Give all nodes the same `memory_limit_bytes`, or more, and stop no node until then.

      - alert: P2pkvBucketsLost
        # Every node counts those of the whole cluster.
        expr: max by (job) (increase(p2pkv_buckets_reset_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Buckets of {{ $labels.job }} have started again empty"
          description: >-
            The cache refills by itself, and with one copy any lost host causes this; with more
            copies, set `zone` or raise `p2pkv replicas`.

      - alert: P2pkvMemoryMissing
        expr: p2pkv_memory_missing_bytes > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lacks {{ $value | humanize1024 }}B of its memory"
          description: >-
            Enlarge `/dev/shm` or the cgroup's limit, or lower `memory_limit_bytes`.

      - alert: P2pkvMemoryStranded
        expr: p2pkv_memory_stranded_bytes > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The host of {{ $labels.instance }} has kept memory that no node uses"
          description: >-
            Run `p2pkv memory --free` there, as root or as the user who left it.

      - alert: P2pkvMemoryFileRemoved
        expr: p2pkv_memory_file_removed == 1
        labels: {severity: warning}
        annotations:
          summary: "The file of {{ $labels.instance }} was removed, so new clients there use TCP"
          description: >-
            Let no start script or logout clear `/dev/shm`, and restart the node.

      - alert: P2pkvMemoryNotKept
        expr: p2pkv_memory_not_kept == 1 and p2pkv_uptime_seconds < 3600
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has come back without the values in its memory"
          description: >-
            The cache refills by itself; fix the cause that `p2pkv status` names before you restart
            other nodes.

      - alert: P2pkvTooManyKeys
        expr: p2pkv_metadata_bytes / p2pkv_metadata_limit_bytes >= 0.9
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} evicts for the number of its keys"
          description: >-
            Store larger blocks, or raise `metadata_limit_bytes`.

      - alert: P2pkvPutsRefused
        expr: rate(p2pkv_refusals_total{reason=~"memory|quota"}[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses puts for lack of {{ $labels.reason }}"
          description: >-
            Pin less, or raise `memory_limit_bytes` or `hard_pin_quota`.

      - alert: P2pkvPeersRefused
        expr: rate(p2pkv_refusals_total{reason=~"no_key|wrong_key"}[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses peers that lack the key"
          description: >-
            Find the address in the node's log, and give that peer the current key or shut it out.

      - alert: P2pkvCorruptValues
        expr: increase(p2pkv_objects_removed_total{reason="corrupt"}[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has dropped corrupt values"
          description: >-
            Run `p2pkv scrub`, drain the node and test the host's memory.

      - alert: P2pkvDiskOff
        expr: p2pkv_disk_errno > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has turned its disk tier off"
          description: >-
            Free or replace the drive that the node's log names, then restart the node.

      - alert: P2pkvDiskCorrupt
        expr: increase(p2pkv_disk_corrupt_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found bad blocks on its disk"
          description: >-
            Stop the node, run `p2pkv disk check`, and test the drive.

      - alert: P2pkvDiskBehind
        expr: >-
          rate(p2pkv_disk_skipped_total[10m]) > 0.1 * rate(p2pkv_disk_written_total[10m])
          unless p2pkv_disk_errno > 0 unless p2pkv_disk_behind > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} evicts values before its disk has taken them"
          description: >-
            For more hits, add drives or raise the budget that `p2pkv status` names.

      - alert: P2pkvSaturated
        expr: avg_over_time(p2pkv_load_ratio[5m]) >= 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no network or threads to spare"
          description: >-
            Add nodes or `read_threads_max`, or correct `network_bytes_per_s`.

      - alert: P2pkvNotBalanced
        expr: p2pkv_load_unreported == 1 unless p2pkv_etcd_contact_age_seconds > 5
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot report its load, so no bucket follows it"
          description: >-
            Let etcd compact its history, or give its user the prefix `/p2pkv/`, as the node's log
            says.

      - alert: P2pkvCopiesDiffered
        expr: increase(p2pkv_copies_stale_total[1h]) + increase(p2pkv_copies_extra_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found copies that differed"
          description: >-
            This is a bug: report it with the nodes' logs.
