# Prometheus alerting rules for the metrics of vmpool's masters (see docs/reference/metrics.md).
groups:
  - name: vmpool
    rules:
      - alert: VmpoolNoLeader
        expr: (sum(vmpool_is_leader) or vector(0)) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The pool has no leader, so no changes are possible
          description: VMs keep running. Check `vmpool master list`, and that a quorum of the nats-servers is reachable.
      - alert: VmpoolCriticalAlert
        expr: sum by (name) (vmpool_alerts_active{priority=~"1|2"}) > 0
        labels: {severity: critical}
        annotations:
          summary: The pool has {{ $value }} active {{ $labels.name }} alerts
          description: "Run `vmpool alert list --active` for the details."
      - alert: VmpoolWarningAlert
        expr: sum by (name) (vmpool_alerts_active{priority="3"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The pool has {{ $value }} active {{ $labels.name }} alerts
          description: "Run `vmpool alert list --active` for the details."
      - alert: VmpoolLogDamaged
        expr: vmpool_log_findings > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The event log, or its replica on {{ $labels.instance }}, is damaged
          description: "Run `vmpool log verify` to locate the damage."
      - alert: VmpoolHostNotMeasured
        # The host had metrics within the last hour, under any leader, but has none now.
        expr: max by (host, uuid) (last_over_time(vmpool_host_cpu_ratio[1h])) unless on (uuid) vmpool_host_cpu_ratio
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Host {{ $labels.host }} has stopped reporting metrics
          description: The host is powered off, unreachable (its VMs may still be running), or was removed from the pool. Check `vmpool host list`.
      - alert: VmpoolHostDegraded
        expr: count by (host, uuid, dependency) (vmpool_host_condition{effect!="warning"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The {{ $labels.dependency }} of host {{ $labels.host }} is impaired
          description: "Run `vmpool why {{ $labels.host }}` for the cause."
      - alert: VmpoolHostMemoryLow
        expr: vmpool_host_memory_free_bytes / vmpool_host_memory_total_bytes < 0.03
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Host {{ $labels.host }} has {{ $value | humanizePercentage }} of its memory free
          description: The OOM killer may terminate VMs if memory runs out. Migrate some VMs to another host.
      - alert: VmpoolHostBusy
        expr: vmpool_host_cpu_ratio > 0.95
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The CPU usage of host {{ $labels.host }} has been above 95% for 30 minutes
          description: "Run `vmpool top` to find the VMs with the highest CPU usage."
      - alert: VmpoolGuestFilesystemFull
        expr: vmpool_vm_filesystem_used_bytes / vmpool_vm_filesystem_size_bytes >= 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The file system {{ $labels.mountpoint }} of VM {{ $labels.vm }} is {{ $value | humanizePercentage }} full
          description: Delete files in the guest, or enlarge its disk and the file system.
      - alert: VmpoolGuestMemoryLow
        expr: vmpool_vm_memory_used_bytes / (vmpool_vm_memory_used_bytes + vmpool_vm_memory_free_bytes) > 0.95
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The guest of VM {{ $labels.vm }} uses {{ $value | humanizePercentage }} of its memory
          description: The page cache is not counted. Give the VM more memory, or reduce its load.
      - alert: VmpoolRestorePointOverdue
        expr: vmpool_vm_restore_point_overdue > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A replica or backup of VM {{ $labels.vm }} is too old to protect it
          description: "Run `vmpool vm show` for the reason."
      - alert: VmpoolRestorePointMissing
        expr: vmpool_vm_restore_point_missing > 0
        # A new VM waits up to a day for its first backup. Increase this if schedules skip weekdays.
        for: 30h
        labels: {severity: warning}
        annotations:
          summary: VM {{ $labels.vm }} has no usable restore point ({{ $labels.location }})
          description: "`vmpool vm restore-points` shows the state of its replicas and backups."
