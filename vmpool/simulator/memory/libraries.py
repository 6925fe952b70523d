"""ISO libraries and NFS mounts for simulated hosts, which never touch the real ones."""

from host_agent.shell.ports.storage import Storage
from host_agent.shell.storage.iso_libraries import IsoLibraries
from host_agent.shell.storage.shares import NfsMounts
from shared.hardware.host_conditions import Failure
from shared.protocol.storage import ConfiguredStorage, DiskSpec, StorageConfig, StorageObservation
from shared.xenapi.errors import SrBackendFailure
from vmpool.simulator.memory.impairments import Component, Impairments


class MemoryLibraries(IsoLibraries):
    """ISO libraries that list no files. A real pool's ISO images are disks in `storage`."""

    def __init__(self, storage: Storage, impairments: Impairments) -> None:
        super().__init__()
        self._storage, self._impairments = storage, impairments

    async def attach(self, storage: StorageConfig, *, is_new: bool) -> StorageObservation:
        return StorageObservation(physical_size=0, physical_utilisation=0)

    async def detach(self, storage: StorageConfig) -> str:
        return ""

    async def check(self, storage: StorageConfig) -> None:
        await self._impairments.wait((Component.STORAGE,))
        if self._impairments.has(Component.STORAGE, Failure.FAILS):
            raise SrBackendFailure("", "", "the simulated storage has failed")

    async def create(self, spec: DiskSpec) -> StorageObservation:
        raise SrBackendFailure("", "", "a simulated ISO library accepts no uploads")

    async def delete(
        self, storage: StorageConfig, location: str, *, is_incomplete: bool
    ) -> StorageObservation:
        return await self._storage.delete(storage, location)

    async def scan(self) -> tuple[ConfiguredStorage, ...]:
        return ()


class MemoryMounts(NfsMounts):
    """NFS shares that need no mounting."""

    async def plug(self, storage: StorageConfig) -> None:
        pass

    async def unplug(self, storage: StorageConfig) -> str:
        return ""

    async def release(self, storage: StorageConfig) -> None:
        pass
