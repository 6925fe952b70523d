"""Decides which VM of a run is backed up next, within the limits of the store and of each host."""

from collections import Counter, deque
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from vmpool.client.api_records import VmRecord
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.tables import read_tables

# The stalled backups that do not count towards the limit of the store. Each keeps a process, a
# snapshot and its share of the pool's transfers.
STALLED_MAX: Final = 4


class Limits(NamedTuple):
    """The numbers of VMs that may be backed up concurrently."""

    store: int
    host: int


class VmQueue:
    """The VMs that wait for their backup. `hosts` has the source host of each VM.

    A stalled backup gives its place to another VM. Each limit is then exceeded by at most its own
    value, so a hung host or store does not collect the snapshots of all VMs.
    """

    def __init__(self, hosts: Mapping[str, str], limits: Limits) -> None:
        self.hosts, self.limits = hosts, limits
        self._waiting: dict[str, deque[str]] = {}
        for vm, host in hosts.items():
            self._waiting.setdefault(host, deque()).append(vm)

    def pop(self, running: Collection[str], stalled: Collection[str]) -> str | None:
        """Remove and return a VM that may start now. `stalled` is a subset of `running`."""
        store, host = self.limits
        if len(running) - min(len(stalled), store, STALLED_MAX) >= store:
            return None
        loads = Counter(self.hosts[vm] for vm in running)
        idle = Counter(self.hosts[vm] for vm in stalled)
        free = (x for x in self._waiting if loads[x] - min(idle[x], host) < host)
        # Among equally loaded hosts, the longest queue would otherwise finish last, and alone.
        chosen = min(free, key=lambda x: (loads[x], -len(self._waiting[x])), default=None)
        if chosen is None:
            return None
        vm = self._waiting[chosen].popleft()
        if not self._waiting[chosen]:
            del self._waiting[chosen]
        return vm


def source_hosts(client: PoolClient, vms: Mapping[str, VmRecord]) -> dict[str, str]:
    """Return the host that serves the disks of each VM. All three are references.

    Any host can serve a halted VM on shared storage, so that VM stands for its own host.
    """
    hosts = {ref: vm["resident_on"] for ref, vm in vms.items() if vm["resident_on"] != NULL}
    if len(hosts) < len(vms) > 1:
        wanted = {"vbd": ["VM", "VDI", "type"], "vdi": ["SR"], "pbd": ["SR", "host"]}
        tables, attached = read_tables(client, wanted), dict[str, list[str]]()
        for pbd in tables["pbd"].values():
            attached.setdefault(pbd["SR"], []).append(pbd["host"])
        for vbd in tables["vbd"].values():
            vdi = tables["vdi"].get(vbd["VDI"]) if vbd["type"] == "Disk" else None
            if vdi and len(candidates := attached.get(vdi["SR"], [])) == 1:
                hosts.setdefault(vbd["VM"], candidates[0])
    return {ref: hosts.get(ref, ref) for ref in vms}
