"""The agent's I/O: the hypervisor, storage, networks, and the link to the leader.

Entry points:
- A command passes through `Agent` (agent.py), `VmQueues` (commands/vm_queues.py) and
  `CommandRunner` (commands/runner.py). Each action has one handler, registered with
  `@command_handler` (commands/handlers.py).
- `StuckCommands` (commands/stuck_commands.py) ends commands without the hypervisor, and
  `DaemonSupervisor` (daemon_supervisor.py) restarts a hung libvirtd (libvirtd.py).
- `RequestRouter` (request_router.py) handles requests that are not commands, such as console
  requests.
- `StreamServer` (streams/server.py) accepts data transfers. It passes disks to `DiskTransfers`
  (transfers/disks.py), and whole VMs to `VmExportStream` (streams/vm_export.py) or `VmImportStream`
  (streams/vm_import.py).
- `MigrationProxy` (incoming_migration/proxy.py) checks incoming migrations before they reach
  libvirt.
- `MetricsCollector` (metrics/loop.py) collects metrics.
- `ConditionWatch` (reports/condition_watch.py) runs each `Probe` (ports/probes.py) of the guests'
  dependencies (docs/reference/host-dependencies.md).
"""
