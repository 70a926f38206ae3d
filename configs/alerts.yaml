# Alerts of a TimeTier cluster for Prometheus: name this file under `rule_files`.
#
# Some versions of Ray's exporter append _1 to names, so each expression matches both. Some let a value out of a scrape
# now and then, so each looks at the last two minutes.
groups:
  - name: timetier
    rules:
      - alert: TimeTierReportsNothing
        expr: absent({__name__=~"ray_timetier_serves(_1)?"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The cluster reports nothing
          description: >-
            Run `timetier status`. If all is well there, Prometheus doesn't reach Ray's metrics: its page of targets
            says why. If the cluster is down, start it with `timetier up`.

      - alert: TimeTierDataUnavailable
        expr: max(min_over_time({__name__=~"ray_timetier_alarms(_1)?", kind="storage group"}[2m])) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Part of the data can't be read or written
          description: >-
            Most replicas of a storage group are away or have full disks. `timetier status` names them and the reasons.
            Bring back one of them, or free disk space; the group then works again by itself.

      - alert: TimeTierColdDataUnavailable
        expr: max(min_over_time({__name__=~"ray_timetier_outages(_1)?", fails="cold reads"}[2m])) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Old items that have sunk can't be read
          description: >-
            All nodes of a cold group are away, or the same disk is out on all of them, or none can read from its object
            store. `timetier status` has the reasons. Bring back one node, or the store; reads then work by themselves.

      - alert: TimeTierObjectStore
        expr: max(min_over_time({__name__=~"ray_timetier_alarms(_1)?", kind="object store"}[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The object store is slow or fails, has damaged files, or its prefix is another cluster's
          description: >-
            Recent items don't need it, but the storage tier grows while nothing sinks. `timetier status` has the reason,
            and what to do.

      - alert: TimeTierNodeAway
        expr: max by (node) (max_over_time({__name__=~"ray_timetier_serves(_1)?"}[2m])) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is away or not ready"
          description: >-
            `timetier status` says why. Ray restarts crashed nodes by itself; after the loss of a machine, start Ray
            there again. No data is lost, but a second failure in the same group can stop it.

      - alert: TimeTierQuarantine
        expr: max by (node) (min_over_time({__name__=~"ray_timetier_quarantined(_1)?"}[2m])) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} has taken {{ $value }} timelines, buckets or chores out of service"
          description: >-
            They have met a bug: `timetier status` names them, and the node's log has the traceback. Calls for a
            timeline fail if most of its replicas have taken it out. A restart of the node tries again.

      - alert: TimeTierTaskFails
        expr: max(min_over_time({__name__=~"ray_timetier_alarms(_1)?", kind="task"}[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} background tasks keep failing, hang or are overdue"
          description: >-
            Work such as erasure, catch-up or repairs is not being done. `timetier status` names each task and its error,
            and `timetier logs` has the traceback. If the cause is not in the machine, restart the node and report it.

      - alert: TimeTierErasureOverdue
        expr: max(min_over_time({__name__=~"ray_timetier_alarms(_1)?", kind="erasure"}[2m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Files may keep deleted values for longer than erase_within
          description: >-
            `timetier status` says where, and what erasure waits for. Remove that cause, then run `timetier sink
            --purge`, which erases all tiers at once.

      - alert: TimeTierSinkFailed
        expr: max(min_over_time({__name__=~"ray_timetier_sink_alarm(_1)?"}[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The last run of the sink failed, or a run or items are overdue
          description: >-
            Old items stay in the storage tier, which grows. `timetier status` has the error. Remove its cause, then run
            `timetier sink`, which does the remaining work.

      - alert: TimeTierBackupOverdue
        expr: max(min_over_time({__name__=~"ray_timetier_alarms(_1)?", kind="backup"}[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A backup is overdue, or has failed
          description: >-
            A restore would lose everything since the last one. `timetier status` has its age and the error. Remove the
            cause, then run `timetier backup`.

      - alert: TimeTierMovePaused
        expr: max(min_over_time({__name__=~"ray_timetier_alarms(_1)?", kind="move"}[2m])) > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: A change of the number of groups has been paused for hours
          description: >-
            Until it has ended, no other one of that tier can begin. `timetier scale resume` continues it, `timetier
            scale roll-back` undoes it.

      - alert: TimeTierDiskNearlyFull
        expr: min by (node) (max_over_time({__name__=~"ray_timetier_disk_free_share(_1)?"}[2m])) < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has {{ $value | humanizePercentage }} of its disk space left"
          description: >-
            A replica with a full disk accepts no writes. Free space or enlarge the disk. For a storage node, `timetier
            sink` moves old items to the cold tier; more groups share the data (`timetier scale`). Deletions, `timetier
            tables drop` and `timetier sink --purge` may use the disk's reserve.

      - alert: TimeTierSlowNode
        expr: max(max_over_time({__name__=~"ray_timetier_alarms(_1)?", kind="slow"}[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node is much slower than its peers, or has a slow disk
          description: >-
            `timetier status` names the node, and whether its disk, its CPUs or its network are the cause. Calls
            route around one such node, but have to wait if a second node of its group is slow or fails.

      - alert: TimeTierSlowDisk
        expr: >-
          max by (node) (min_over_time({__name__=~"ray_timetier_disk_write_delay_s(_1)?", tier="storage"}[2m])) > 0.1
          or max by (node) (min_over_time({__name__=~"ray_timetier_disk_read_delay_s(_1)?"}[2m])) > 0.1
          or max by (node) (min_over_time({__name__=~"ray_timetier_disk_latency_s(_1)?"}[2m])) > 0.5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.node }} takes {{ $value | humanizeDuration }} for an access"
          description: >-
            `timetier status` names its folder. Calls route around one such node of a group, which then has no redundancy
            left. If all nodes are named, their disks are too slow for the load.

      - alert: TimeTierDiskHangs
        expr: max by (node) (min_over_time({__name__=~"ray_timetier_disk_hangs(_1)?"}[2m])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.node }} hangs"
          description: >-
            `timetier status` names its folder. Look at that disk and its mount with `dmesg`. A restart does not help,
            and the node continues once the disk responds.

      - alert: TimeTierSlow
        expr: >-
          histogram_quantile(0.99,
          sum by (kind, le) (rate({__name__=~"ray_timetier_call_seconds_bucket(_1)?"}[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One of 100 {{ $labels.kind }} takes longer than {{ $value | humanizeDuration }}"
          description: >-
            After half a second clients ask another node. Look for a slow disk, for other programs that need the
            CPUs, and for memory that is swapped. More cache nodes help reads, more storage groups help writes.

      - alert: TimeTierRepairsFail
        expr: max by (node) (min_over_time({__name__=~"ray_timetier_repairs_failing(_1)?"}[2m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} can't repair {{ $value }} damaged blocks or files"
          description: >-
            Other copies are away or damaged as well. `timetier status` has the reasons. Bring back the nodes and disks
            that are away; repairs then succeed by themselves. A file in an object store needs a backup's copy.

      - alert: TimeTierCertificateEnds
        expr: min(max_over_time({__name__=~"ray_timetier_certificate_ends_at(_1)?"}[2m])) - time() < 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of the nodes expires in {{ $value | humanizeDuration }}"
          description: >-
            From then on nodes of different machines can't connect. Replace the files of `network.tls_cert`, `tls_key`
            and, if the authority expires, `tls_ca` on all machines, then run `timetier down` and `timetier up`.

      - alert: TimeTierConsumersLag
        expr: max by (table, group) (min_over_time({__name__=~"ray_timetier_consumer_lag_s(_1)?"}[2m])) > 600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} of table {{ $labels.table }} is {{ $value | humanizeDuration }} behind"
          description: >-
            Its workers don't run, are too few, or keep failing. `timetier consumers` names the failing owners, and
            `timetier consumers remove` removes a group that is no longer needed.

      - alert: TimeTierConsumersLagUnknown
        expr: max by (table, group) (min_over_time({__name__=~"ray_timetier_consumer_lag_unknown_s(_1)?"}[2m])) > 600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The lag of group {{ $labels.group }} of table {{ $labels.table }} is unknown"
          description: >-
            Changes may be waiting. `timetier consumers` says why the lag can't be measured.
