"""Exports the disks of a halted VM over NBD while another pool copies them."""

import asyncio
from collections.abc import Iterable

from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.storage.nbd import plan_export
from pool_master.shell.api.disk_calls import export_by_nbd
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.http.addresses import netloc_of
from shared.protocol.requests.nbd import (
    EXPORT_TTL_S,
    RENEWAL_INTERVAL_S,
    ExportByNbd,
    NbdRenewed,
    RenewNbd,
)
from shared.xenapi.errors import CannotContactHost, SrHasNoPbds
from shared.xenapi.refs import TaskRef, VdiRef


class ExportedDisks:
    """The NBD exports of one cross-pool migration.

    Hosts identify the exports by the migration's task, so a new leader can renew those of its
    predecessor.
    """

    def __init__(self, hosts: HostQueries, task: TaskRef) -> None:
        self._hosts = hosts
        self._task = task
        self._urls: dict[VdiRef, str] = {}
        self._exporting: dict[str, tuple[Host, float]] = {}

    async def urls(self, pool: Pool, vdis: Iterable[VdiRef]) -> dict[VdiRef, str]:
        """Return the NBD URL of each disk, creating or renewing the exports as needed.

        The result also includes the disks of earlier calls. The exports expire unless this method
        is called regularly.

        Raises:
            CannotContactHost: a host has been unreachable for so long that its exports have
                expired.
            XenApiError: a disk cannot be exported.
        """
        now = asyncio.get_running_loop().time()
        for vdi in vdis:
            if vdi not in self._urls:
                self._urls[vdi] = await self._export(pool, vdi, now)
        for host, renewed_at in list(self._exporting.values()):
            if now - renewed_at >= RENEWAL_INTERVAL_S:
                await self._renew(host, now)
        return self._urls

    async def _export(self, pool: Pool, ref: VdiRef, now: float) -> str:
        """Export a disk from a host that can access it, and return its NBD URL.

        The host is added to those whose exports are renewed.

        Raises:
            SrHasNoPbds: no host can export the disk.
        """
        vdi = pool.vdis[ref]
        found = plan_export(pool, vdi)
        if found is None:
            raise SrHasNoPbds(vdi.config.SR)
        host, disk = found
        export = await export_by_nbd(self._hosts, host, ExportByNbd(disk=disk, session=self._task))
        self._exporting.setdefault(host.uuid, (host, now))
        scheme = "nbd" if export.accepts_plain or not export.certificate else "nbds"
        return f"{scheme}://{netloc_of(host.address, export.port)}/{export.name}"

    async def _renew(self, host: Host, now: float) -> None:
        """Renew the exports on a host; raise CannotContactHost only once they have expired."""
        try:
            await self._hosts.query(host, RenewNbd(sessions=(self._task,)), NbdRenewed)
        except CannotContactHost:
            if now - self._exporting[host.uuid][1] >= EXPORT_TTL_S:
                raise
        else:
            self._exporting[host.uuid] = (host, now)
