# What `promtool test rules` checks: when alerts are raised, by the series ALERTS. Times begin at 0, in 1970.
rule_files: [../../configs/alerts.yaml]
evaluation_interval: 30s

tests:
  - name: a node is away, though Ray leaves values out, and its former process has left a series behind
    interval: 30s
    input_series:
      - series: ray_timetier_serves_1{tier="storage", node="storage-0-1", WorkerId="former"}
        values: 1x3 stale
      - series: ray_timetier_serves_1{tier="storage", node="storage-0-1", WorkerId="present"}
        values: _x3 0 stale 0 stale 0 stale 0 stale 0 stale 0 stale 0 stale 0 stale 0 stale 0 stale 0 stale 0 stale
      - series: ray_timetier_serves{tier="storage", node="storage-0-2", WorkerId="present"}
        values: 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale
    promql_expr_test:
      - expr: count by (alertname, node) (ALERTS{alertstate="firing"})
        eval_time: 5m
      - expr: count by (alertname, node) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples: [{labels: '{alertname="TimeTierNodeAway", node="storage-0-1"}', value: 1}]

  - name: nobody reports anything any more
    interval: 30s
    input_series:
      - series: ray_timetier_serves{tier="router", node="router"}
        values: 1x9 stale
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples: [{labels: '{alertname="TimeTierReportsNothing"}', value: 1}]

  - name: two of 100 reads are slow, all writes are quick, and a cluster without calls is not slow
    interval: 30s
    input_series:
      - {series: 'ray_timetier_serves{node="router"}', values: 1x60}
      - {series: 'ray_timetier_call_seconds_bucket{kind="reads", node="a", le="0.524287"}', values: 0+98x60}
      - {series: 'ray_timetier_call_seconds_bucket{kind="reads", node="a", le="1.04858"}', values: 0+100x60}
      - {series: 'ray_timetier_call_seconds_bucket{kind="reads", node="a", le="+Inf"}', values: 0+100x60}
      - {series: 'ray_timetier_call_seconds_bucket_1{kind="writes", node="a", le="0.262143"}', values: 0+100x60}
      - {series: 'ray_timetier_call_seconds_bucket_1{kind="writes", node="a", le="+Inf"}', values: 0+100x60}
      - {series: 'ray_timetier_call_seconds_bucket_1{kind="none", node="a", le="0.524287"}', values: 0x60}
      - {series: 'ray_timetier_call_seconds_bucket_1{kind="none", node="a", le="+Inf"}', values: 0x60}
    promql_expr_test:
      - expr: count by (alertname, kind) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TimeTierSlow", kind="reads"}', value: 1}]

  - name: a certificate ends in less than 14 days
    interval: 1m
    input_series:
      - {series: 'ray_timetier_serves{node="router"}', values: 1x200}
      - {series: 'ray_timetier_certificate_ends_at{node="a"}', values: 1216800x200}  # 14 days and 2 hours
      - {series: 'ray_timetier_certificate_ends_at{node="b"}', values: 9999999x200}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2h30m
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3h10m
        exp_samples: [{labels: '{alertname="TimeTierCertificateEnds"}', value: 1}]

  - name: a storage group stands still; other kinds of alarms have alerts of their own
    interval: 30s
    input_series:
      - {series: 'ray_timetier_serves{node="router"}', values: 1x20}
      - {series: 'ray_timetier_alarms{kind="storage group"}', values: 0x4 1x20}
      - {series: 'ray_timetier_alarms{kind="node"}', values: 3x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: [{labels: '{alertname="TimeTierDataUnavailable"}', value: 1}]

  - name: a background task fails for a moment and then for long, and erasure becomes overdue
    interval: 1m
    input_series:
      - {series: 'ray_timetier_serves{node="router"}', values: 1x60}
      - {series: 'ray_timetier_alarms{kind="task"}', values: 0x4 1x3 0x10 1x15 0x25}
      - {series: 'ray_timetier_alarms_1{kind="erasure"}', values: 0x39 1x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="TimeTierTaskFails"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples: [{labels: '{alertname="TimeTierErasureOverdue"}', value: 1}]

  - name: a replica puts a timeline into quarantine
    interval: 30s
    input_series:
      - {series: 'ray_timetier_serves{node="router"}', values: 1x20}
      - {series: 'ray_timetier_quarantined{node="storage-0-1"}', values: 0x4 1x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: [{labels: '{alertname="TimeTierQuarantine"}', value: 1}]

  - name: the cold tier can't be read, a backup is overdue, and a move stays paused
    interval: 1m
    input_series:
      - {series: 'ray_timetier_serves{node="router"}', values: 1x400}
      - {series: 'ray_timetier_outages{fails="cold reads"}', values: 0x4 1x10 0x385}
      - {series: 'ray_timetier_outages{fails="connections"}', values: 1x400}
      - {series: 'ray_timetier_alarms_1{kind="backup"}', values: 0x19 1x20 0x359}
      - {series: 'ray_timetier_alarms{kind="move"}', values: 1x400}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="TimeTierColdDataUnavailable"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="TimeTierBackupOverdue"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6h10m
        exp_samples: [{labels: '{alertname="TimeTierMovePaused"}', value: 1}]

  - name: the object store is in trouble for a moment, and then for long
    interval: 1m
    input_series:
      - {series: 'ray_timetier_serves{node="router"}', values: 1x40}
      - {series: 'ray_timetier_alarms{kind="object store"}', values: 0x4 1x3 0x10 1x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="TimeTierObjectStore"}', value: 1}]

  - name: an idle disk is slow, and another one hangs
    interval: 30s
    input_series:
      - {series: 'ray_timetier_serves{node="router"}', values: 1x30}
      - {series: 'ray_timetier_disk_latency_s{node="cold-0-0"}', values: 2x30}
      - {series: 'ray_timetier_disk_latency_s{node="cold-0-1"}', values: 0.02x30}
      - {series: 'ray_timetier_disk_hangs{node="cold-0-0"}', values: 0x30}
      - {series: 'ray_timetier_disk_hangs{node="router"}', values: 1x30}
    promql_expr_test:
      - expr: count by (alertname, node) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="TimeTierDiskHangs", node="router"}', value: 1}
          - {labels: '{alertname="TimeTierSlowDisk", node="cold-0-0"}', value: 1}

  - name: the flushes of one replica are slow, and the long writes of a cold node are not held against it
    interval: 30s
    input_series:
      - {series: 'ray_timetier_serves{node="router"}', values: 1x30}
      - {series: 'ray_timetier_alarms{kind="slow"}', values: 1x30}
      - {series: 'ray_timetier_disk_write_delay_s{tier="storage", node="storage-0-1"}', values: 0.3x30}
      - {series: 'ray_timetier_disk_write_delay_s{tier="storage", node="storage-0-2"}', values: 0.002x30}
      - {series: 'ray_timetier_disk_write_delay_s{tier="cold", node="cold-0-0"}', values: 0.5x30}
    promql_expr_test:
      - expr: count by (alertname, node) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="TimeTierSlowNode"}', value: 1}
          - {labels: '{alertname="TimeTierSlowDisk", node="storage-0-1"}', value: 1}
