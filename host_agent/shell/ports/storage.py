"""The port to storage, which directories, libvirt's pools and the simulation implement.

Rules: every method may be repeated: what is already done counts as success. A disk exists under its name only when it is
complete. A refusal is a XenApiError; an OSError is a failure of the storage itself.
"""

import json
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Protocol

from shared.protocol.names import ImageName, is_image_name
from shared.protocol.storage import (
    DiskOrder,
    MergeImages,
    StorageConfig,
    StorageObservation,
)
from shared.xenapi.errors import SrBackendFailure, SrFull, TaskCancelled, VdiMissing

Progress = Callable[[float], None]
# How soon a bulk write notices its cancellation. Fast storage writes 50 MiB in this time.
CANCEL_POLL_INTERVAL_S: Final = 0.02
# The id under which QEMU's options refer to the key of an image.
KEY_ID: Final = "key0"
# The same for the certificates by which it knows other hosts, and these it.
TLS_ID: Final = "tls0"
TLS_OPTION: Final = "file.tls-creds"
TLS_FOLDER: Final = "/etc/pki/qemu"
# Half of the kernel's limit for one argument of a command.
_ARGUMENT_CHARACTERS_MAX: Final = 65_536


@dataclass(frozen=True, slots=True, kw_only=True)
class ImagePlace:
    """The options with which QEMU opens an image, and the secret key that they refer to, if any."""

    options: dict[str, str]
    key: bytes = field(default=b"", repr=False)

    @property
    def objects(self) -> tuple[str, ...]:
        """What a QEMU program must be told beside the options, but for the key."""
        if TLS_OPTION not in self.options:
            return ()
        about = f"tls-creds-x509,id={TLS_ID},endpoint=client,dir={TLS_FOLDER}"
        return ("--object", about)

    @property
    def arguments(self) -> str:
        """The options as one argument."""
        return ",".join(f"{key}={value.replace(',', ',,')}" for key, value in self.options.items())

    @property
    def is_deep(self) -> bool:
        """Whether `arguments` is too long, because each key repeats the path to its image."""
        return len(self.arguments) > _ARGUMENT_CHARACTERS_MAX

    @property
    def json_name(self) -> str:
        """The options as a `json:` file name, whose length is linear in the depth of the chain."""
        tree: dict[str, Any] = {}
        for key, value in self.options.items():
            *path, name = key.split(".")
            node = tree
            for part in path:
                node = node.setdefault(part, {})
            node[name] = value
        return "json:" + json.dumps(tree, separators=(",", ":"))

    @property
    def files(self) -> tuple[Path, ...]:
        """What a QEMU program must be able to open for it."""
        ends = "file.filename"
        images = [Path(value) for key, value in self.options.items() if key.endswith(ends)]
        return (*images, *([Path(TLS_FOLDER)] if TLS_OPTION in self.options else []))


class Cancelled(TaskCancelled):
    """The command was cancelled."""


class Space(Protocol):
    """The space claim of a bulk write. The methods block, so only threads call them."""

    def expect(self, needed: int) -> None:
        """Set the job's estimate in bytes, or raise SrFull if that much does not fit."""
        ...

    def check(self) -> None:
        """Raise SrFull if the job must not write any more."""
        ...

    def release(self) -> None:
        """Withdraw the claim early, because the job has written everything."""
        ...


class Work:
    """The progress and cancellation of one command, and its claim on `space`, if it has one."""

    def __init__(
        self, on_progress: Progress, is_cancelled: Callable[[], bool], *, space: Space | None = None
    ) -> None:
        self.on_progress = on_progress
        self.is_cancelled = is_cancelled
        self.space = space

    def part(self, number: int, count: int) -> "Work":
        """Return the progress of part `number` (from 0) of `count` equal parts."""

        def on_progress(share: float) -> None:
            self.on_progress((number + share) / count)

        return Work(on_progress, self.is_cancelled, space=self.space)

    def check(self) -> None:
        """Raise if the command was cancelled.

        Raises:
            Cancelled: it was.
        """
        if self.is_cancelled():
            raise Cancelled

    async def sleep(self, seconds: float) -> None:
        """Sleep, but return early if the command is cancelled."""
        import asyncio  # noqa: PLC0415 - the command line imports this module, and must start quickly

        for _ in range(round(seconds / CANCEL_POLL_INTERVAL_S)):
            await asyncio.sleep(CANCEL_POLL_INTERVAL_S)
            if self.is_cancelled():
                return


