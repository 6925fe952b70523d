"""The port interfaces below the LVM driver: LVM's commands, and the images in logical volumes.

The implementations contain no policy. The driver (storage/lvm/driver.py) decides when a
command is safe. A failed command raises SrBackendFailure.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from host_agent.shell.ports.storage import MergeWrite
from shared.images.control import CommandControl
from shared.images.options import ImageOptions
from shared.protocol.storage import MergeImages
from shared.storage.disk_images import Qcow2Header

# The prefix of the volume that identifies a local SR. A shared group is named after its SR.
SR_MARKER_PREFIX: Final = "vmpool-sr."


@dataclass(frozen=True, slots=True, kw_only=True)
class Group:
    """The address of a volume group.

    `lun` is the device of a shared LUN, which is then the only device that LVM reads. It is "" for
    a local volume group, which LVM finds with the machine's own settings.
    """

    name: str
    lun: str = ""

    def path(self, volume: str) -> Path:
        """Return the path that a volume has while it is active."""
        return Path("/dev", self.name, volume)


@dataclass(frozen=True, slots=True, kw_only=True)
class Volume:
    """A logical volume of `size` bytes. On a shared LUN, its first byte is at `offset`."""

    name: str
    size: int
    tags: tuple[str, ...] = ()
    offset: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupMetadata:
    """The metadata of a volume group. All sizes are in bytes.

    Attributes:
        extent_size: The unit to which LVM rounds up the size of a volume.
        unused_device_bytes: The size of the shared LUN as this host sees it, less the size of the
            physical volume. It is positive after the LUN has grown, and negative if another host
            has already extended the volume group. A surplus below one extent counts as 0.
    """

    size: int
    free: int
    extent_size: int
    volumes: Mapping[str, Volume]
    unused_device_bytes: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ActiveVolume:
    """The kernel's mapping of a volume.

    Attributes:
        is_open: A process has the volume open, or its I/O is still in flight.
        is_writable: The last value given to `record_access`, or True if there is none.
    """

    group: str
    name: str
    is_open: bool
    is_writable: bool = True


class Lvm(Protocol):
    """The LVM and device mapper commands of one host."""

    # --- commands that read metadata

    async def read_group(self, group: Group) -> GroupMetadata | None:
        """Return the volume group's metadata, or None if LVM does not find the group."""
        ...

    async def check_devices(self, group: Group) -> None:
        """Read from each device of the volume group. Fail if one is missing or read-only."""
        ...

    async def read_headers(self, group: Group, volumes: Sequence[Volume]) -> dict[str, Qcow2Header]:
        """Return the qcow2 headers of volumes by name, omitting the unreadable ones.

        The volumes of a shared LUN need not be active. Those of a local volume group must be.
        """
        ...

    async def activate(self, group: Group, names: Sequence[str]) -> None:
        """Map the volumes on this host. An existing mapping is not changed."""
        ...

    async def refresh(self, group: Group, names: Sequence[str]) -> None:
        """Update the mappings of active volumes from the current metadata."""
        ...

    # --- commands that change metadata

    async def create_group(self, group: Group, devices: Sequence[str]) -> None:
        """Create the volume group. A device that has any known signature is refused."""
        ...

    async def remove_group(self, group: Group) -> None:
        """Remove a shared volume group that has no active volumes, and LVM's label on its LUN."""
        ...

    async def grow_group(self, group: Group) -> None:
        """Extend a shared volume group to the end of its LUN."""
        ...

    async def create(self, group: Group, volume: Volume) -> None:
        """Create an inactive volume with its tags. Its extents keep their previous content."""
        ...

    async def resize(self, group: Group, name: str, size: int) -> None:
        """Extend or shrink a volume to `size` bytes, and update its mapping on this host."""
        ...

    async def set_tag(self, group: Group, names: Sequence[str], tag: str, *, is_set: bool) -> None:
        """Add a tag to the volumes, or remove it from them."""
        ...

    async def remove(self, group: Group, name: str) -> None:
        """Remove a volume that is not active on this host."""
        ...

    async def is_changing(self, group_name: str) -> bool:
        """Return whether a process on this host can still change the group's metadata or mappings.

        That includes a process that has timed out, and a process of a previous agent.
        """
        ...

    # --- commands that need no access to the metadata

    async def list_active(self) -> list[ActiveVolume]:
        """Return the active volumes of all volume groups on this host."""
        ...

    async def record_access(self, group_name: str, volumes: Mapping[str, bool]) -> None:
        """Store whether each volume may be written, until its deactivation or the next boot."""
        ...

    async def deactivate(self, group_name: str, name: str) -> bool:
        """Remove a volume's mapping, if any. Return False if the volume is open."""
        ...

    async def zero(self, path: Path, start: int, end: int, control: CommandControl) -> None:
        """Durably write zeros to a byte range of an active volume."""
        ...

    async def discard(self, path: Path, size: int) -> None:
        """Let the storage reclaim the blocks of an active volume, if it supports that."""
        ...


class VolumeImages(Protocol):
    """Reads and writes the images in active volumes. An image's format is its name's suffix."""

    async def options(
        self, path: Path, layers: Sequence[str], *, deleted: Sequence[str] = ()
    ) -> ImageOptions:
        """Validate a disk chain, and return the options that open it (`Storage.image_options`).

        The volumes in `deleted` count as missing, although they are active while they are discarded.
        """
        ...

    async def create(self, path: Path, size: int, *, base: str = "") -> None:
        """Durably write an empty qcow2 image, with the volume `base` as its backing file."""
        ...

    async def copy(
        self, path: Path, source: ImageOptions, size: int, control: CommandControl
    ) -> None:
        """Durably copy `source` into an image that reads as zeros."""
        ...

    async def clear(self, options: ImageOptions, size: int, control: CommandControl) -> None:
        """Make a disk of `size` bytes read as zeros."""
        ...

    async def resize(self, path: Path, size: int) -> None:
        """Grow the virtual size of a qcow2 image."""
        ...

    async def end_offset(self, path: Path) -> int:
        """Return the offset at which the used part of a qcow2 image ends.

        Raises:
            XenApiError: The image is damaged or locked.
        """
        ...

    async def merge_bytes(self, directory: Path, write: MergeWrite, control: CommandControl) -> int:
        """Return the bytes by which a merge grows its target."""
        ...

    async def merge(
        self,
        directory: Path,
        merge: MergeImages,
        control: CommandControl,
        lease_left_s: Callable[[], float],
    ) -> None:
        """Merge images offline, as `Storage.merge` describes."""
        ...

    async def finish_merge(self, directory: Path, merge: MergeImages) -> None:
        """Verify a live merge, and relink the siblings, as `Storage.finish_merge` describes."""
        ...
