"""Simulated hosts that can migrate guests to another pool on the same machine.

Each pool's fabric is a directory. It behaves as described in fabric.py, except that a move between
two pools is not atomic. The guest is created at the destination, paused, before it is removed from
the source. If the agent is killed in between, both hosts have the guest, and the source's copy is
the one that runs.
"""

import asyncio
import dataclasses
import shutil
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from host_agent.core.control.migration_progress import MigrationStatistics
from host_agent.shell.ports.hypervisor import HostDescription
from host_agent.shell.qemu.vtpm_store import VtpmStore
from host_agent.shell.simulated.actions import require_running
from host_agent.shell.simulated.fabric import SimulatedFabric, after_arrival
from host_agent.shell.simulated.fabric_store import DirectoryStore, SimulatedDomain
from host_agent.shell.simulated.hypervisor import SCHEME, SimulatedHypervisor, linear_statistics
from host_agent.shell.simulated.images import IMAGE_PREFIX
from host_agent.shell.simulated.machine import SimulatedMachine, SimulatedTimings
from host_agent.shell.simulated.storage import DirectoryMapping, copy_content, disk_key
from shared.protocol.messages import MigrateDomain, StopMachine
from shared.protocol.migration import mirrored_disks
from shared.protocol.storage import CopyVtpm, StorageConfig
from shared.xenapi.errors import OperationNotAllowed, VmMigrateFailed

MIGRATION_STEPS: Final = 10


def open_disks(directory: Path) -> DirectoryMapping:
    """Return the simulated disks of the fabric in this directory."""
    return DirectoryMapping(directory.with_name(f"{directory.name}.disks"))


def images_directory(directory: Path) -> Path:
    """Return the directory for the data files of the disks of the fabric in this directory."""
    return directory.with_name(f"{directory.name}.images")


def ensure_vtpm_directory(directory: Path) -> Path:
    """Return the directory for the fabric's VTPM states, creating it if necessary."""
    found = directory.with_name(f"{directory.name}.vtpms")
    found.mkdir(parents=True, exist_ok=True)
    return found


def open_fabric(directory: Path) -> SimulatedFabric:
    """Return the fabric that is stored in this directory."""
    return SimulatedFabric(DirectoryStore(directory), disks=open_disks(directory))