@dataclass(frozen=True, slots=True, kw_only=True)
class MergeWrite:
    """A merge of the image `source` into `target`; it is complete when `above` has another base."""

    above: str
    source: str
    target: str


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyWrite:
    """Full copies of the sources of these orders into their disks."""

    orders: tuple[DiskOrder, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageWrite:
    """An import of `size` bytes into an existing image; 0 if the amount is not known yet.

    `is_total`: `size` is the image's final allocation, so its current allocation is deducted.
    `size_max` is the amount to report if an import of unknown size is stopped.
    """

    location: str
    size: int = 0
    is_total: bool = True
    size_max: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryWrite:
    """A save of a guest's memory, of at most `size` bytes, to the path that `reserve` returns.

    A save that has already started is never refused: its guest may exist only in that file.
    """

    location: str
    size: int


# A job that writes much data to an SR, described so that the storage can estimate its size.
BulkWrite = MergeWrite | CopyWrite | ImageWrite | MemoryWrite


class Storage(Protocol):
    """The storage repositories (SRs) of one host."""

    async def attach(self, storage: StorageConfig, *, is_new: bool) -> StorageObservation:
        """Make the SR usable on this host; a new one is initialised.

        Raises:
            SrBackendFailure: it is missing, no SR, or another one.
        """
        ...

    async def detach(self, storage: StorageConfig, *, is_final: bool) -> None:
        """Stop using the SR; `is_final` also removes it.

        Raises:
            SrNotEmpty: it is to be removed, but has disks.
        """
        ...

    async def scan(self, storage: StorageConfig) -> StorageObservation:
        """Return all disks of the SR."""
        ...

    async def make(self, orders: tuple[DiskOrder, ...], work: Work) -> StorageObservation:
        """Create all the disks, or none, and return them with the base images made from their sources.

        Raises:
            Cancelled, SrFull, SrBackendFailure: none was created.
        """
        ...

    def claim_space(
        self, storage: StorageConfig, write: BulkWrite, work: Work
    ) -> AbstractAsyncContextManager[Work]:
        """Claim space for a bulk write, and yield a `Work` that is cancelled if the space runs out.

        Raises:
            SrFull: The write does not fit above the SR's reserve, or was stopped to protect it.
        """
        ...

    async def stage(self, order: DiskOrder) -> str:
        """Create an empty draft image for a hypervisor to fill, and return its path."""
        ...

    async def settle(self, order: DiskOrder) -> None:
        """Turn a staged image, which is complete now, into the disk."""
        ...

    async def drop(self, orders: tuple[DiskOrder, ...]) -> None:
        """Remove these disks, complete or not, and restore their sources."""
        ...

    async def has_all(self, orders: tuple[DiskOrder, ...]) -> bool:
        """Return whether all these disks exist."""
        ...

    async def look(self, orders: tuple[DiskOrder, ...]) -> StorageObservation:
        """Return these disks, which must exist."""
        ...

    async def delete(self, storage: StorageConfig, location: str) -> StorageObservation:
        """Delete a disk."""
        ...

    async def resize(
        self, storage: StorageConfig, location: str, *, image_format: str, size: int
    ) -> StorageObservation:
        """Enlarge a disk, unless it is large enough."""
        ...

    async def merge(
        self,
        storage: StorageConfig,
        merge: MergeImages,
        work: Work,
        lease_left_s: Callable[[], float],
    ) -> StorageObservation:
        """Merge images that no guest has, and return `above` and the image that got the data.

        Nothing is written after `lease_left_s` has run out, even if this process hangs.

        Raises:
            Cancelled, SrBackendFailure: The merge is incomplete, and all disks read as before.
        """
        ...

    async def finish_merge(self, storage: StorageConfig, merge: MergeImages) -> StorageObservation:
        """Check the result of a hypervisor's merge, relink the siblings, and return as `merge` does.

        Raises:
            SrBackendFailure: `above` still depends on the merged image.
        """
        ...

    async def reserve(self, storage: StorageConfig, location: str) -> Path:
        """Return the path for another program to write an image that `keep` turns into the disk of that name.

        If the disk exists already, its own path is returned. The caller claims the space.
        """
        ...

    async def keep(self, storage: StorageConfig, location: str) -> StorageObservation:
        """Flush the image at the reserved path and turn it into the disk."""
        ...

    async def find(self, storage: StorageConfig, location: str) -> Path | None:
        """Return the path of the disk for other programs; None if it does not exist."""
        ...

    async def image_of(
        self,
        storage: StorageConfig,
        location: str,
        image_format: str,
        layers: tuple[str, ...] = (),
    ) -> ImagePlace:
        """Return the options with which QEMU reads the disk, which is built on these images.

        Raises:
            VdiMissing: it does not exist.
        """
        ...

    async def folder_of(self, storage: StorageConfig) -> Path | None:
        """Return a folder of the SR for files that are not disks yet; None if it has none.

        Raises:
            SrBackendFailure: the SR is missing.
        """
        ...

    async def empty(self, disk: DiskOrder, work: Work) -> ImagePlace:
        """Discard the content of an existing disk, which then reads as zeros, and return the options to write it."""
        ...


def image_named(location: str) -> ImageName:
    """Return the name of a disk's file or volume.

    Raises:
        SrBackendFailure: it is none, and could lead out of the SR.
    """
    if not is_image_name(location):
        raise SrBackendFailure("", "", f"{location} is not the name of a disk")
    return location


def gone(storage: StorageConfig, location: str) -> VdiMissing:
    """Return the error for a missing disk."""
    return VdiMissing(storage.sr_uuid, location)


def full(order_size: int, available: int) -> SrFull:
    """Return the error for an SR without enough space."""
    return SrFull(str(order_size), str(available))
