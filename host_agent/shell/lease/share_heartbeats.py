"""Storage heartbeats on the NFS shares of further SRs, which only report failovers.

See docs/design/leases-and-fencing.md#the-storage-heartbeat.

Problem: a frozen guest keeps the locks on its disks. If its share responds, the host must either
learn through that share whether the VM is being restarted elsewhere, or kill the guest.

Mechanism: every host with a lease writes a heartbeat to each share that it has mounted, and a host
without one reads them. Any host that could restart the VM has mounted the same share.

Safety (I1): these heartbeats carry no promises, so they never let a guest run. They only decide
whether a guest stays frozen or is killed, and are ignored until the host self-fences. Write access
to one share therefore cannot cause split brain on another, or stop a running guest.

The heartbeats are in `.vmpool-heartbeats`. Each host writes 4 KiB every 2 s while high availability
is enabled.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Final

from host_agent.core.control.lease import LeaseGuard, PeerRequest
from host_agent.core.control.storage_heartbeat import HeartbeatRecord
from host_agent.shell.lease.storage_heartbeat import (
    DirectoryHeartbeatStore,
    HeartbeatStore,
    StorageHeartbeat,
)

DIRECTORY: Final = ".vmpool-heartbeats"


def directory_store(mount: str, host: str) -> HeartbeatStore:
    """Return the store of the host with the UUID `host` on the share at the mount point `mount`."""
    return DirectoryHeartbeatStore(Path(mount) / DIRECTORY, host)


class ShareHeartbeats:
    """Exchanges one host's heartbeats on all shares that `mounts` lists by their mount points.

    Attributes:
        worked_at: by mount point, when a peer's heartbeat was last read there.
    """

    def __init__(
        self,
        mounts: Callable[[], Iterable[str]],
        open_store: Callable[[str, str], HeartbeatStore] = directory_store,
    ) -> None:
        self._mounts, self._open_store = mounts, open_store
        # Entries outlive their mounts, so that a share that hangs never blocks a second thread.
        self._heartbeats: dict[str, StorageHeartbeat] = {}
        self._valid_until = 0.0
        self.worked_at: dict[str, float] = {}

    async def exchange(self, guard: LeaseGuard, run_id: str, now: float) -> list[HeartbeatRecord]:
        """Exchange heartbeats once on all shares concurrently, and return the peers' new records.

        A host whose lease is being renewed only writes, and only if a peer may have frozen guests.
        `run_id` is unique to each run of the agent.
        """
        if guard.valid_until != self._valid_until:
            self._valid_until = guard.valid_until
            for heartbeat in self._heartbeats.values():
                heartbeat.reset()
        if not guard.may_peers_freeze:
            return []
        heartbeats = self._open(guard.host, run_id)
        if now < guard.renewal_overdue_at:
            await asyncio.gather(*(each.report_lease(guard, now) for each in heartbeats.values()))
            return []
        others, request = tuple(guard.others or ()), PeerRequest(asker=guard.host, promise_s=0.0)
        results = await asyncio.gather(
            *(each.query_peers(others, request, _ignore, now=now) for each in heartbeats.values())
        )
        by_mount = zip(heartbeats, results, strict=True)
        self.worked_at |= {mount: now for mount, result in by_mount if result.is_working}
        return [record for result in results for record in result.updated]

    def _open(self, host: str, run_id: str) -> Mapping[str, StorageHeartbeat]:
        mounts = list(self._mounts())
        for mount in mounts:
            if mount not in self._heartbeats:
                store = self._open_store(mount, host)
                self._heartbeats[mount] = StorageHeartbeat(store, host, run_id)
        return {mount: self._heartbeats[mount] for mount in mounts}


async def _ignore(_asker: str, _promise_s: float) -> None:
    """Ignore a request for a promise. No host makes one on these shares, or reads the answer."""
