"""Storage adapter for simulated SRs, whose disks are entries of a mapping.

It uses no wall clock and no threads, and every change is one step. A disk's key is "LOCATION|NAME".
The location of a local SR includes its host, whereas that of a shared SR does not, so that a
directory that is wrongly configured as shared causes errors.
"""

import asyncio
import fcntl
import os
from collections.abc import Callable, ItemsView, Iterator, Mapping, MutableMapping
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from host_agent.shell.ports.always_active import AlwaysActive
from host_agent.shell.ports.storage import BulkWrite, MemoryWrite, vdi_missing_error
from host_agent.shell.ports.without_block_lists import WithoutBlockLists
from host_agent.shell.simulated.images import IMAGE_PREFIX, SimulatedImages
from shared.images.control import CommandControl, sr_full_error
from shared.images.options import ImageOptions
from shared.images.qemu_img import copy_into, file_options, nbd_url_options
from shared.protocol.codec import decode, encode
from shared.protocol.sr_generations import latest_stamp
from shared.protocol.sr_marks import is_mark
from shared.protocol.storage import (
    DiskConfig,
    DiskObservation,
    DiskSpec,
    MergeImages,
    StorageConfig,
    StorageObservation,
)
from shared.storage.space_reserve import Space
from shared.xenapi.errors import (
    SrBackendFailure,
    SrNotEmpty,
    SrOperationNotSupported,
    VdiMissing,
)

Faults = Callable[[str], Exception | None]
MARKER: Final = "sr"
CAPTURED: Final = "@captured"
SR_SIZE: Final = 1 << 40
# The key of an optional entry: the percentage of its size that each disk occupies. The default is 0.
USED_PERCENT_KEY: Final = "used-percent"
# The size of an image that a hypervisor writes, and the prefix of the content that names it.
SAVED_IMAGE_SIZE: Final = 1 << 20
SAVED_IMAGE_PREFIX: Final = "written:"


