"""A client that backs up, clones and reverts VMs in the seeds that restore the pool.

A backup exports the disks of a working snapshot, as the backup engine does, and deletes the previous
working snapshot. The exported data must not be older than the start of the backup (I47).
"""

from contextlib import suppress
from itertools import count
from typing import Final

from pool_master.core.rules.storage.disks import disks_of
from pool_master.shell.transfers.http import EXPORT_PATH
from shared.xenapi.enums import PowerState, SnapshotPurpose
from shared.xenapi.refs import derive
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.checks.stale_data import NO_STALE_DATA, StaleDataChecks
from vmpool.simulator.clients.client import Refused
from vmpool.simulator.clients.disk_client import SR_LOCATIONS, Action
from vmpool.simulator.clients.replication_client import MINIMAL_MEMORY, SR_LOCATION
from vmpool.simulator.clients.san_setup import HOSTS_WITH_GUESTS_MAX, add_disk
from vmpool.simulator.clients.transfer_client import TransferClient
from vmpool.simulator.memory.images import content_from_bytes
from vmpool.simulator.world.cluster import Cluster
from vmpool.simulator.world.port import ConnectionDropped

STORE_UUID: Final = derive("simulated", "backup store")


class BackupClient(TransferClient):
    """A client that backs up VMs during `use_disks`."""

    def __init__(
        self, cluster: Cluster, checks: Checks, data_checks: StaleDataChecks, name: str = "backups"
    ) -> None:
        super().__init__(cluster, checks, name, vms_max=0)
        self._data_checks, self._numbers = data_checks, count(1)

    async def populate(self) -> None:
        """Start guests with disks in local and in shared directories, unless the pool has SRs."""
        call = self.session.call
        if await call("SR.get_all_records_where", 'field "content_type" = "user"'):
            return
        shared = [await self._ensure_sr(number) for number in range(len(SR_LOCATIONS))]
        for number, host in enumerate(await call("host.get_all")):
            where = {"location": SR_LOCATION}
            local = await call("SR.create", host, where, "0", "own", "", "file", "", False, {})
            if number < HOSTS_WITH_GUESTS_MAX:
                vm = await self.create(**MINIMAL_MEMORY)
                for sr in ([local], shared[:1], shared)[number]:
                    await add_disk(self.session, vm, sr)
                await self.operate("VM.start_on", vm, host, False, False)

    async def use_every_disk(self) -> None:
        """Back up each VM that has a disk, and start it again. The pool may refuse both."""
        for ref in self._vms_with_disks():
            with suppress(Refused, ConnectionDropped):
                await self._back_up_vm(ref)
            vm = self._checks.vm(ref)
            with suppress(Refused, ConnectionDropped):
                if vm is not None and vm.power_state is PowerState.HALTED:
                    await self.operate("VM.start", ref, False, False)
                elif vm is not None and vm.power_state is PowerState.SUSPENDED:
                    await self.operate("VM.resume", ref, False, False)
                else:
                    await self.operate("VM.hard_reboot", ref)

    def _actions(self) -> tuple[Action, ...]:
        others = self._snapshot, self._revert, self._clone, self._destroy_clone
        return (*(self._back_up,) * 5, *others)

    def _vms_with_disks(self) -> list[str]:
        pool = self._checks.pool
        return [x.ref for x in pool.vms.values() if not x.is_a_snapshot and disks_of(pool, x)]

    async def _back_up(self, _sr: str) -> None:
        if vms := self._filter_excluded(self._vms_with_disks()):
            await self._back_up_vm(self._rng.choice(vms))

    async def _back_up_vm(self, vm: str) -> None:
        call, purpose = self.session.call, SnapshotPurpose.BACKUP.value
        vm_uuid, older = await call("VM.get_uuid", vm), await call("VM.get_snapshots", vm)
        stale = self._data_checks.stale_values(vm_uuid)
        # Without a key, the pool would take this for the retry of an earlier, unanswered call.
        key = f"backup-{next(self._numbers)}"
        snapshot = await call("VM.create_working_snapshot", vm, purpose, STORE_UUID, False, key=key)
        stale &= self._data_checks.stale_values(vm_uuid)  # A revert may have come first.
        for vbd in await call("VM.get_VBDs", snapshot):
            image = await self._transfer(EXPORT_PATH, await call("VBD.get_VDI", vbd))
            if (value := content_from_bytes(image)) in stale:
                text = f"a backup of {vm_uuid} stores {value!r}, which its guest has overwritten"
                self._checks.fail(NO_STALE_DATA, text)
        for ref in older:
            if (found := self._checks.vm(ref)) and found.working_snapshot:
                await self._destroy_with_disks(ref)