class MachineWideHypervisor(SimulatedHypervisor):
    """A simulated host whose fabric is in `directory`, and that can migrate to other fabrics."""

    def __init__(
        self,
        directory: Path,
        host_name: str,
        *,
        timings: SimulatedTimings,
        machine: SimulatedMachine,
    ) -> None:
        self.fabric = open_fabric(directory)
        super().__init__(self.fabric, host_name, timings=timings, machine=machine)
        self._directory = directory
        self._name = host_name
        self._step_duration_s = timings.migrate_s / MIGRATION_STEPS
        # The completed fraction of each migration to another fabric.
        self._outgoing: dict[str, float] = {}
        # The file with the host's boot count, which serves as its boot ID.
        self._boot_count_file = directory.with_name(f"{directory.name}.boots") / host_name
        self._boot_count_file.parent.mkdir(parents=True, exist_ok=True)
        if not self._boot_count_file.exists():
            self._boot_count_file.write_text("1")

    async def describe(self) -> HostDescription:
        """Return the host's description, with a migration URI that contains its directory.

        The boot ID is the host's boot count, which is stored in a file.
        """
        uri = f"{SCHEME}{self._name}{self._directory}"
        return dataclasses.replace(
            await super().describe(), migrate_uri=uri, boot_id=self._boot_count_file.read_text()
        )

    async def reboot(self, wanted: StopMachine) -> None:
        """Simulate a reboot by stopping all guests and changing the boot ID.

        The agent keeps running. A request for an earlier boot ID has no effect.

        Raises:
            OperationNotAllowed: The request is for a power-off.
        """
        if not wanted.reboots:
            raise OperationNotAllowed("a simulated host can only be rebooted")
        if wanted.boot_id == self._boot_count_file.read_text():
            self.fabric.kill_host(self._name)
            self.fabric.revive_host(self._name)
            self._boot_count_file.write_text(str(int(wanted.boot_id) + 1))

    async def migrate(self, vm_uuid: str, incarnation: int, destination: MigrateDomain) -> None:
        """Migrate the domain within this fabric, or to the fabric that the URI names.

        A migration to another fabric takes `migrate_s`, and then moves the guest and
        copies its disks in one step. The guest arrives paused.

        Raises:
            VmBadPowerState: The incarnation is not running, or is paused.
            VmMigrateFailed: The migration was cancelled, or the destination cannot accept the
                domain.
        """
        host, _, path = destination.destination_uri.removeprefix(SCHEME).partition("/")
        if path in {"", str(self._directory).removeprefix("/")}:
            within = replace(destination, destination_uri=f"{SCHEME}{host}")
            await super().migrate(vm_uuid, incarnation, within)
            return
        try:
            for step in range(MIGRATION_STEPS):
                self._outgoing[vm_uuid] = step / MIGRATION_STEPS
                await asyncio.sleep(self._step_duration_s)
                if vm_uuid not in self._outgoing:
                    raise VmMigrateFailed(vm_uuid, self._name, host, "it was cancelled")
            guest = require_running(self.fabric.get(self._name, vm_uuid), vm_uuid, incarnation)
            self._hand_over(guest, Path(f"/{path}"), host, destination)
        finally:
            self._outgoing.pop(vm_uuid, None)

    async def migration_statistics(self, vm_uuid: str) -> MigrationStatistics | None:
        """Return the counters of a migration within this fabric or to another one."""
        if vm_uuid in self._outgoing and (domain := self.fabric.get(self._name, vm_uuid)):
            return linear_statistics(domain, self._outgoing[vm_uuid])
        return await super().migration_statistics(vm_uuid)

    async def copy_vtpm(self, copy: CopyVtpm) -> None:
        """Copy the current VTPM state of one VM to another."""
        await super().copy_vtpm(copy)
        VtpmStore(str(ensure_vtpm_directory(self._directory)), is_simulated=True).copy(copy)

    async def discard_vtpm(
        self, vm_uuid: str, storage: StorageConfig | None = None, *, is_copy: bool = False
    ) -> None:
        """Remove the state of a VM's TPM."""
        await super().discard_vtpm(vm_uuid, storage, is_copy=is_copy)
        VtpmStore(str(ensure_vtpm_directory(self._directory))).remove(vm_uuid, storage)

    async def cancel_migration(self, vm_uuid: str, *, is_forced: bool = False) -> None:
        """Abort a migration before its hand-over."""
        self._outgoing.pop(vm_uuid, None)
        await super().cancel_migration(vm_uuid, is_forced=is_forced)

    def _hand_over(
        self, guest: SimulatedDomain, directory: Path, host: str, destination: MigrateDomain
    ) -> None:
        """Move a guest and its disks to `host` in the fabric at `directory`, paused.

        The guest gets the NICs of `destination`. Only the writable disks in `destination.disks` are
        copied, and their sources are not deleted.

        Raises:
            VmMigrateFailed: `host` has no power, or already has a started domain of the VM.
        """
        remote, vm_uuid = open_fabric(directory), guest.config.vm_uuid
        found = remote.get(host, vm_uuid)
        if remote.is_dead(host) or (found is not None and found.domid >= 0):
            raise VmMigrateFailed(
                vm_uuid, self._name, host, "the destination cannot accept the domain"
            )
        old = {disk.device: disk for disk in guest.config.disks}
        for disk in mirrored_disks(destination.disks):
            source, target = disk_key(self._name, old[disk.device]), disk_key(host, disk)
            content = copy_content(
                open_disks(self._directory), source, target, open_disks(directory)
            )
            if content.startswith(IMAGE_PREFIX):
                name = content.removeprefix(IMAGE_PREFIX)
                images_directory(directory).mkdir(exist_ok=True)
                shutil.copyfile(
                    images_directory(self._directory) / name, images_directory(directory) / name
                )
        config = replace(guest.config, nics=destination.nics)
        leaving = replace(guest, config=config, moves_disks=destination.disks)
        remote.put(host, after_arrival(leaving))
        self._change(vm_uuid, lambda _: None)
