# For `promtool test rules`. Each case lists all alerts that fire.
rule_files: [../../deploy/monitoring/alerts.yml]
tests:
  - name: no target at all
    interval: 1m
    promql_expr_test:
      - expr: &firing count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="P2pkvNoNodes"}', value: 1}

  - name: all nodes down is one alert, whatever other clusters do
    interval: 1m
    input_series:
      - {series: 'up{job="p2pkv",instance="a"}', values: 0x20}
      - {series: 'up{job="p2pkv",instance="b"}', values: 0x20}
      - {series: 'up{job="p2pkv-other"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="P2pkvNoNodes"}', value: 1}

  - name: a node stays down; another only restarts
    interval: 1m
    input_series:
      - {series: 'up{job="p2pkv",instance="a"}', values: 0x20}
      - {series: 'up{job="p2pkv",instance="b"}', values: 1x3 0x2 1x20}
      - {series: 'up{job="p2pkv",instance="c"}', values: 1x20}
      - {series: 'up{job="other"}', values: 0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="P2pkvNodeDown",instance="a"}', value: 1}

  - name: a node is awaited for 20 minutes, and does not come back
    interval: 1m
    input_series:
      - {series: 'up{job="p2pkv",instance="a"}', values: 0x40}
      - {series: 'up{job="p2pkv",instance="b"}', values: 1x40}
      - {series: 'p2pkv_nodes_restarting{job="p2pkv",instance="b"}', values: 1x19 0x20}
      - {series: 'p2pkv_buckets_lacking_copies{job="p2pkv",instance="b"}', values: 7x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 19m
        exp_samples: []
      - expr: *firing
        eval_time: 26m
        exp_samples:
          - {labels: '{alertname="P2pkvNodeDown",instance="a"}', value: 1}

  - name: a crash loop, and an upgrade
    interval: 1m
    input_series:
      - &up {series: 'up{job="p2pkv"}', values: 1x70}
      - {series: 'p2pkv_start_time_seconds{job="p2pkv",instance="a"}', values: 1 2 3 4x20}
      - {series: 'p2pkv_start_time_seconds{job="p2pkv",instance="b"}', values: 1 2x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="P2pkvNodeRestarting",instance="a"}', value: 1}

  - name: a forgotten drain, and one that ends
    interval: 1m
    input_series:
      - *up
      - {series: 'p2pkv_ready{job="p2pkv",instance="a"}', values: 0x20}
      - {series: 'p2pkv_ready{job="p2pkv",instance="b"}', values: 1x8 0x8 1}
    promql_expr_test:
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="P2pkvNodeNotReady",instance="a"}', value: 1}

  - name: etcd is lost, or elects a leader
    interval: 1m
    input_series:
      - *up
      - {series: 'p2pkv_etcd_contact_age_seconds{job="p2pkv",instance="a"}', values: 1+60x9}
      - {series: 'p2pkv_etcd_contact_age_seconds{job="p2pkv",instance="b"}', values: 1x3 8 1}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="P2pkvEtcdUnreachable",instance="a"}', value: 1}

  - name: a hidden node that tries again
    interval: 1m
    input_series:
      - *up
      - {series: 'p2pkv_hidden_from_clients{job="p2pkv",instance="a"}', values: 1x5 0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="P2pkvHiddenFromClients",instance="a"}', value: 1}
      - expr: *firing
        eval_time: 20m
        exp_samples: []

  - name: copies are not rebuilt
    interval: 1m
    input_series:
      - *up
      - {series: 'p2pkv_buckets_lacking_copies{job="p2pkv",instance="a"}', values: 9x20}
      - {series: 'p2pkv_buckets_lacking_copies{job="p2pkv",instance="b"}', values: 7x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="P2pkvUnderReplicated"}', value: 1}

  - name: values in use lack a copy, then a few others, then many
    interval: 1m
    input_series:
      - *up
      - {series: 'p2pkv_objects{job="p2pkv",instance="a"}', values: 100x70}
      - {series: 'p2pkv_copies_in_use_missing{job="p2pkv",instance="a"}', values: 1x19 0x50}
      - {series: 'p2pkv_copies_found_missing{job="p2pkv",instance="a"}', values: 10x39 30x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="P2pkvCopiesMissing"}', value: 1}
      - expr: *firing
        eval_time: 39m
        exp_samples: []
      - expr: *firing
        eval_time: 56m
        exp_samples:
          - {labels: '{alertname="P2pkvCopiesMissing"}', value: 1}

  - name: a loss is told once, and passes
    interval: 1m
    input_series:
      - *up
      - {series: 'p2pkv_buckets_reset_total{job="p2pkv",instance="a"}', values: 0 5x30}
      - {series: 'p2pkv_buckets_reset_total{job="p2pkv",instance="b"}', values: 0 5x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="P2pkvBucketsLost"}', value: 1}
      - expr: *firing
        eval_time: 20m
        exp_samples: []

  - name: too little memory
    interval: 1m
    input_series:
      - *up
      - {series: 'p2pkv_memory_missing_bytes{job="p2pkv",instance="a"}', values: 4096x20}
      - {series: 'p2pkv_memory_missing_bytes{job="p2pkv",instance="b"}', values: 0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="P2pkvMemoryMissing",instance="a"}', value: 1}

  - name: keys fill their room
    interval: 1m
    input_series:
      - *up
      - {series: 'p2pkv_metadata_bytes{job="p2pkv",instance="a"}', values: 50x30 99x40}
      - {series: 'p2pkv_metadata_limit_bytes{job="p2pkv",instance="a"}', values: 100x70}
    promql_expr_test:
      - expr: *firing
        eval_time: 40m
        exp_samples: []
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - {labels: '{alertname="P2pkvTooManyKeys",instance="a"}', value: 1}

  - name: refusals that last, by their reason
    interval: 1m
    input_series:
      - *up
      - {series: 'p2pkv_refusals_total{job="p2pkv",instance="a",reason="quota"}', values: 0+1x20}
      - {series: 'p2pkv_refusals_total{job="p2pkv",instance="b",reason="wrong_key"}', values: 0+1x20}
      - {series: 'p2pkv_refusals_total{job="p2pkv",instance="c",reason="wrong_key"}', values: 0+1x5 5x20}
      - {series: 'p2pkv_refusals_total{job="p2pkv",instance="c",reason="request"}', values: 0+1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="P2pkvPutsRefused",instance="a"}', value: 1}
          - {labels: '{alertname="P2pkvPeersRefused",instance="b"}', value: 1}

  - name: hard pins that stay soft, that are restored, and that are evicted
    interval: 1m
    input_series:
      - *up
      - {series: 'p2pkv_hard_pins_softened{job="p2pkv",instance="a"}', values: 3x9}
      - {series: 'p2pkv_hard_pins_softened{job="p2pkv",instance="b"}', values: 3 0x8}
      - {series: 'p2pkv_hard_pins_evicted_total{job="p2pkv",instance="c"}', values: 0 2x8}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="P2pkvHardPinsSoftened",instance="a"}', value: 1}
          - {labels: '{alertname="P2pkvHardPinsSoftened",instance="c"}', value: 1}

  - name: corruption, and evictions
    interval: 1m
    input_series:
      - *up
      - {series: 'p2pkv_objects_removed_total{job="p2pkv",instance="a",reason="corrupt"}', values: 0 1x9}
      - {series: 'p2pkv_objects_removed_total{job="p2pkv",instance="b",reason="evicted"}', values: 0+9x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="P2pkvCorruptValues",instance="a"}', value: 1}

  - name: copies differ either way
    interval: 1m
    input_series:
      - *up
      - {series: 'p2pkv_copies_stale_total{job="p2pkv",instance="a"}', values: 0x2 1}
      - {series: 'p2pkv_copies_extra_total{job="p2pkv",instance="a"}', values: 0x3}
      - {series: 'p2pkv_copies_stale_total{job="p2pkv",instance="b"}', values: 0x3}
      - {series: 'p2pkv_copies_extra_total{job="p2pkv",instance="b"}', values: 0x2 1}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="P2pkvCopiesDiffered",instance="a"}', value: 1}
          - {labels: '{alertname="P2pkvCopiesDiffered",instance="b"}', value: 1}

  - name: a disk is full
    interval: 1m
    input_series:
      - *up
      - {series: 'p2pkv_disk_errno{job="p2pkv",instance="a"}', values: 0 28x3}
      - {series: 'p2pkv_disk_errno{job="p2pkv",instance="b"}', values: 0x4}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="P2pkvDiskOff",instance="a"}', value: 1}

  - name: a disk has bad blocks; one is too slow, one a little, one is off, and one chooses
    interval: 1m
    input_series:
      - {series: 'up{job="p2pkv",instance="a"}', values: 1x70}
      - {series: 'p2pkv_disk_corrupt_total{job="p2pkv",instance="b"}', values: 0x60 1x10}
      - {series: 'p2pkv_disk_skipped_total{job="p2pkv",instance="a"}', values: 0+20x70}
      - {series: 'p2pkv_disk_written_total{job="p2pkv",instance="a"}', values: 0+100x70}
      - {series: 'p2pkv_disk_skipped_total{job="p2pkv",instance="b"}', values: 0+1x70}
      - {series: 'p2pkv_disk_written_total{job="p2pkv",instance="b"}', values: 0+100x70}
      - {series: 'p2pkv_disk_skipped_total{job="p2pkv",instance="c"}', values: 0+20x70}
      - {series: 'p2pkv_disk_written_total{job="p2pkv",instance="c"}', values: 0x70}
      - {series: 'p2pkv_disk_errno{job="p2pkv",instance="c"}', values: 5x70}
      - {series: 'p2pkv_disk_skipped_total{job="p2pkv",instance="d"}', values: 0+900x70}
      - {series: 'p2pkv_disk_written_total{job="p2pkv",instance="d"}', values: 0+100x70}
      - {series: 'p2pkv_disk_behind{job="p2pkv",instance="d"}', values: 1x70}
    promql_expr_test:
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - {labels: '{alertname="P2pkvDiskBehind",instance="a"}', value: 1}
          - {labels: '{alertname="P2pkvDiskCorrupt",instance="b"}', value: 1}
          - {labels: '{alertname="P2pkvDiskOff",instance="c"}', value: 1}

  - name: load that lasts, a burst, and reports that etcd does not take or get
    interval: 1m
    input_series:
      - {series: 'up{job="p2pkv",instance="a"}', values: 1x40}
      - {series: 'p2pkv_load_ratio{job="p2pkv",instance="a"}', values: 0.95x40}
      - {series: 'p2pkv_load_ratio{job="p2pkv",instance="b"}', values: 0.5x25 1x15}
      - {series: 'p2pkv_load_unreported{job="p2pkv",instance="b"}', values: 1x40}
      - {series: 'p2pkv_load_unreported{job="p2pkv",instance="c"}', values: 1x40}
      - {series: 'p2pkv_etcd_contact_age_seconds{job="p2pkv",instance="c"}', values: 9+60x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="P2pkvSaturated",instance="a"}', value: 1}
          - {labels: '{alertname="P2pkvNotBalanced",instance="b"}', value: 1}
          - {labels: '{alertname="P2pkvEtcdUnreachable",instance="c"}', value: 1}

  - name: a pod is gone; another was drained first, and a third is awaited
    interval: 1m
    input_series:
      - {series: 'up{job="p2pkv",instance="a",pod="a1"}', values: 1x2 stale}
      - {series: 'up{job="p2pkv",instance="b",pod="b1"}', values: 1x2 stale}
      - {series: 'p2pkv_draining{job="p2pkv",instance="b",pod="b1"}', values: 0 0 1 stale}
      - {series: 'up{job="p2pkv",instance="c",pod="c1"}', values: 1x2 stale}
      - {series: 'up{job="p2pkv",instance="c",pod="c2"}', values: _x10 1x20}
      - {series: 'up{job="p2pkv",instance="d",pod="d1"}', values: 1x30}
      - {series: 'p2pkv_nodes_restarting{job="p2pkv",instance="d"}', values: 1x10 0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="P2pkvNodeGone",instance="a"}', value: 1}

  - name: memory is stranded, removed, or was not kept
    interval: 1m
    input_series:
      - *up
      - {series: 'p2pkv_memory_stranded_bytes{job="p2pkv",instance="a"}', values: 9x20}
      - {series: 'p2pkv_memory_file_removed{job="p2pkv",instance="b"}', values: 1x20}
      - {series: 'p2pkv_memory_not_kept{job="p2pkv",instance="c"}', values: 1x70}
      - {series: 'p2pkv_uptime_seconds{job="p2pkv",instance="c"}', values: 0+60x70}
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="P2pkvMemoryStranded",instance="a"}', value: 1}
          - {labels: '{alertname="P2pkvMemoryFileRemoved",instance="b"}', value: 1}
          - {labels: '{alertname="P2pkvMemoryNotKept",instance="c"}', value: 1}
      - expr: *firing
        eval_time: 65m
        exp_samples: []

  - name: RDMA that stays down or never started, but not a route that recovers
    interval: 1m
    input_series:
      - *up
      - {series: 'p2pkv_rdma_routes_down{job="p2pkv",instance="a"}', values: 2x10 0x10}
      - {series: 'p2pkv_rdma_routes_down{job="p2pkv",instance="b"}', values: 0x5 1 1 0x10}
      - {series: 'p2pkv_rdma_unavailable{job="p2pkv",instance="b"}', values: 0x20}
      - {series: 'p2pkv_rdma_unavailable{job="p2pkv",instance="c"}', values: 1x10 0x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="P2pkvRdmaDown",instance="a"}', value: 1}
          - {labels: '{alertname="P2pkvRdmaUnavailable",instance="c"}', value: 1}
      - expr: *firing
        eval_time: 12m
        exp_samples: []

  - name: large values by TCP, only where all nodes have RDMA and it carries less
    interval: 1m
    input_series:
      - *up
      - {series: 'p2pkv_ucx_workers{job="p2pkv",instance="gets"}', values: 1x30}
      - {series: 'p2pkv_ucx_workers{job="p2pkv",instance="puts"}', values: 1x30}
      - {series: 'p2pkv_ucx_workers{job="p2pkv",instance="small"}', values: 1x30}
      - {series: 'p2pkv_ucx_workers{job="p2pkv",instance="mostly-rdma"}', values: 1x30}
      - {series: 'p2pkv_ucx_workers{job="mixed",instance="with"}', values: 1x30}
      - {series: 'p2pkv_ucx_workers{job="mixed",instance="without"}', values: 0x30}
      - {series: 'p2pkv_ucx_workers{job="plain",instance="tcp"}', values: 0x30}
      - series: 'p2pkv_request_bytes_total{job="p2pkv",instance="gets",operation="get",transport="tcp"}'
        values: 0+600000000x30
      - series: 'p2pkv_request_keys_total{job="p2pkv",instance="gets",operation="get",transport="tcp"}'
        values: 0+600x30
      - series: 'p2pkv_request_bytes_total{job="p2pkv",instance="puts",operation="put",transport="tcp"}'
        values: 0+600000000x30
      - series: 'p2pkv_requests_total{job="p2pkv",instance="puts",operation="put",transport="tcp"}'
        values: 0+600x30
      - series: 'p2pkv_request_bytes_total{job="p2pkv",instance="small",operation="get",transport="tcp"}'
        values: 0+600000000x30
      - series: 'p2pkv_request_keys_total{job="p2pkv",instance="small",operation="get",transport="tcp"}'
        values: 0+100000x30
      - series: 'p2pkv_request_bytes_total{job="p2pkv",instance="small",operation="put",transport="tcp"}'
        values: 0+600000000x30
      - series: 'p2pkv_requests_total{job="p2pkv",instance="small",operation="put",transport="tcp"}'
        values: 0+5000x30
      - series: 'p2pkv_request_bytes_total{job="p2pkv",instance="mostly-rdma",operation="get",transport="tcp"}'
        values: 0+600000000x30
      - series: 'p2pkv_request_keys_total{job="p2pkv",instance="mostly-rdma",operation="get",transport="tcp"}'
        values: 0+600x30
      - series: 'p2pkv_request_bytes_total{job="p2pkv",instance="mostly-rdma",operation="get",transport="ucx"}'
        values: 0+900000000x30
      - series: 'p2pkv_request_bytes_total{job="mixed",instance="with",operation="get",transport="tcp"}'
        values: 0+600000000x30
      - series: 'p2pkv_request_keys_total{job="mixed",instance="with",operation="get",transport="tcp"}'
        values: 0+600x30
      - series: 'p2pkv_request_bytes_total{job="plain",instance="tcp",operation="get",transport="tcp"}'
        values: 0+600000000x30
      - series: 'p2pkv_request_keys_total{job="plain",instance="tcp",operation="get",transport="tcp"}'
        values: 0+600x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="P2pkvClientsUseTcp",instance="gets"}', value: 1}
          - {labels: '{alertname="P2pkvClientsUseTcp",instance="puts"}', value: 1}

  - name: an engine's first NaN is one alert for an hour, even if two nodes know of it
    interval: 1m
    input_series:
      - {series: 'up{job="p2pkv",instance="a"}', values: 1x70}
      - series: 'p2pkv_vllm_nonfinite_age_seconds{job="p2pkv",instance="a",tenant="t",model="m",process="gpu-1 pid=7"}'
        values: _x3 5+60x70
      - series: 'p2pkv_vllm_nonfinite_age_seconds{job="p2pkv",instance="b",tenant="t",model="m",process="gpu-1 pid=7"}'
        values: _x5 5+60x70
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, tenant, model, process) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="P2pkvEngineComputedNaNs",tenant="t",model="m",process="gpu-1 pid=7"}', value: 1}
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - {labels: '{alertname="P2pkvEngineComputedNaNs"}', value: 1}
      - expr: *firing
        eval_time: 66m
        exp_samples: []

  - name: an engine whose lookups all fail has no cluster, unlike one that has lost a node
    interval: 1m
    input_series:
      - {series: 'up{job="p2pkv",instance="a"}', values: 1x30}
      - {series: 'vllm:p2pkv_lookups_total{job="vllm",instance="lost",engine="0"}', values: 0+60x30}
      - {series: 'vllm:p2pkv_lookups_unavailable_total{job="vllm",instance="lost",engine="0"}', values: 0+60x30}
      - {series: 'vllm:p2pkv_lookups_total{job="vllm",instance="partly",engine="0"}', values: 0+60x30}
      - {series: 'vllm:p2pkv_lookups_unavailable_total{job="vllm",instance="partly",engine="0"}', values: 0+20x30}
      - {series: 'vllm:p2pkv_lookups_total{job="vllm",instance="idle",engine="0"}', values: 5x30}
      - {series: 'vllm:p2pkv_lookups_unavailable_total{job="vllm",instance="idle",engine="0"}', values: 5x30}
      - {series: 'sglang:p2pkv_lookups_total{job="sglang",instance="linked"}', values: 0+60x30}
      - {series: 'sglang:p2pkv_lookups_unavailable_total{job="sglang",instance="linked"}', values: 0+60x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 8m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="P2pkvEngineWithoutCluster",instance="lost"}', value: 1}
          - {labels: '{alertname="P2pkvEngineWithoutCluster",instance="linked"}', value: 1}

  - name: a busy model that only saves, but not one whose decode engines load on another node
    interval: 5m
    input_series:
      - {series: 'up{job="p2pkv",instance="a"}', values: 1x30}
      - {series: 'p2pkv_engine_tokens_total{job="p2pkv",instance="a",model="alone",outcome="saved"}', values: 0+50000x30}
      - {series: 'p2pkv_engine_tokens_total{job="p2pkv",instance="a",model="alone",outcome="loaded"}', values: 0x30}
      - {series: 'p2pkv_engine_tokens_total{job="p2pkv",instance="a",model="quiet",outcome="saved"}', values: 0+500x30}
      - {series: 'p2pkv_engine_tokens_total{job="p2pkv",instance="a",model="split",outcome="saved"}', values: 0+50000x30}
      - {series: 'p2pkv_engine_tokens_total{job="p2pkv",instance="b",model="split",outcome="loaded"}', values: 0+500x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 60m
        exp_samples: []
      - expr: count by (alertname, model) (ALERTS{alertstate="firing"})
        eval_time: 90m
        exp_samples:
          - {labels: '{alertname="P2pkvSavesWithoutLoads",model="alone"}', value: 1}
