"""Stores the mark of a VM that is about to leave the pool (core/storage/departures.py)."""

from itertools import islice
from typing import Final

from pool_master.core.state.arguments import Outgoing
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.storage.departures import mark_locations
from pool_master.shell.hosts.queries import HostQueries
from shared.protocol.sr_marks import MarkResult, SetMark, departure_mark
from shared.protocol.storage import StorageConfig
from shared.xenapi.errors import CannotContactHost, SrBackendFailure
from shared.xenapi.refs import VmRef

SRS_TRIED_MAX: Final = 3
RESPONSE_TIMEOUT_S: Final = 10.0


class DepartureMark:
    """The mark of one VM during one attempt to migrate it."""

    def __init__(self, hosts: HostQueries, vm: VmRef) -> None:
        self._hosts, self._vm, self._is_stored = hosts, vm, False

    async def store(self, pool: Pool) -> None:
        """Store the mark in an SR, unless that has been done, or the pool has no usable SR.

        Raises:
            SrBackendFailure: no SR has accepted the mark.
        """
        error = ""
        for host, storage in [] if self._is_stored else self._locations(pool):
            if not (error := await self._send(host, storage, is_set=True)):
                break
        if error:
            why = f"the VM's departure could not be recorded in an SR: {error}; check the storage"
            raise SrBackendFailure("", "", why)
        self._is_stored = True

    async def remove_if_stayed(self, pool: Pool) -> None:
        """Remove the mark if the pool still has the VM. A surplus mark only causes a question."""
        for host, storage in self._locations(pool):
            # The VM may have begun another migration, which relies on the same mark.
            if (vm := pool.vms.get(self._vm)) and not _is_leaving(pool, vm):
                await self._send(host, storage, is_set=False)

    def _locations(self, pool: Pool) -> list[tuple[Host, StorageConfig]]:
        return list(islice(mark_locations(pool, self._vm), SRS_TRIED_MAX))

    async def _send(self, host: Host, storage: StorageConfig, *, is_set: bool) -> str:
        request = SetMark(storage=storage, mark=departure_mark(self._vm), is_set=is_set)
        try:
            return (await self._hosts.query(host, request, MarkResult, RESPONSE_TIMEOUT_S)).error
        except CannotContactHost:
            return f"{host.name_label} has not responded"


def _is_leaving(pool: Pool, vm: Vm) -> bool:
    return any(isinstance(x.arguments, Outgoing) for x in pool.operations_of(vm))
