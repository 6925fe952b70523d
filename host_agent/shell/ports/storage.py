"""The port interface for storage, implemented for directories, LVM, Ceph and the simulation.

Every implementation follows these rules:

- Calls are idempotent: work that is already done counts as success.
- A disk appears under its final name only when it is complete.
- A rejected call raises a XenApiError. An OSError is a failure of the storage itself.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from shared.images.control import CommandControl
from shared.images.formats.blocks import Blocks
from shared.images.options import ImageOptions
from shared.protocol.storage import (
    DiskSpec,
    MergeImages,
    StorageConfig,
    StorageObservation,
)
from shared.storage import space_reserve
from shared.xenapi.errors import VdiMissing

# The prefixes of stamps and marks among LVM's tags and Ceph's keys.
# Key of stored data: do not reword.
STAMP_PREFIX: Final = "vmpool.generation."
# Key of stored data: do not reword.
MARK_PREFIX: Final = "vmpool.mark."


@dataclass(frozen=True, slots=True, kw_only=True)
class MergeWrite:
    """A merge of the image `source` into `target`, complete once `above` has a new backing file.

    Attributes:
        exclusive: the images that an offline merge writes. No other process may be writing them.
    """

    above: str
    source: str
    target: str
    exclusive: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyWrite:
    """A bulk write that fully copies the source of each of these disks into the new disk."""

    specs: tuple[DiskSpec, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageWrite:
    """An import into the existing image `location`.

    Attributes:
        size: the bytes to write, or 0 if the amount is not known yet.
        is_total: `size` is the image's final allocation, so its current allocation is deducted.
        size_max: the amount to report if an import of unknown size is stopped.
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
        """Make the SR usable on this host, and initialize it if `is_new`.

        Raises:
            SrBackendFailure: the storage is missing, is not an SR, or is a different SR.
        """
        ...

    async def detach(self, storage: StorageConfig, *, is_final: bool) -> None:
        """Stop using the SR on this host. With `is_final`, also destroy the SR.

        Raises:
            SrNotEmpty: `is_final` is set, but the SR still has disks.
        """
        ...

    async def measure(self, storage: StorageConfig) -> space_reserve.Space:
        """Return the SR's size and free space, which are 0 if they are unknown."""
        ...

    async def scan(self, storage: StorageConfig) -> StorageObservation:
        """Return all disks of the SR."""
        ...

    async def check(self, storage: StorageConfig) -> None:
        """Return once the storage behind an SR has responded. The call is cheap, and changes no disk.

        The call waits for as long as the storage hangs. Lack of space is not an error.

        Raises:
            SrBackendFailure, OSError: the SR is missing, unreadable or read-only.
        """
        ...

    async def read_generation(self, storage: StorageConfig) -> str:
        """Return the stamp with the SR's generation, or "" if it has none (I62).

        Raises:
            SrBackendFailure, OSError: the SR is missing or unreadable.
        """
        ...

    async def replace_generation(self, storage: StorageConfig, old: str, new: str) -> str:
        """Durably replace the stamp `old` if the SR still has it, and return the SR's stamp.

        A call that takes effect late never replaces a higher generation. In a directory, `new` may
        be the same stamp, which is then only flushed.
        """
        ...

    async def read_marks(self, storage: StorageConfig) -> list[str]:
        """Return the SR's marks (protocol/sr_marks.py)."""
        ...

    async def set_mark(self, storage: StorageConfig, mark: str, *, is_set: bool) -> None:
        """Durably add a valid mark to the SR, or remove it."""
        ...

    def activate(
        self, storage: StorageConfig, volumes: Mapping[str, bool], *, is_exclusive: bool = False
    ) -> AbstractAsyncContextManager[None]:
        """Return a context manager during which processes on this host can open the images.

        `volumes` maps each image's name to whether it will be written. Backing files are activated
        too, for reading. A read-only image that does not exist is skipped, because a merge may have
        removed it. The volume of a writable image is extended to the image's full size.

        After the block, a volume stays active for as long as a process has it open, or another such
        block uses it. The callers of `image_options` and `empty` activate the disk themselves. All
        other methods activate the images that they need.

        Raises:
            VdiMissing: A writable image does not exist.
            DiskLocked: With `is_exclusive`, a process of this host has a writable image open. That
                can be a killed guest whose last write is still queued.
            SrFull: A volume cannot be extended, or a full Ceph pool would block QEMU.
            XenApiError: Another host may still write to an image, or the storage does not respond.
        """
        ...

    async def record_writers(self, storage: StorageConfig, volumes: Collection[str]) -> None:
        """Return when the pool could fence the processes that have these images open (I46).

        Call this after a process has opened an image, and before it may write. Only SRs in Ceph
        need it, because their clients are fenced one by one.

        Raises:
            XenApiError: The processes were not recorded, and must not write.
        """
        ...

    async def deactivate_idle(self) -> bool:
        """Deactivate the volumes of all shared SRs that are neither open nor inside `activate`.

        That includes the volumes that a previous agent has activated. The call needs no access to
        the storage. It returns whether any volume is still active.
        """
        ...

    async def extend(
        self, storage: StorageConfig, location: str, *, image_format: str, size: int
    ) -> None:
        """Make room for a disk of `size` bytes in an image's volume, without changing the image.

        A guest may have the image open. With a `size` of 0, the volume has filled up, and is
        extended by one step. That call is not idempotent.

        Raises:
            SrFull, VdiMissing: The volume is unchanged.
        """
        ...

    async def shrink(self, storage: StorageConfig, location: str) -> None:
        """Release the unused space of an image that has become a base, and has no writer.

        A guest may have the image open for reading. A failure is only logged.
        """
        ...

    async def create_disks(
        self, specs: tuple[DiskSpec, ...], control: CommandControl
    ) -> StorageObservation:
        """Create all specified disks or none; return them with their sources' base images.

        Raises:
            Cancelled, SrFull, SrBackendFailure: no disk was created.
        """
        ...

    async def capture(self, spec: DiskSpec) -> None:
        """Preserve the current content of the source of a disk that `needs_capture`.

        A guest may be writing to the source. `create_disks` then creates the disk with the preserved
        content, or `roll_back_disks` discards it. Unlike other calls, this one may fail if it is
        repeated without a rollback, because the content may be from another point in time.

        Raises:
            SrOperationNotSupported: The SR has no linked disks.
        """
        ...

    def claim_space(
        self, storage: StorageConfig, write: BulkWrite, control: CommandControl
    ) -> AbstractAsyncContextManager[CommandControl]:
        """Claim space for a bulk write, and yield a `CommandControl` that is cancelled if the space runs out.

        Raises:
            SrFull: The write does not fit above the SR's reserve, or was stopped to protect it.
        """
        ...

    async def stage(self, spec: DiskSpec) -> str:
        """Create an empty draft image for a hypervisor to fill, and return its path or source."""
        ...

    async def commit_staged(self, spec: DiskSpec) -> None:
        """Turn the completely written draft image from `stage` into the specified disk."""
        ...

    async def roll_back_disks(self, specs: tuple[DiskSpec, ...]) -> None:
        """Remove the specified disks, whether complete or not, and restore their sources."""
        ...

    async def has_all(self, specs: tuple[DiskSpec, ...]) -> bool:
        """Return whether all specified disks exist."""
        ...

    async def observe_disks(self, specs: tuple[DiskSpec, ...]) -> StorageObservation:
        """Return the current state of the specified disks, which must exist."""
        ...

    async def delete(self, storage: StorageConfig, location: str) -> StorageObservation:
        """Delete a disk."""
        ...

    async def resize(
        self, storage: StorageConfig, location: str, *, image_format: str, size: int
    ) -> StorageObservation:
        """Grow a disk to `size` bytes, unless it is already that large."""
        ...

    async def merge(
        self,
        storage: StorageConfig,
        merge: MergeImages,
        control: CommandControl,
        lease_left_s: Callable[[], float],
    ) -> StorageObservation:
        """Merge images that no guest has open; return `above` and the image that got the data.

        `lease_left_s` returns the seconds for which the host may still write without a lease
        renewal, which include the grace period. Nothing is written after that time, even if this
        process hangs.

        Raises:
            Cancelled, SrBackendFailure: the merge is incomplete, and all disks read as before.
        """
        ...

    async def finish_merge(self, storage: StorageConfig, merge: MergeImages) -> StorageObservation:
        """Verify a live merge by the hypervisor, relink the siblings, and return as `merge` does.

        Raises:
            SrBackendFailure: `above` still depends on the merged image.
        """
        ...

    async def reserve(self, storage: StorageConfig, location: str) -> Path:
        """Return a path to which another process can write the future disk `location`.

        `commit_reserved` then turns that file into the disk. If the disk already exists, its own
        path is returned. The caller claims the space.
        """
        ...

    async def commit_reserved(self, storage: StorageConfig, location: str) -> StorageObservation:
        """Flush the image at the path from `reserve`, and turn it into the disk `location`."""
        ...

    async def find(self, storage: StorageConfig, location: str) -> Path | None:
        """Return the path at which other processes can open the disk, or None if it does not exist."""
        ...

    async def image_options(
        self,
        storage: StorageConfig,
        location: str,
        image_format: str,
        layers: tuple[str, ...] = (),
    ) -> ImageOptions:
        """Return the options with which QEMU reads the disk, whose backing images are `layers`.

        Raises:
            VdiMissing: the disk does not exist.
        """
        ...

    async def add_blocks(
        self,
        storage: StorageConfig,
        location: str,
        blocks: Blocks,
        control: CommandControl,
        *,
        base: str = "",
    ) -> bool:
        """Add the blocks of a disk that may hold data, or may differ from the disk `base` in this SR.

        The disks must have no writer. The list comes from the storage's metadata, and may contain
        other blocks too. If the storage has no such list, the result is False and nothing is added.
        """
        ...

    async def staging_directory(self, storage: StorageConfig) -> Path | None:
        """Return a directory on the SR for files that are not yet disks, or None if it has none.

        Raises:
            SrBackendFailure: the SR is missing.
        """
        ...

    async def empty(self, disk: DiskSpec, control: CommandControl) -> ImageOptions:
        """Discard a disk's content, so that it reads as zeros, and return the options to write it."""
        ...


def with_prefix(names: Iterable[str], prefix: str) -> list[str]:
    """Return the names that have the prefix, without it."""
    return [name.removeprefix(prefix) for name in names if name.startswith(prefix)]


def vdi_missing_error(storage: StorageConfig, location: str) -> VdiMissing:
    """Return the error for a missing disk."""
    return VdiMissing(storage.sr_uuid, location)
