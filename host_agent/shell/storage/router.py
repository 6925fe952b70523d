"""Routes storage calls by the SR's type: a table has the driver for each type."""

import dataclasses
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from functools import partial
from typing import Concatenate, cast

from msgspec.structs import replace

from host_agent.shell.ports.storage import Storage
from host_agent.shell.storage.ceph.session import CephSession
from host_agent.shell.storage.pool_coordinator import PoolCoordinator
from shared.images.control import CommandControl
from shared.images.options import ImageOptions
from shared.images.qemu_img import ImageResolver
from shared.protocol.storage import DiskSpec, StorageConfig, StorageObservation
from shared.storage.sr_types import SrDriver
from shared.xenapi.errors import SrUnknownDriver


def _route[**P, T](
    method: Callable[Concatenate[Storage, StorageConfig, P], T],
) -> Callable[Concatenate[StorageRouter, StorageConfig, P], T]:
    """Return a method that forwards a `Storage` method to the driver for the SR's type."""

    def call(router: StorageRouter, sr: StorageConfig, /, *args: P.args, **named: P.kwargs) -> T:
        return cast("T", getattr(router._driver_for(sr), method.__name__)(sr, *args, **named))

    return call


class StorageRouter:
    """The `Storage` implementation of a real host, which dispatches by the SR's type.

    `drivers` has a constructor for each driver. Its argument resolves the source of a copy, which
    may be in an SR of another type. With a `coordinator`, the images of SRs in Ceph are claimed
    from the leader, and their writers are recorded (docs/design/leases-and-fencing.md#ceph).
    """

    add_blocks = _route(Storage.add_blocks)
    scan = _route(Storage.scan)
    read_generation = _route(Storage.read_generation)
    replace_generation = _route(Storage.replace_generation)
    read_marks = _route(Storage.read_marks)
    set_mark = _route(Storage.set_mark)
    measure = _route(Storage.measure)
    extend = _route(Storage.extend)
    shrink = _route(Storage.shrink)
    delete = _route(Storage.delete)
    claim_space = _route(Storage.claim_space)
    merge = _route(Storage.merge)
    finish_merge = _route(Storage.finish_merge)
    reserve = _route(Storage.reserve)
    commit_reserved = _route(Storage.commit_reserved)
    find = _route(Storage.find)
    staging_directory = _route(Storage.staging_directory)

    def __init__(
        self,
        drivers: Mapping[SrDriver, Callable[[ImageResolver], Storage]],
        coordinator: PoolCoordinator | None = None,
    ) -> None:
        self._coordinator = coordinator
        self._drivers = {name: create(self.image_options) for name, create in drivers.items()}

    def _driver_for(self, storage: StorageConfig) -> Storage:
        if (driver := self._drivers.get(storage.kind.driver)) is None:
            raise SrUnknownDriver(storage.type)
        return driver

    def _ceph_session(self, storage: StorageConfig) -> CephSession | None:
        return self._coordinator.ceph_session(storage) if self._coordinator else None

    async def attach(self, storage: StorageConfig, *, is_new: bool) -> StorageObservation:
        """Attach the SR, and begin to report its open RBD images, if it has any."""
        observation = await self._driver_for(storage).attach(storage, is_new=is_new)
        if session := self._ceph_session(storage):
            session.storage, session.is_detached = storage, False
        return observation

    async def detach(self, storage: StorageConfig, *, is_final: bool) -> None:
        """Detach the SR."""
        await self._driver_for(storage).detach(storage, is_final=is_final)
        if session := self._ceph_session(storage):
            session.is_detached = True

    async def check(self, storage: StorageConfig) -> None:
        """Check that the SR responds. This also resumes the session of an earlier agent."""
        self._ceph_session(storage)
        await self._driver_for(storage).check(storage)

    @asynccontextmanager
    async def activate(
        self, storage: StorageConfig, volumes: Mapping[str, bool], *, is_exclusive: bool = False
    ) -> AsyncIterator[None]:
        """Let processes on this host open the images while the block runs."""
        driver, session = self._driver_for(storage), self._ceph_session(storage)
        async with (
            session.activate(volumes) if session else nullcontext(),
            driver.activate(storage, volumes, is_exclusive=is_exclusive),
        ):
            yield

    async def resize(
        self, storage: StorageConfig, location: str, *, image_format: str, size: int
    ) -> StorageObservation:
        """Grow a disk to at least `size` bytes."""
        await self._fence_old_writers(storage, location)
        driver = self._driver_for(storage)
        return await driver.resize(storage, location, image_format=image_format, size=size)

    async def _fence_old_writers(self, storage: StorageConfig, location: str) -> None:
        """Blocklist a dead host's clients of an RBD image, before `rbd` takes the image's lock.

        librbd would blocklist the lock's owner for an hour, and Ceph cannot extend that entry.
        """
        if session := self._ceph_session(storage):
            async with session.activate({location: False}):
                return

    async def record_writers(self, storage: StorageConfig, volumes: Collection[str]) -> None:
        """Return when the pool could fence the processes that have these images open."""
        if session := self._ceph_session(storage):
            await session.record(volumes)

    async def image_options(
        self, storage: StorageConfig, location: str, image_format: str, layers: tuple[str, ...] = ()
    ) -> ImageOptions:
        """Return the options with which QEMU's tools open the disk."""
        driver = self._driver_for(storage)
        options = await driver.image_options(storage, location, image_format, layers)
        if self._ceph_session(storage) is None:
            return options
        record = partial(self.record_writers, storage, (location,))
        return dataclasses.replace(options, record_writer=record)

    async def deactivate_idle(self) -> bool:
        """Deactivate the unused volumes of all drivers, and return whether any remains active."""
        if self._coordinator is not None:
            self._coordinator.refresh_ceph_sessions()
        remaining = [await driver.deactivate_idle() for driver in self._drivers.values()]
        return any(remaining)

    async def empty(self, disk: DiskSpec, control: CommandControl) -> ImageOptions:
        """Discard a disk's content, and return the options with which to write it."""
        return await self._driver_for(disk.storage).empty(disk, control)

    async def create_disks(
        self, specs: tuple[DiskSpec, ...], control: CommandControl
    ) -> StorageObservation:
        """Create the specified disks, one SR at a time, and roll all of them back on a failure.

        The result lists the disks of all SRs, with the sizes of the first disk's SR.
        """
        observations: list[StorageObservation] = []
        groups = _group_by_sr(specs)
        try:
            for number, group in enumerate(groups):
                part = control.part(number, len(groups))
                async with AsyncExitStack() as holds:
                    for spec in group:
                        if spec.is_linked and not spec.is_live:
                            await self._fence_old_writers(spec.storage, spec.source)
                        if spec.is_full_copy and spec.source_storage is not None:
                            chain = dict.fromkeys((spec.source, *spec.source_layers), False)
                            await holds.enter_async_context(
                                self.activate(spec.source_storage, chain)
                            )
                    driver = self._driver_for(group[0].storage)
                    observations.append(await driver.create_disks(group, part))
        except Exception:  # Not on an asyncio cancellation: the next agent resumes the command.
            await self.roll_back_disks(specs)
            raise
        return _combine(observations)

    async def capture(self, spec: DiskSpec) -> None:
        """Preserve the current content of a linked disk's source."""
        await self._driver_for(spec.storage).capture(spec)

    async def stage(self, spec: DiskSpec) -> str:
        """Create an empty draft image for a hypervisor to fill, and return its path."""
        return await self._driver_for(spec.storage).stage(spec)

    async def commit_staged(self, spec: DiskSpec) -> None:
        """Turn the completely written draft from `stage` into the specified disk."""
        await self._driver_for(spec.storage).commit_staged(spec)

    async def roll_back_disks(self, specs: tuple[DiskSpec, ...]) -> None:
        """Remove the specified disks, complete or not, and restore unused sources of clones."""
        for group in _group_by_sr(specs):
            await self._driver_for(group[0].storage).roll_back_disks(group)

    async def has_all(self, specs: tuple[DiskSpec, ...]) -> bool:
        """Return whether all these disks exist."""
        for group in _group_by_sr(specs):
            if not await self._driver_for(group[0].storage).has_all(group):
                return False
        return True

    async def observe_disks(self, specs: tuple[DiskSpec, ...]) -> StorageObservation:
        """Return the state of the specified disks, with the sizes of the first disk's SR."""
        groups = _group_by_sr(specs)
        return _combine(
            [await self._driver_for(group[0].storage).observe_disks(group) for group in groups]
        )


def _group_by_sr(specs: tuple[DiskSpec, ...]) -> list[tuple[DiskSpec, ...]]:
    groups: dict[str, list[DiskSpec]] = {}
    for spec in specs:
        groups.setdefault(spec.storage.sr_uuid, []).append(spec)
    return [tuple(group) for group in groups.values()]


def _combine(observations: list[StorageObservation]) -> StorageObservation:
    """Return one observation with the disks of all observations, and the first SR's sizes."""
    return replace(
        observations[0],
        disks=tuple(disk for observation in observations for disk in observation.disks),
    )
