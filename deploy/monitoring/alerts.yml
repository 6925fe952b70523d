# Alert rules for Prometheus, for the metrics of vmpool's masters: docs/reference/metrics.md lists them.
groups:
  - name: vmpool
    rules:
      - alert: VmpoolNoLeader
        expr: (sum(vmpool_is_leader) or vector(0)) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No master leads the pool, so nothing can be changed
          description: Running VMs go on. See `vmpool master list`, and whether most nats-servers can be reached.
      - alert: VmpoolLogDamaged
        expr: vmpool_log_findings > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The log, or its copy on {{ $labels.instance }}, is damaged
          description: "`vmpool log verify` names the places."
      - alert: VmpoolHostNotMeasured
        # Measured within the last hour, and not any more; whichever master has led.
        expr: max by (host, uuid) (last_over_time(vmpool_host_cpu_ratio[1h])) unless on (uuid) vmpool_host_cpu_ratio
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Host {{ $labels.host }} sends no measurements
          description: It is off, or unreachable with VMs that may run on, or was removed from the pool. See `vmpool host list`.
      - alert: VmpoolHostMemoryLow
        expr: vmpool_host_memory_free_bytes / vmpool_host_memory_total_bytes < 0.03
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Host {{ $labels.host }} has {{ $value | humanizePercentage }} of its memory free
          description: Its kernel may end VMs when none is left. Migrate some to another host.
      - alert: VmpoolHostBusy
        expr: vmpool_host_cpu_ratio > 0.95
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The processors of host {{ $labels.host }} have been busy for half an hour
          description: "`vmpool top` shows which VMs use them."
      - alert: VmpoolCopyLate
        expr: vmpool_vm_copy_late > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The copy of VM {{ $labels.vm }} elsewhere is too old to protect it
          description: "`vmpool vm show` says why."
      - alert: VmpoolCopyMissing
        expr: vmpool_vm_copy_missing > 0
        # A new VM waits up to a day for its first backup.
        for: 30h
        labels: {severity: warning}
        annotations:
          summary: VM {{ $labels.vm }} has no usable restore point ({{ $labels.place }})
          description: "`vmpool vm copies` shows the state of its replicas and backups."
