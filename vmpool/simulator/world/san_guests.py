"""The I/O of simulated guests whose disks are volumes on the SAN.

A domain's process keeps all volumes of its disk chains open. Each running guest regularly reads its
writable disks, compares them with its last write, and writes a new value. A write that cannot reach
the array stays queued even if the guest is killed. A write that fails pauses the guest.
"""

import asyncio
import errno
from collections import Counter
from collections.abc import AsyncIterator, Callable, Container, Iterable
from contextlib import asynccontextmanager, suppress
from itertools import count
from typing import Final, NamedTuple

from host_agent.shell.simulated.fabric import SimulatedFabric, after_disk_error
from host_agent.shell.simulated.fabric_store import SimulatedDomain
from host_agent.shell.simulated.storage import (
    disk_key,
    read_chain,
    read_content,
)
from shared.protocol.messages import DomainConfig, DomainState
from shared.protocol.storage import DiskConfig
from shared.storage.disk_images import RAW
from shared.xenapi.errors import VdiMissing
from vmpool.simulator.memory.images import uniform_content, write_content
from vmpool.simulator.memory.lvm import PREVIOUS_CONTENT
from vmpool.simulator.memory.san import POLL_INTERVAL_S, DeviceMapping, Initiator, MemorySan
from vmpool.simulator.world.ports import WatchedStore
from vmpool.simulator.world.processes import WORLD

WRITE_INTERVAL_S: Final = 1.0
# The writer of a disk that several guests may write.
SHARING_GUESTS: Final = "guests that share the disk"


class GuestDisk(NamedTuple):
    """A disk of one incarnation, which stays the same through snapshots and migrations."""

    incarnation: int
    device: str
    sr_location: str


