"""An in-memory SAN: the LUNs of one array, and the kernel of each host that uses them.

The model protects nothing that a real SAN does not protect:

- A request that cannot reach the array is queued in the kernel. It outlives the process that has
  issued it, and arrives when the paths return. Only a power cut discards it.
- A LUN refuses a write only if it has a reservation, and the host has no key.
- A mapping keeps the extents that its volume had at the activation, whatever happens to the volume.
- A change of LVM metadata overwrites the changes that other hosts have made since it was read.

The images in the volumes are entries of the mapping that also holds the simulated files.
"""

import asyncio
import errno
from collections.abc import Callable, Coroutine, Iterable, Iterator, MutableMapping
from contextlib import ExitStack, contextmanager
from contextvars import Context
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Final, TypeVar

from shared.protocol.storage import StorageConfig
from shared.storage.luns import SHARED_GROUP_PREFIX
from shared.xenapi.errors import SrBackendFailure
from vmpool.simulator.memory.stall import StorageStall

T = TypeVar("T")

EXTENT_BYTES: Final = 4 << 20
LUN_BYTES: Final = 1 << 40
PORTALS: Final = ("192.0.2.10:3260", "192.0.2.11:3260")
TARGET_NAME: Final = "iqn.2024-04.example.simulated:array"
# The time for which multipath queues requests after the last path has failed.
QUEUE_TIMEOUT_S: Final = 30.0
POLL_INTERVAL_S: Final = 0.2
_VOLUME_PREFIX: Final = f"/dev/{SHARED_GROUP_PREFIX}"


