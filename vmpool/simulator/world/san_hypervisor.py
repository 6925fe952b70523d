"""A simulated hypervisor that opens volumes as QEMU does: only active ones, and with real I/O."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from msgspec.structs import replace

from host_agent.shell.ports.hypervisor import (
    CopyDisks,
    DiskJob,
    GrowDisk,
    LiveChange,
    MergeDisk,
    MirrorDisk,
)
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.fabric_store import SimulatedDomain
from host_agent.shell.simulated.storage import SimulatedDisk, copy_content, disk_key
from shared.protocol.codec import decode, encode
from shared.protocol.messages import DomainConfig, DomainObservation, DomainState, MigrateDomain
from shared.xenapi.errors import SrBackendFailure, VmMigrateFailed
from vmpool.simulator.memory.san import Initiator
from vmpool.simulator.world.ports import WorldHypervisor
from vmpool.simulator.world.san_guests import SanGuests


class SanHypervisor(WorldHypervisor):
    """The hypervisor of a host in a simulation with a SAN.

    A call that changes a guest's disks first waits for the guest's queued writes.
    """

    def __init__(
        self,
        fabric: SimulatedFabric,
        host_name: str,
        *,
        initiator: Initiator,
        guests: SanGuests,
        **options: Any,
    ) -> None:
        super().__init__(fabric, host_name, **options)
        self._initiator, self._guests, self._disks = initiator, guests, initiator.san.disks
        guests.forget_agent(host_name)

    def _start_domain(self, config: DomainConfig, state: DomainState) -> SimulatedDomain | None:
        with _as_backend_failure():
            self._access(self._guests.volumes_of(self._host, config.disks))
        return super()._start_domain(config, state)

    async def change(self, vm_uuid: str, incarnation: int, change: LiveChange) -> DomainObservation:
        async with self._guests.drain(self._host, vm_uuid):
            return await super().change(vm_uuid, incarnation, change)

    def _assert_destination_ready(
        self, domain: SimulatedDomain, target: str, destination: MigrateDomain
    ) -> None:
        super()._assert_destination_ready(domain, target, destination)
        disks = {x.device: x for x in (*domain.config.disks, *destination.disks)}.values()
        wanted, other = self._guests.volumes_of(target, disks), self._initiator.san.hosts[target]
        can_open = not wanted or (other.is_reachable and wanted.keys() <= other.mappings.keys())
        if not can_open or self._guests.has_queued_writes(self._host, domain.config.vm_uuid):
            reason = "a disk cannot be flushed on the source, or opened on the destination"
            raise VmMigrateFailed(domain.config.vm_uuid, self._host, target, reason)

    def _finish_disk_job(self, domain: SimulatedDomain, job: DiskJob) -> None:
        sources = {disk.device: disk_key(self._host, disk) for disk in domain.config.disks}
        with _as_backend_failure():
            match job:
                case CopyDisks(targets=targets):
                    for target in targets:
                        key = disk_key(self._host, replace(target, is_shared=True))
                        if self._write(key):
                            copy_content(self._disks, sources[target.device], key)
                case MirrorDisk(disk=disk):
                    self._write(disk_key(self._host, disk))
                case MergeDisk(is_pull=False):
                    self._write(f"{sources[job.device].rpartition('|')[0]}|{job.base}")
                case GrowDisk(device=device, size=size) if self._write(sources[device]):
                    image = decode(self._disks[sources[device]], SimulatedDisk)
                    self._disks[sources[device]] = encode(
                        replace(image, size=max(size, image.size))
                    )
                case _:
                    pass
        super()._finish_disk_job(domain, job)

    def _write(self, key: str) -> bool:
        """Write to the image `key` if it is in a volume, and return whether it is."""
        volumes = dict.fromkeys(self._initiator.san.volumes_among([key]), True)
        self._access(volumes)
        if volumes and not self._initiator.mapping(key).writer:
            with self._initiator.open_volumes(volumes):
                pass
        return bool(volumes)

    def _access(self, volumes: dict[str, bool]) -> None:
        """Read the volumes, and write the writable ones. Raise OSError if that is impossible now."""
        for key, writes in volumes.items():
            mapping = self._initiator.mapping(key)
            if not self._initiator.is_reachable:
                raise OSError("no path to the LUN responds")
            if writes:
                self._initiator.write(mapping.lun)


@contextmanager
def _as_backend_failure() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise SrBackendFailure("", "", str(error)) from error