class SanGuests:
    """The guests of all hosts, as users of the SAN.

    Attributes:
        on_wrong_data: Receives a description of each read or write that has harmed a guest.
        on_late_write: Receives the host of each write that arrives after its guest has ended.
        excluded: The UUIDs of the VMs whose data another check writes and verifies.
    """

    def __init__(self, san: MemorySan, fabric: SimulatedFabric, store: WatchedStore) -> None:
        self.on_wrong_data: Callable[[str], None] = lambda _text: None
        self.on_late_write: Callable[[str], None] = lambda _host: None
        self.excluded: Container[str] = ()
        # By storage key, the size that a volume needs before its guest can write again.
        self._needed_bytes: dict[str, int] = {}
        self._san, self._fabric, self._store = san, fabric, store
        self._values = count(1)
        self._last_written: dict[str, dict[GuestDisk, str]] = {}
        # By (host, VM): the numbers of queued writes, and of hypervisor calls that wait for them.
        self._queued: Counter[tuple[str, str]] = Counter()
        self._draining: Counter[tuple[str, str]] = Counter()
        san.guest_volumes = self.open_volumes

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Make the guests write until the simulation ends."""
        loop.create_task(self._write_regularly(), context=WORLD.copy())

    def open_volumes(self, host: str) -> dict[str, bool]:
        """Return the volumes that the host's domains have open, each with whether it is written."""
        volumes: dict[str, bool] = {}
        for domain in self._store.domains(host):
            # This read removes the incoming copy of a migration that has failed.
            current = self._fabric.get(host, domain.config.vm_uuid)
            if current is not None and (current.domid >= 0 or current.comes_from):
                for key, writes in self.volumes_of(host, _opened_disks(current)).items():
                    volumes[key] = writes or volumes.get(key, False)
        return volumes

    def volumes_of(self, host: str, disks: Iterable[DiskConfig]) -> dict[str, bool]:
        """Return the volumes in the chains of these disks, each with whether a guest writes it."""
        volumes: dict[str, bool] = {}
        for disk in disks:
            if self._san.volumes_among([key := disk_key(host, disk)]):
                with suppress(VdiMissing):
                    volumes = dict.fromkeys(read_chain(self._san.disks, key), False) | volumes
                volumes[key] = not (disk.read_only or disk.is_cdrom)
        return volumes

    def on_domains_changed(self, vm_uuid: str) -> None:
        """Open the volumes of a VM's domains. Call this after every change of these domains."""
        present = set()
        for name, domain in self._store.find(vm_uuid):
            if domain.domid < 0 or name not in self._san.hosts:
                continue
            host = self._san.hosts[name]
            for key in self.volumes_of(name, domain.config.disks).keys() - host.mappings.keys():
                self.on_wrong_data(f"{vm_uuid} on {name} uses the inactive volume {key}")
            writable = self._writable_disks(host, domain)
            if domain.has_run:
                self._close_flushed(domain, [mapping for _, mapping in writable])
            for disk, mapping in writable:
                present.add(_identify(domain, disk))
                # A domain that arrives by migration takes over its images when it resumes.
                if domain.has_run or domain.domid % 1_000 == 0:
                    self._open(host, domain, disk, mapping)
        known = self._last_written.get(vm_uuid, {})
        self._last_written[vm_uuid] = {x: value for x, value in known.items() if x in present}

    def _open(
        self, host: Initiator, domain: SimulatedDomain, disk: DiskConfig, mapping: DeviceMapping
    ) -> None:
        host.open_for_writing(mapping, SHARING_GUESTS if disk.is_sharable else _name(domain.config))

    def _close_flushed(self, domain: SimulatedDomain, in_use: list[DeviceMapping]) -> None:
        """Close the volumes that a running guest has left, in a migration or for an overlay."""
        for host in self._san.hosts.values():
            for mapping in host.mappings.values():
                if mapping.writer == _name(domain.config) and not mapping.users:
                    mapping.writer = mapping.writer if mapping in in_use else ""

    def fill_volumes(self, host: Initiator) -> None:
        """Make the writes of the host's guests fail until their volumes have been extended."""
        for key, writes in self.open_volumes(host.name).items():
            if writes and key in host.mappings and not key.endswith(f".{RAW}"):
                self._needed_bytes[key] = host.mappings[key].volume.size + 1

    def has_queued_writes(self, host: str, vm_uuid: str) -> bool:
        """Return whether a write of the VM has not reached the array yet."""
        return bool(self._queued[host, vm_uuid])

    @asynccontextmanager
    async def drain(self, host: str, vm_uuid: str) -> AsyncIterator[None]:
        """Wait for the guest's queued writes, and prevent new writes while the block runs."""
        self._draining[host, vm_uuid] += 1
        try:
            while self._queued[host, vm_uuid]:  # noqa: ASYNC110 - the writes poll too
                await asyncio.sleep(POLL_INTERVAL_S)
            yield
        finally:
            self._draining[host, vm_uuid] -= 1

    def forget_agent(self, host: str) -> None:
        """End the `drain` blocks of an agent that has died."""
        for key in [key for key in self._draining if key[0] == host]:
            del self._draining[key]

    async def _write_regularly(self) -> None:
        while True:
            await asyncio.sleep(WRITE_INTERVAL_S)
            for host in self._san.hosts.values():
                if host.mappings and not self._store.is_dead(host.name):
                    for domain in self._fabric.domains(host.name):
                        if domain.config.vm_uuid not in self.excluded:
                            self._use_disks(host, domain)

    def _use_disks(self, host: Initiator, domain: SimulatedDomain) -> None:
        guest = host.name, domain.config.vm_uuid
        if domain.state is not DomainState.RUNNING or domain.is_frozen or self._queued[guest]:
            return
        for disk, mapping in self._writable_disks(host, domain):
            if host.is_reachable and mapping.lun.accepts(host.name):
                self._verify(domain, disk, mapping)
            elif domain.moves_to:
                self._fabric.abort_migration(*guest)  # QEMU cannot flush the disk.
            if not self._draining[guest]:
                self._queue_write(host, domain, disk, mapping)

    def _verify(self, domain: SimulatedDomain, disk: DiskConfig, mapping: DeviceMapping) -> None:
        guest = _name(domain.config)
        expected = self._last_written.get(domain.config.vm_uuid, {}).get(_identify(domain, disk))
        try:
            found = read_content(self._san.disks, mapping.key)
        except VdiMissing as error:
            found = f"the error {error}"
        else:
            if found != PREVIOUS_CONTENT and (expected in {None, found} or disk.is_sharable):
                return
        self.on_wrong_data(f"{guest} wrote {expected!r} to {mapping.name}, and reads {found!r}")

    def _queue_write(
        self, host: Initiator, domain: SimulatedDomain, disk: DiskConfig, mapping: DeviceMapping
    ) -> None:
        guest = host.name, domain.config.vm_uuid

        def deliver() -> None:
            if mapping.volume.size < self._needed_bytes.get(mapping.key, 0):
                raise OSError(errno.ENOSPC, "the volume is full")
            if self._current(host, domain) is None:
                self.on_late_write(host.name)
            host.write(mapping.lun)
            self._apply_write(host, domain, disk, mapping)

        async def write() -> None:
            try:
                await host.reach_array()
                deliver()
            except OSError as error:
                self._pause(host, domain, disk, is_full=error.errno == errno.ENOSPC)

        def finish(_task: object) -> None:
            mapping.users -= 1
            self._queued[guest] -= 1

        self._open(host, domain, disk, mapping)
        mapping.users += 1
        self._queued[guest] += 1
        host.spawn(write()).add_done_callback(finish)

    def _apply_write(
        self, host: Initiator, domain: SimulatedDomain, disk: DiskConfig, mapping: DeviceMapping
    ) -> None:
        value = uniform_content(f"write{next(self._values)}")
        if mapping.key in self._san.disks:
            write_content(self._san.disks, mapping.key, value)
        if self._current(host, domain) is not None:
            self._last_written.setdefault(domain.config.vm_uuid, {})[_identify(domain, disk)] = (
                value
            )
        elif not disk.is_sharable:
            for name in (x for x in self._san.hosts if mapping.key in self.open_volumes(x)):
                self.on_wrong_data(
                    f"a write of {_name(domain.config)} arrives from {host.name} after the guest "
                    f"has ended, while a guest on {name} uses {mapping.name}"
                )

    def _pause(
        self, host: Initiator, domain: SimulatedDomain, disk: DiskConfig, *, is_full: bool
    ) -> None:
        current = self._current(host, domain)
        if current is not None and not current.is_frozen:
            paused = after_disk_error(current, disk.device, is_full=is_full)
            self._fabric.change(host.name, domain.config.vm_uuid, lambda _domain: paused)
            self._fabric.abort_migration(host.name, domain.config.vm_uuid)

    def _current(self, host: Initiator, domain: SimulatedDomain) -> SimulatedDomain | None:
        """Return the current state of the domain, or None if its process has ended."""
        current = self._fabric.get(host.name, domain.config.vm_uuid)
        return current if current is not None and current.domid == domain.domid else None

    def _writable_disks(
        self, host: Initiator, domain: SimulatedDomain
    ) -> list[tuple[DiskConfig, DeviceMapping]]:
        disks = (x for x in domain.config.disks if not (x.read_only or x.is_cdrom))
        found = ((disk, host.mappings.get(disk_key(host.name, disk))) for disk in disks)
        return [(disk, mapping) for disk, mapping in found if mapping is not None]


def _name(config: DomainConfig) -> str:
    return f"incarnation {config.incarnation} of {config.vm_uuid}"


def _identify(domain: SimulatedDomain, disk: DiskConfig) -> GuestDisk:
    return GuestDisk(domain.config.incarnation, disk.device, disk.source.rpartition("/")[0])


def _opened_disks(domain: SimulatedDomain) -> Iterable[DiskConfig]:
    """Return the disks that a domain has open. An incoming copy has those of the destination."""
    disks = (*domain.config.disks, *(domain.moves_disks if domain.comes_from else ()))
    return {disk.device: disk for disk in disks}.values()