@dataclass(frozen=True, slots=True, kw_only=True)
class LogicalVolume:
    """A volume in the metadata. `serial` distinguishes volumes that had the same name."""

    serial: int
    extents: tuple[range, ...]
    tags: tuple[str, ...] = ()

    @property
    def size(self) -> int:
        """The size in bytes."""
        return sum(map(len, self.extents)) * EXTENT_BYTES

    def contains(self, other: LogicalVolume) -> bool:
        """Return whether `other` is this volume, and has no extent that this version lacks."""
        return self.serial == other.serial and all(
            any(own.start <= part.start and part.stop <= own.stop for own in self.extents)
            for part in other.extents
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeGroup:
    """One version of the LVM metadata on a LUN."""

    name: str
    extent_count: int
    volumes: dict[str, LogicalVolume] = field(default_factory=dict)

    def free_extents(self) -> Iterator[range]:
        """Yield the runs of unallocated extents, in ascending order."""
        used = (part for volume in self.volumes.values() for part in volume.extents)
        start = 0
        for part in (*sorted(used, key=lambda x: x.start), range(self.extent_count, 0)):
            if start < part.start:
                yield range(start, part.start)
            start = part.stop


@dataclass(slots=True, kw_only=True, eq=False)
class MemoryLun:
    """A LUN. `keys` holds the registered key of each host, by the host's name."""

    scsi_id: str
    size: int = LUN_BYTES
    has_reservations: bool = True
    keys: dict[str, int] = field(default_factory=dict)
    is_reserved: bool = False
    has_lost_keys: bool = False
    group: VolumeGroup | None = None

    @property
    def device(self) -> str:
        """The path of the multipath device on every host."""
        return f"/dev/mapper/{self.scsi_id}"

    def accepts(self, host: str) -> bool:
        """Return whether a write of this host would succeed."""
        return not self.is_reserved or host in self.keys

    def remove_key(self, key: int) -> None:
        """Remove a key. The reservation ends with the last key."""
        self.keys = {host: own for host, own in self.keys.items() if own != key}
        self.is_reserved &= bool(self.keys)


@dataclass(slots=True, kw_only=True, eq=False)
class DeviceMapping:
    """A host's mapping of an active volume.

    Attributes:
        volume: The volume as it was when the host last read the metadata.
        users: The number of tools and queued requests that have the mapping open.
        writer: The guest or tool whose writes through this mapping may be unfinished, or "".
    """

    lun: MemoryLun
    group: str
    name: str
    volume: LogicalVolume
    users: int = 0
    writer: str = ""

    @property
    def key(self) -> str:
        """The storage key of the volume's image."""
        return image_key(self.group, self.name)


def image_key(group: str, name: str) -> str:
    """Return the storage key of the image in a volume."""
    return f"/dev/{group}|{name}"


class SanObserver:
    """Receives the steps that can damage data. The default methods ignore them."""

    def on_open_for_writing(self, host: Initiator, mapping: DeviceMapping, writer: str) -> None:
        """Observe that a guest or a tool opens a volume, before `mapping.writer` is set."""

    def on_write(self, host: Initiator, lun: MemoryLun) -> None:
        """Observe a write that the LUN accepts."""

    def on_metadata_read(self, host: Initiator, lun: MemoryLun) -> None:
        """Observe that an LVM process has read the metadata that it will change."""

    def on_metadata_written(self, host: Initiator, lun: MemoryLun, *, is_stale: bool) -> None:
        """Observe new metadata. If `is_stale`, it has overwritten the change of another host."""

    def on_register(self, host: Initiator, lun: MemoryLun) -> None:
        """Observe that a host without a key has registered one."""

    def on_preempt(self, host: Initiator, lun: MemoryLun, victim: str) -> None:
        """Observe that `host` is about to remove the key of the host `victim`."""


class MemorySan:
    """One array with its hosts. `disks` is the mapping that holds the images.

    Attributes:
        guest_volumes: Returns the storage keys of the images that a host's guests have open, each
            with whether it is open for writing.
    """

    def __init__(self, disks: MutableMapping[str, bytes]) -> None:
        self.disks = disks
        self.luns: dict[str, MemoryLun] = {}
        self.hosts: dict[str, Initiator] = {}
        self.serials = count(1)
        self.observer = SanObserver()
        self.guest_volumes: Callable[[str], dict[str, bool]] = lambda _host: {}

    def volumes_among(self, keys: Iterable[str]) -> dict[str, bool]:
        """Return the storage keys that belong to volumes, each marked as read-only."""
        return {key: False for key in keys if self.luns and key.startswith(_VOLUME_PREFIX)}

    def add_lun(self, scsi_id: str, *, has_reservations: bool = True) -> MemoryLun:
        """Create and return an empty LUN that all hosts can reach."""
        lun = self.luns[scsi_id] = MemoryLun(scsi_id=scsi_id, has_reservations=has_reservations)
        return lun

    def add_host(self, name: str, stall: StorageStall | None = None) -> Initiator:
        """Create and return a host. During a `stall`, its requests are queued without a limit."""
        host = self.hosts[name] = Initiator(self, name, stall or StorageStall())
        return host


class Initiator:
    """The kernel of one host: its sessions, its paths, its mappings and its queued requests.

    Attributes:
        sessions: The connected SRs, by the SCSI id of their LUN.
        mappings: The active volumes, by the storage key of their image.
        access_modes: The values of `Lvm.record_access`, by the same keys.
        changes: The LUNs whose metadata an LVM process on this host has read, and will write.
        lvm_processes: The volume group of each process that may change metadata or mappings.
        failed_paths: One entry for each fault of a path, which is named by its portal.
        lvm_stall: Blocks LVM processes between their read and their write of the metadata.
        request_stall: Holds all requests back, without a time limit.
    """

    def __init__(self, san: MemorySan, name: str, stall: StorageStall) -> None:
        self.san, self.name = san, name
        self.access_modes: dict[str, bool] = {}
        self.iqn = f"iqn.2024-04.example.simulated:{name}"
        self.sessions: dict[str, StorageConfig] = {}
        self.mappings: dict[str, DeviceMapping] = {}
        self.changes: list[MemoryLun] = []
        self.lvm_processes: list[str] = []
        self.lvm_locks: dict[str, asyncio.Lock] = {}
        self.failed_paths: list[str] = []
        self.lvm_stall, self.request_stall, self._stall = StorageStall(), StorageStall(), stall
        self._paths_lost_at = 0.0
        self._agent_tools: list[ExitStack] = []
        self._tasks: list[asyncio.Task[Any]] = []

    @property
    def has_path(self) -> bool:
        """Whether multipath considers any path usable."""
        return not self.failed_paths or any(x not in self.failed_paths for x in PORTALS)

    @property
    def is_reachable(self) -> bool:
        """Whether a request would reach the array now."""
        return self.has_path and not (self._stall.is_active or self.request_stall.is_active)

    def fail_paths(self, portals: tuple[str, ...] = PORTALS) -> Callable[[], None]:
        """Make paths fail, and return the function that restores them."""
        if self.has_path:
            self._paths_lost_at = asyncio.get_running_loop().time()
        self.failed_paths += portals

        def restore() -> None:
            for portal in portals:
                self.failed_paths.remove(portal)

        return restore

    def power_off(self) -> None:
        """Discard the sessions, mappings, processes and requests. The host's keys remain."""
        for task in self._tasks:
            task.cancel()
        self.sessions, self.mappings, self.lvm_locks = {}, {}, {}
        self.changes, self.lvm_processes, self.access_modes = [], [], {}

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a process or a request that outlives its caller, and ends with a power cut."""
        task = asyncio.get_running_loop().create_task(work, context=Context())
        self._tasks.append(task)
        task.add_done_callback(self._reap, context=Context())
        return task

    def _reap(self, task: asyncio.Task[Any]) -> None:
        self._tasks.remove(task)
        if not task.cancelled():
            task.exception()  # The caller may have died.

    async def run(self, name: str, work: Coroutine[Any, Any, T], *, timeout_s: float | None) -> T:
        """Run `work` as the program `name`, which continues if the caller stops waiting.

        Raises:
            SrBackendFailure: The program has timed out, or a request has failed.
        """
        task = self.spawn(work)
        await asyncio.wait([task], timeout=timeout_s)
        if not task.done() or task.cancelled():
            raise SrBackendFailure("", "", f"{name} has not finished")
        try:
            return task.result()
        except OSError as error:
            raise SrBackendFailure("", "", f"{name}: {error}") from error

    async def reach_array(self) -> None:
        """Return when a request reaches the array.

        Raises:
            OSError: No path has worked for QUEUE_TIMEOUT_S.
        """
        while not self.is_reachable:
            waited_s = asyncio.get_running_loop().time() - self._paths_lost_at
            if waited_s >= QUEUE_TIMEOUT_S and not (self.has_path or self.request_stall.is_active):
                raise OSError(errno.EIO, "no path to the LUN")
            await asyncio.sleep(POLL_INTERVAL_S)

    def write(self, lun: MemoryLun) -> None:
        """Deliver a write that has reached the array. The caller applies its effect.

        Raises:
            OSError: The LUN is reserved, and this host has no key.
        """
        if not lun.accepts(self.name):
            raise OSError(errno.EBADE, "reservation conflict")
        self.san.observer.on_write(self, lun)

    def mapping(self, key: str) -> DeviceMapping:
        """Return the mapping for an image's storage key, or raise FileNotFoundError."""
        if key not in self.mappings:
            raise FileNotFoundError(errno.ENOENT, "the volume is not active", key.replace("|", "/"))
        return self.mappings[key]

    def is_open(self, mapping: DeviceMapping) -> bool:
        """Return whether a process or a queued request uses the mapping."""
        return bool(mapping.users) or mapping.key in self.san.guest_volumes(self.name)

    def open_for_writing(self, mapping: DeviceMapping, writer: str) -> None:
        """Record that a guest or a tool has opened the mapping for writing."""
        if mapping.writer != writer:
            self.san.observer.on_open_for_writing(self, mapping, writer)
            mapping.writer = writer

    @contextmanager
    def open_volumes(self, volumes: dict[str, bool]) -> Iterator[None]:
        """Keep volumes open for a tool. `volumes` says for each storage key whether it is written.

        Raises:
            FileNotFoundError: A volume is not active.
        """
        opened = [(self.mapping(key), writes) for key, writes in volumes.items()]
        tool = f"a tool on {self.name}"
        for mapping, writes in opened:
            if writes:
                self.open_for_writing(mapping, tool)
            mapping.users += 1
        try:
            yield
        finally:
            for mapping, _ in opened:
                mapping.users -= 1
                if mapping.writer == tool and not mapping.users:
                    mapping.writer = ""

    @contextmanager
    def open_for_agent(self, volumes: dict[str, bool]) -> Iterator[None]:
        """Open volumes as `open_volumes` does, for a tool that ends with the agent."""
        with ExitStack() as opened:
            opened.enter_context(self.open_volumes(volumes))
            self._agent_tools.append(opened)
            try:
                yield
            finally:
                self._agent_tools.remove(opened)

    def end_agent_tools(self) -> None:
        """Close the volumes of the tools whose agent has died. Their queued requests remain."""
        for opened in self._agent_tools:
            opened.close()

    async def access(self, volumes: dict[str, bool], effect: Callable[[], T]) -> T:
        """Open volumes as `open_volumes` does, and call `effect` when the array is reached.

        Raises:
            OSError: A volume is not active, no path works, or the LUN refuses a write.
        """
        with self.open_volumes(volumes):
            if volumes:
                await self.reach_array()
            for key in (key for key, writes in volumes.items() if writes):
                self.write(self.mappings[key].lun)
            return effect()