class SimulatedDisk(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A simulated disk image.

    `backing` names its backing file. `content` stands for its data; "" means that it reads as its
    backing file does.
    """

    size: int
    format: str
    backing: str = ""
    content: str = ""


class DirectoryMapping(MutableMapping[str, bytes]):
    """A mapping that several processes can share, stored with one file per entry."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def _path(self, key: str) -> Path:
        return self._directory / key.replace("%", "%25").replace("/", "%2F")

    def __getitem__(self, key: str) -> bytes:
        try:
            return self._path(key).read_bytes()
        except FileNotFoundError:
            raise KeyError(key) from None

    def __setitem__(self, key: str, value: bytes) -> None:
        path = self._path(key)
        draft = path.with_suffix(".tmp")
        with self._lock():
            draft.write_bytes(value)
            draft.replace(path)

    def __delitem__(self, key: str) -> None:
        try:
            with self._lock():
                self._path(key).unlink()
        except FileNotFoundError:
            raise KeyError(key) from None

    def __iter__(self) -> Iterator[str]:
        names = sorted(p.name for p in self._directory.glob("*") if p.suffix != ".tmp")
        return iter([name.replace("%2F", "/").replace("%25", "%") for name in names])

    def __len__(self) -> int:
        return len(list(iter(self)))

    def items(self) -> ItemsView[str, bytes]:
        """Return the entries of one moment, although other processes change the mapping."""
        with self._lock():
            return {key: self[key] for key in self}.items()

    def edit(self, key: str, change: Callable[[bytes], bytes]) -> None:
        """Apply a function to an entry, although other processes change it."""
        path = self._path(key)
        with self._lock():
            path.with_suffix(".tmp").write_bytes(change(self[key]))
            path.with_suffix(".tmp").replace(path)

    @contextmanager
    def _lock(self) -> Iterator[None]:
        self._directory.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(self._directory, os.O_RDONLY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)


def marker_uuid(marker: bytes | None) -> str:
    """Return the SR's UUID in a marker, where its stamp and its marks follow."""
    return (marker or b"").decode().partition(" ")[0]


def _no_faults(_: str) -> Exception | None:
    return None


def _is_disk(key: str) -> bool:
    return key != USED_PERCENT_KEY and not key.endswith((f"|{MARKER}", CAPTURED))


def disk_key(host: str, disk: DiskConfig) -> str:
    """Return the storage key of a domain's disk as seen from `host`."""
    location, _, name = disk.source.rpartition("/")
    return f"{location if disk.is_shared else f'{host}:{location}'}|{name}"


def copy_content(
    disks: MutableMapping[str, bytes],
    source: str,
    target: str,
    target_disks: MutableMapping[str, bytes] | None = None,
    *,
    above: str = "",
) -> str:
    """Copy the content of the disk with the key `source` to the key `target`, and return it.

    Args:
        target_disks: The mapping that contains the target, if it is not `disks`.
        above: If this image is the source's backing file, only the source's own image is copied.

    Raises:
        VdiMissing: One of the disks does not exist.
    """
    target_disks = disks if target_disks is None else target_disks
    if missing := [
        key for key, mapping in ((source, disks), (target, target_disks)) if key not in mapping
    ]:
        raise VdiMissing("", missing[0])
    uppermost = decode(disks[source], SimulatedDisk)
    is_above = bool(above) and uppermost.backing == above
    content = uppermost.content if is_above else read_content(disks, source)
    target_disks[target] = encode(
        replace(decode(target_disks[target], SimulatedDisk), content=content)
    )
    return content


def merge_content(
    disks: MutableMapping[str, bytes], top: str, target: str, *, is_pull: bool
) -> None:
    """Merge the simulated image with the key `top` into the image with the key `target`.

    `target` is the overlay of `top` if `is_pull`, and otherwise its backing file. It gets the upper
    image's size, and that image's content if it has any, or else the lower one's. Nothing is
    relinked or deleted.
    """
    merged, survivor = (decode(disks[key], SimulatedDisk) for key in (top, target))
    upper, lower = (survivor, merged) if is_pull else (merged, survivor)
    disks[target] = encode(
        replace(survivor, content=upper.content or lower.content, size=upper.size)
    )


def matches_merge(merge: MergeImages, above: SimulatedDisk, top: SimulatedDisk) -> bool:
    """Return whether the backing files of `merge.above` and `merge.top` allow an offline merge.

    A real host merges the chain that the event log has. Either header may skip the next image,
    because an earlier merge has relinked it without being recorded.
    """
    below_top = (merge.base, *merge.layers, "")[:2]
    return above.backing in {merge.top, merge.base} and top.backing in below_top


def read_content(disks: Mapping[str, bytes], key: str) -> str:
    """Return the content of the uppermost image that has any in the chain of the disk `key`.

    Raises:
        VdiMissing: An image of the chain does not exist.
    """
    return next((disk.content for disk in read_chain(disks, key).values() if disk.content), "")


def read_chain(disks: Mapping[str, bytes], key: str) -> dict[str, SimulatedDisk]:
    """Return the images of a disk's chain by their keys, from the top down.

    Raises:
        VdiMissing: An image does not exist.
    """
    chain: dict[str, SimulatedDisk] = {}
    location, _, name = key.rpartition("|")
    while name:
        key = f"{location}|{name}"
        if key not in disks:
            raise VdiMissing("", key)
        chain[key] = decode(disks[key], SimulatedDisk)
        name = chain[key].backing
    return chain


class SimulatedStorage(AlwaysActive, WithoutBlockLists):
    """The `Storage` implementation of one simulated host.

    `faults` returns the exception to raise at a named point before a method's effect, or None.
    `copy_s` is the duration of a full copy or a merge. Without `images`, disks cannot be imported
    or exported.
    """

    def __init__(
        self,
        disks: MutableMapping[str, bytes],
        host_name: str,
        *,
        faults: Faults = _no_faults,
        copy_s: float = 0.0,
        images: SimulatedImages | None = None,
    ) -> None:
        self._images = images
        self._disks = disks
        self._host = host_name
        self._faults = faults
        self._copy_s = copy_s

    async def attach(self, storage: StorageConfig, *, is_new: bool) -> StorageObservation:
        """Verify the SR's marker, and return the SR's sizes.

        With `is_new`, a missing marker is created first.

        Raises:
            SrBackendFailure: The marker is missing, or belongs to another SR.
        """
        await self._simulate_call("attach")
        if is_new:
            self._disks.setdefault(self._key(storage, MARKER), storage.sr_uuid.encode())
        self._verify_marker(storage)
        return self._observation(storage)

    async def detach(self, storage: StorageConfig, *, is_final: bool) -> None:
        """If `is_final`, remove the SR's marker, or raise SrNotEmpty if the SR has disks.

        The call does nothing if the marker is missing or belongs to another SR.
        """
        await self._simulate_call("detach")
        marker = self._key(storage, MARKER)
        if not is_final or marker_uuid(self._disks.get(marker)) != storage.sr_uuid:
            return
        if self._read_all(storage):
            raise SrNotEmpty
        del self._disks[marker]

    async def check(self, storage: StorageConfig) -> None:
        """Raise SrBackendFailure if the SR's marker is missing, or belongs to another SR."""
        await self._simulate_call("check")
        self._verify_marker(storage)

    async def read_generation(self, storage: StorageConfig) -> str:
        """Return the stamp with the SR's generation, or ""."""
        await self._simulate_call("read_labels")
        return latest_stamp(self._labels(storage))

    async def replace_generation(self, storage: StorageConfig, old: str, new: str) -> str:
        """Replace the stamp `old` if the SR still has it, and return the SR's stamp."""
        await self._simulate_call("write_label")
        self._edit_labels(storage, lambda x: x - {old} | {new} if latest_stamp(x) == old else x)
        return latest_stamp(self._labels(storage))

    async def read_marks(self, storage: StorageConfig) -> list[str]:
        """Return the SR's marks."""
        await self._simulate_call("read_labels")
        return list(filter(is_mark, self._labels(storage)))

    async def set_mark(self, storage: StorageConfig, mark: str, *, is_set: bool) -> None:
        """Add a mark to the SR, or remove it."""
        await self._simulate_call("write_label")
        self._edit_labels(storage, lambda x: x | {mark} if is_set else x - {mark})

    def _labels(self, storage: StorageConfig) -> list[str]:
        self._verify_marker(storage)
        return self._disks[self._key(storage, MARKER)].decode().split()[1:]

    def _edit_labels(self, storage: StorageConfig, change: Callable[[set[str]], set[str]]) -> None:
        def edit(marker: bytes) -> bytes:
            uuid, *labels = marker.decode().split()
            return " ".join((uuid, *sorted(change(set(labels))))).encode()

        self._verify_marker(storage)
        key = self._key(storage, MARKER)
        if isinstance(self._disks, DirectoryMapping):
            self._disks.edit(key, edit)
        else:
            self._disks[key] = edit(self._disks[key])

    async def measure(self, storage: StorageConfig) -> Space:
        """Return an unknown size, because a simulated SR is full only if a fault says so."""
        return Space(0, 0)

    async def scan(self, storage: StorageConfig) -> StorageObservation:
        """Return the SR's sizes and all its disks.

        Raises:
            SrBackendFailure: The SR's marker is missing, or belongs to another SR.
        """
        await self._simulate_call("scan")
        self._verify_marker(storage)
        return self._describe(self._read_all(storage), storage)

    async def create_disks(
        self, specs: tuple[DiskSpec, ...], control: CommandControl
    ) -> StorageObservation:
        """Create all disks, or none. Each is empty, a clone or a full copy, as its spec says.

        Progress is reported to `control`. An error or a cancellation through `control` rolls back
        all specs. Disks that already exist are not rewritten, but a rollback removes them too. The
        result has the first SR's sizes, and lists the disks and their new base images.
        """
        disks: list[DiskObservation] = []
        try:
            for number, spec in enumerate(specs):
                control.on_progress(number / len(specs))
                await self._simulate_call("make")
                if spec.is_full_copy:
                    await asyncio.sleep(self._copy_s)
                control.check()
                content = await self._initial_content(spec, control)
                names = self._create_disk(spec, content)
                disks += self._observation(spec.storage, *names).disks
            control.check()
        except Exception:
            await self.roll_back_disks(specs)
            raise
        control.on_progress(1.0)
        return replace(self._observation(specs[0].storage), disks=tuple(disks))

    async def _initial_content(self, spec: DiskSpec, control: CommandControl) -> str:
        """Return the content of a new disk: its source's unless it is an overlay, otherwise "".

        A source at an NBD URL is downloaded into a new data file, to which the result refers.
        """
        if not spec.source or spec.base or self._key(spec.storage, spec.name) in self._disks:
            return ""
        if spec.needs_capture:
            if (captured := self._disks.get(self._capture_key(spec))) is None:
                raise SrBackendFailure("", "", f"the snapshot for {spec.name} does not exist")
            return decode(captured, SimulatedDisk).content
        if spec.source_storage is not None:
            return self.content(spec.source_storage, spec.source)
        content, path = self._require_images(spec.storage).create(spec.name, spec.size)
        await copy_into(file_options(path, "raw"), nbd_url_options(spec.source), spec.size, control)
        return content

    def _create_disk(self, spec: DiskSpec, content: str) -> list[str]:
        """Create a disk, and return the names of its new base image, if any, and of the disk.

        An existing disk is not rewritten. For a clone with a new base image, the source's data
        moves to that image, and the source becomes an empty overlay.

        Raises:
            SrFull: The disk is larger than SR_SIZE.
        """
        self._verify_marker(spec.storage)
        if spec.size > SR_SIZE:
            raise sr_full_error(spec.size, SR_SIZE)
        storage, names = spec.storage, [spec.name]
        if spec.turns_source_into_base:
            names.insert(0, spec.base)
            if self._key(storage, spec.base) not in self._disks:
                source = self._read(storage, spec.source)
                self._write(storage, spec.base, source)
                overlay = SimulatedDisk(size=source.size, format="qcow2", backing=spec.base)
                self._write(storage, spec.source, overlay)
        if self._key(storage, spec.name) not in self._disks:
            disk = SimulatedDisk(
                size=spec.size, format=spec.format, backing=spec.base, content=content
            )
            self._write(storage, spec.name, disk)
        if spec.needs_capture:
            self._disks.pop(self._capture_key(spec), None)
        return names

    async def capture(self, spec: DiskSpec) -> None:
        """Preserve the source's content, in an entry that is not a disk."""
        await self._simulate_call("make")
        self._verify_marker(spec.storage)
        if not spec.storage.kind.has_linked_disks:
            raise SrOperationNotSupported(spec.storage.sr_uuid)
        if self._capture_key(spec) in self._disks:
            raise SrBackendFailure("", "", f"the snapshot for {spec.name} already exists")
        self._disks[self._capture_key(spec)] = encode(self._read(spec.storage, spec.source))

    def _capture_key(self, spec: DiskSpec) -> str:
        return self._key(spec.storage, spec.name + CAPTURED)

    def _roll_back_disk(self, spec: DiskSpec) -> None:
        storage = spec.storage
        self._disks.pop(self._key(storage, spec.name), None)
        if spec.needs_capture:
            self._disks.pop(self._capture_key(spec), None)
        if spec.turns_source_into_base:
            source, base = (self._key(storage, x) for x in (spec.source, spec.base))
            # A guest may have written to the source on another host, after this host was declared
            # dead.
            is_used = source in self._disks and self._read(storage, spec.source).content
            if base in self._disks and not is_used:
                # In this order, other hosts never miss a reference to the data file.
                self._disks[source] = self._disks[base]
                del self._disks[base]

    def claim_space(
        self, _storage: StorageConfig, write: BulkWrite, control: CommandControl
    ) -> AbstractAsyncContextManager[CommandControl]:
        """Yield `control` without a claim. Only a memory image larger than the SR raises SrFull."""
        if isinstance(write, MemoryWrite) and write.size > SR_SIZE:
            raise sr_full_error(write.size, SR_SIZE)
        return nullcontext(control)

    async def stage(self, spec: DiskSpec) -> str:
        """Return the future disk's path. The disk is created only by `commit_staged`."""
        await self._simulate_call("make")
        self._verify_marker(spec.storage)
        return f"{self._location(spec.storage)}/{spec.name}"

    async def commit_staged(self, spec: DiskSpec) -> None:
        """Create the disk with its source's content."""
        assert spec.source_storage is not None
        content = self.content(spec.source_storage, spec.source)
        disk = SimulatedDisk(size=spec.size, format=spec.format, content=content)
        self._write(spec.storage, spec.name, disk)

    async def roll_back_disks(self, specs: tuple[DiskSpec, ...]) -> None:
        """Remove the specified disks, and restore the unused sources of clones.

        A source that was turned into an overlay is replaced by its new base image, unless it has
        been written to since.
        """
        for spec in reversed(specs):
            self._roll_back_disk(spec)

    async def has_all(self, specs: tuple[DiskSpec, ...]) -> bool:
        """Return whether all disks exist."""
        return all(self._key(spec.storage, spec.name) in self._disks for spec in specs)

    async def observe_disks(self, specs: tuple[DiskSpec, ...]) -> StorageObservation:
        """Return the state of the specified disks, with the sizes of the first disk's SR.

        Raises:
            VdiMissing: A disk does not exist.
        """
        observation = [self._observation(spec.storage, spec.name) for spec in specs]
        return replace(
            observation[0], disks=tuple(disk for each in observation for disk in each.disks)
        )

    async def delete(self, storage: StorageConfig, location: str) -> StorageObservation:
        """Delete a disk, if it exists, and return the SR's sizes.

        Its data file is deleted too, unless another disk shares it.
        """
        await self._simulate_call("delete")
        self._verify_marker(storage)
        removed = self._disks.pop(self._key(storage, location), None)
        if removed is not None:
            self._drop_image(decode(removed, SimulatedDisk).content)
        return self._observation(storage)

    async def resize(
        self, storage: StorageConfig, location: str, *, image_format: str, size: int
    ) -> StorageObservation:
        """Grow a disk to `size` bytes, unless it is already that large.

        The disk's format is set to `image_format` in either case.
        """
        await self._simulate_call("resize")
        self._verify_marker(storage)
        disk = self._read(storage, location)
        grown = replace(disk, size=max(size, disk.size), format=image_format)
        self._write(storage, location, grown)
        return self._observation(storage, location)

    async def merge(
        self,
        storage: StorageConfig,
        merge: MergeImages,
        control: CommandControl,
        _lease_left_s: Callable[[], float],
    ) -> StorageObservation:
        """Merge images that no guest has open, and relink the images above them.

        After `copy_s`, `merge.top` is merged into `merge.target`. `merge.above` and its siblings
        get `merge.base` as their backing file, and no image is deleted. The result lists
        `merge.above` and `merge.target`.

        Raises:
            SrBackendFailure: The backing files of the images contradict `merge`.
        """
        await self._simulate_call("merge")
        await asyncio.sleep(self._copy_s)
        control.check()
        self._verify_marker(storage)
        above, top = (self._read(storage, name) for name in (merge.above, merge.top))
        if not matches_merge(merge, above, top):
            raise SrBackendFailure("", "", f"{merge.above} is not based on {merge.top}")
        keys = (self._key(storage, name) for name in (merge.top, merge.target))
        merge_content(self._disks, *keys, is_pull=merge.is_pull)
        return self._relink(storage, merge)

    async def finish_merge(self, storage: StorageConfig, merge: MergeImages) -> StorageObservation:
        """Verify that a live merge has relinked `merge.above`, and relink its siblings.

        Raises:
            SrBackendFailure: The backing file of `merge.above` is not `merge.base`.
        """
        await self._simulate_call("finish_merge")
        if self._read(storage, merge.above).backing != merge.base:
            raise SrBackendFailure("", "", f"{merge.above} is not based on {merge.base}")
        return self._relink(storage, merge)

    def _relink(self, storage: StorageConfig, merge: MergeImages) -> StorageObservation:
        for name in (merge.above, *merge.siblings):
            self._write(storage, name, replace(self._read(storage, name), backing=merge.base))
        return self._observation(storage, *dict.fromkeys((merge.above, merge.target)))

    async def reserve(self, storage: StorageConfig, location: str) -> Path:
        """Return the name under which the simulated hypervisor stores the image `location`."""
        await self._simulate_call("reserve")
        self._verify_marker(storage)
        return Path(self._key(storage, location))

    async def commit_reserved(self, storage: StorageConfig, location: str) -> StorageObservation:
        """Create the disk `location`, whose content refers to the name from `reserve`."""
        await self._simulate_call("keep")
        self._verify_marker(storage)
        content = SAVED_IMAGE_PREFIX + self._key(storage, location)
        self._write(
            storage, location, SimulatedDisk(size=SAVED_IMAGE_SIZE, format="raw", content=content)
        )
        return self._observation(storage, location)

    async def staging_directory(self, storage: StorageConfig) -> Path | None:
        """Return the directory of the disks' data files for any SR, or None without `images`."""
        self._verify_marker(storage)
        return None if self._images is None else self._images.ensure_directory()

    async def find(self, storage: StorageConfig, location: str) -> Path | None:
        """Return the hypervisor's name for a saved image, or None if the disk does not exist.

        The name is that under which the disk, or the original that it is a copy of, was written. It
        is followed by "#" and `location`.
        """
        await self._simulate_call("find")
        self._verify_marker(storage)
        if self._key(storage, location) not in self._disks:
            return None
        content = self.content(storage, location)
        if content.startswith(IMAGE_PREFIX):  # Another host has sent the image.
            data = self._require_images(storage).materialize(content, SAVED_IMAGE_SIZE).read_bytes()
            content = data.rstrip(b"\0").decode()
        return Path(f"{content.removeprefix(SAVED_IMAGE_PREFIX)}#{location}")

    async def image_options(
        self,
        storage: StorageConfig,
        location: str,
        _image_format: str,
        layers: tuple[str, ...] = (),
    ) -> ImageOptions:
        """Return the options that open a raw file with the disk's content.

        The file is created if the content is only a string, and is resized to the disk's size.
        An import names no `layers`. The disk then gets a file of its own, which the import may change.

        Raises:
            SrOperationNotSupported: This storage has no `images`.
        """
        await self._simulate_call("image_options")
        content, size = self.content(storage, location), self._read(storage, location).size
        images = self._require_images(storage)
        options = file_options(images.materialize(content, size), "raw")
        others = (x for key, x in self._disks.items() if key != self._key(storage, location))
        if (
            layers
            or not content.startswith(IMAGE_PREFIX)
            or not any(content.encode() in x for x in others)
        ):
            return options
        content, path = images.create(location, size)
        control = CommandControl(lambda _share: None, lambda: False)
        await copy_into(file_options(path, "raw"), options, size, control, is_empty=True)
        self.write(storage, location, content)
        return file_options(path, "raw")

    async def empty(self, disk: DiskSpec, _control: CommandControl) -> ImageOptions:
        """Give the disk a new, empty raw file, and return the options to open it.

        The previous data file is deleted, unless another disk shares it.

        Raises:
            SrOperationNotSupported: This storage has no `images`.
        """
        await self._simulate_call("empty")
        before = self._read(disk.storage, disk.name)
        content, path = self._require_images(disk.storage).create(disk.name, before.size)
        self.write(disk.storage, disk.name, content)
        self._drop_image(before.content)
        return file_options(path, "raw")

    def _require_images(self, storage: StorageConfig) -> SimulatedImages:
        if self._images is None:
            raise SrOperationNotSupported(storage.sr_uuid)
        return self._images

    def _drop_image(self, content: str) -> None:
        if self._images is not None and content.startswith(IMAGE_PREFIX):
            disks = [data for key, data in self._disks.items() if _is_disk(key)]
            self._images.drop(content, [decode(data, SimulatedDisk).content for data in disks])

    def write(self, storage: StorageConfig, location: str, content: str) -> None:
        """Replace a disk's content, as a write by its guest would."""
        self._write(storage, location, replace(self._read(storage, location), content=content))

    def content(self, storage: StorageConfig, location: str) -> str:
        """Return a disk's content as its guest would read it, through its backing files."""
        disk = self._read(storage, location)
        if disk.content or not disk.backing:
            return disk.content
        return self.content(storage, disk.backing)

    def _location(self, storage: StorageConfig) -> str:
        location = storage.location
        return location if storage.shared else f"{self._host}:{location}"

    def _key(self, storage: StorageConfig, name: str) -> str:
        return f"{self._location(storage)}|{name}"

    def _read_all(self, storage: StorageConfig) -> dict[str, SimulatedDisk]:
        """Return the SR's disks by name, without those that another host deletes meanwhile."""
        prefix = self._key(storage, "")
        return {
            key.removeprefix(prefix): decode(data, SimulatedDisk)
            for key in sorted(self._disks)
            if key.startswith(prefix) and _is_disk(key) and (data := self._disks.get(key))
        }

    def _read(self, storage: StorageConfig, name: str) -> SimulatedDisk:
        data = self._disks.get(self._key(storage, name))
        if data is None:
            raise vdi_missing_error(storage, name)
        return decode(data, SimulatedDisk)

    def _write(self, storage: StorageConfig, name: str, disk: SimulatedDisk) -> None:
        self._disks[self._key(storage, name)] = encode(disk)

    def _verify_marker(self, storage: StorageConfig) -> None:
        if marker_uuid(self._disks.get(self._key(storage, MARKER))) != storage.sr_uuid:
            raise SrBackendFailure("", "", f"{self._location(storage)} does not contain this SR")

    def _observation(self, storage: StorageConfig, *names: str) -> StorageObservation:
        return self._describe({name: self._read(storage, name) for name in names}, storage)

    def _describe(
        self, disks: Mapping[str, SimulatedDisk], storage: StorageConfig
    ) -> StorageObservation:
        percent = int(self._disks.get(USED_PERCENT_KEY, b"0"))
        sizes = [disk.size for disk in self._read_all(storage).values()] if percent else []
        return StorageObservation(
            physical_size=SR_SIZE,
            physical_utilisation=sum(size * percent // 100 for size in sizes),
            disks=tuple(
                DiskObservation(
                    location=name,
                    virtual_size=disk.size,
                    physical_utilisation=disk.size * percent // 100,
                    format=disk.format,
                    backing=disk.backing,
                )
                for name, disk in disks.items()
            ),
        )

    async def _simulate_call(self, name: str) -> None:
        """Yield to the event loop, and raise any fault that is injected at the point `name`."""
        await asyncio.sleep(0)
        if error := self._faults(name):
            raise error
