"""The master's I/O: the API server, the event log, the election and the links to the hosts.

Entry points:
- `make_app` (server/app.py) receives API requests, and `Api` (api/dispatch.py) dispatches them.
  Every change to the pool goes through `Writer` (log/writer.py).
- `HostLink` (hosts/link.py) receives the hosts' reports.
- `transfer_routes` (transfers/http.py) redirects disk imports and exports to the host that has the
  disk. `vm_routes` (transfers/vms.py) handles whole VMs. `file_routes` (transfers/files.py) imports
  files of any type, for example from the web UI or from a URL (http/outbound.py).
- In a cross-pool migration, `OutgoingVms` (leader/outgoing.py) sends requests to the other pool's
  `IncomingVms` (transfers/incoming.py). The decisions of both are in `pool_master.core.cross_pool`.
- `metrics_routes` (metrics/http.py) serves metrics.
"""
