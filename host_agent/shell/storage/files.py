"""Storage adapter for SRs in directories, whose disks are image files.

Problem: the agent can crash at any step of creating or cloning a disk. It must never leave a
partial disk under a valid name, or a source disk without its data.

Mechanism: an image is written as a hidden temporary file (the draft), and renamed once it is complete
and flushed. A clone first hard-links its source's file under the name of the base image. It then
replaces the source with an empty overlay, by another rename.

Safety: renames are atomic, so the source's name leads to all of its content at all times. File
names are UUIDs that are never reused. Image formats are always specified, because if QEMU probed
them, a guest could choose which files its host opens.
"""

import errno
import json
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from shutil import rmtree
from typing import Final

import structlog
from msgspec import structs

from host_agent.shell.images.cluster_sizes import DEFAULT_CLUSTER_BYTES, choose_cluster_bytes
from host_agent.shell.images.offline_merges import (
    finish_live_merge,
    kill_tools_on_lease_expiry,
    merge_offline,
)
from host_agent.shell.ports.always_active import AlwaysActive
from host_agent.shell.ports.storage import (
    BulkWrite,
    CopyWrite,
    ImageWrite,
    MergeWrite,
    vdi_missing_error,
)
from host_agent.shell.ports.without_block_lists import WithoutBlockLists
from host_agent.shell.qemu.vtpm_store import remove_all_copies
from host_agent.shell.storage import label_files
from host_agent.shell.storage.bulk_writes import claim_for_copies, estimate_copies, estimate_merge
from host_agent.shell.storage.heartbeat_location import HEARTBEAT_SUBDIRECTORY
from host_agent.shell.storage.isos import observe_directory
from host_agent.shell.storage.space_accounting import read_shared_space, update_allocation
from shared.images.chains import (
    SR_MARKER,
    open_image,
    read_header,
    resolve_chain,
    safe_backing_name,
    validate_image_name,
)
from shared.images.control import NO_SPACE_ERRORS, CommandControl, sr_full_error
from shared.images.formats.qcow2_overlay import OVERLAY_BYTES_MAX, empty_overlay
from shared.images.image_map import discard_content
from shared.images.options import ImageOptions
from shared.images.qemu_img import ImageResolver, chain_options, run, source_options
from shared.images.space_claims import (
    CLAIM_PREFIX,
    SpaceRequest,
    allocated_bytes,
    measure_space,
)
from shared.images.space_guard import guard_space
from shared.limits.names import (
    ImageFormat,
    is_directory_path,
    is_image_format,
    is_image_name,
    validate,
)
from shared.process.files import fsync_path, open_private, rename_durably, write_atomically
from shared.process.threads import directories_of, in_sr_thread, on_sr_file
from shared.protocol.storage import (
    SKIPPED_MAX,
    DiskObservation,
    DiskSpec,
    MergeImages,
    StorageConfig,
    StorageObservation,
)
from shared.storage.disk_images import QCOW2, RAW, Qcow2Header
from shared.storage.disk_names import boot_image
from shared.storage.space_reserve import Space
from shared.xenapi.errors import (
    SrBackendFailure,
    SrFull,
    SrNotEmpty,
    SrOperationNotSupported,
    SrUnknownDriver,
)
from shared.xenapi.wording import format_size

# The result of a scan must fit into one message.
DISKS_MAX: Final = 30_000
_UUID_BYTES: Final = 36
_SECTOR_BYTES: Final = 512


log = structlog.get_logger(__name__)


class FileStorage(AlwaysActive, WithoutBlockLists):
    """The `Storage` implementation for SRs in directories of this host.

    `image_of` resolves the source of a copy, which may be in an SR of another type.
    """

    def __init__(self, image_of: ImageResolver | None = None) -> None:
        self._image_of = image_of or self.image_options

    async def attach(self, storage: StorageConfig, *, is_new: bool) -> StorageObservation:
        """Verify the SR's marker file, and return the SR's sizes.

        With `is_new`, a missing marker is created first, as is the directory of a `file` or NFS SR.

        Raises:
            SrBackendFailure: The marker is missing, or belongs to another SR.
        """
        directory = _sr_directory(storage)

        def initialize_and_verify() -> None:
            is_mounted_here = storage.parsed.share is not None
            # An always-shared directory must exist, or the administrator has not mounted it.
            if is_new and (not storage.kind.is_shared or is_mounted_here):
                directory.mkdir(parents=True, exist_ok=True)
            marker = directory / SR_MARKER
            if is_new and directory.is_dir() and not marker.exists():
                write_atomically(marker, storage.sr_uuid.encode())
            _verified_directory(storage)

        await in_sr_thread(directory, initialize_and_verify)
        return await _observe_sr(storage)

    async def detach(self, storage: StorageConfig, *, is_final: bool) -> None:
        """If `is_final`, remove the SR's marker, temporary files, heartbeats and TPM state.

        The call does nothing if the marker is missing or belongs to another SR.

        Raises:
            SrNotEmpty: `is_final` is set, but the SR still has images.
        """
        if not is_final:
            return
        directory = _sr_directory(storage)

        def clear() -> None:
            marker = directory / SR_MARKER
            if not marker.exists() or _read_marker(directory) != storage.sr_uuid:
                return
            if _image_names(directory):
                raise SrNotEmpty
            for draft in (*directory.glob(".*.tmp"), *directory.glob(f"{CLAIM_PREFIX}*")):
                draft.unlink(missing_ok=True)
            for import_directory in directory.glob(".import-*"):  # staging_files.py
                rmtree(import_directory, ignore_errors=True)
            remove_all_copies(directory)
            marker.unlink()
            label_files.remove_labels(directory)
            # Hosts write heartbeats for as long as the marker exists.
            rmtree(directory / HEARTBEAT_SUBDIRECTORY, ignore_errors=True)
            fsync_path(directory)

        await in_sr_thread(directory, clear)

    async def check(self, storage: StorageConfig) -> None:
        """Verify the SR's marker, and that its file system responds and is writable."""
        await in_sr_thread(storage.location, _check_directory, storage)

    async def read_generation(self, storage: StorageConfig) -> str:
        """Return the stamp with the SR's generation, or ""."""
        return await in_sr_thread(
            storage.location, _while_verified, storage, label_files.read_stamp
        )

    async def replace_generation(self, storage: StorageConfig, old: str, new: str) -> str:
        """Replace the stamp `old` if the SR still has it, and return the SR's stamp."""
        change = partial(label_files.replace_stamp, old=old, new=new)
        return await in_sr_thread(storage.location, _while_verified, storage, change)

    async def read_marks(self, storage: StorageConfig) -> list[str]:
        """Return the SR's marks."""
        return await in_sr_thread(
            storage.location, _while_verified, storage, label_files.read_marks
        )

    async def set_mark(self, storage: StorageConfig, mark: str, *, is_set: bool) -> None:
        """Add a mark to the SR, or remove it."""
        change = partial(label_files.set_mark, mark=mark, is_set=is_set)
        await in_sr_thread(storage.location, _while_verified, storage, change)

    async def measure(self, storage: StorageConfig) -> Space:
        """Return the space of the SR's file system."""
        return await in_sr_thread(storage.location, measure_space, storage.location)

    async def scan(self, storage: StorageConfig) -> StorageObservation:
        """Return the SR's sizes and images.

        Images that are unsafe to open, unreadable or beyond DISKS_MAX are listed as `skipped`
        instead. That list is limited to SKIPPED_MAX names. An image whose header refers to an
        unsafe file is not skipped, but has None as its `backing`.
        """

        def list_images() -> tuple[list[DiskObservation], list[str]]:
            directory = _verified_directory(storage)
            names, disks, skipped = _image_names(directory), [], []
            for name in names[:DISKS_MAX]:
                try:
                    disks.append(_observe_image(directory / name))
                except (OSError, SrBackendFailure) as error:
                    _verified_directory(
                        storage
                    )  # Fail the scan if the whole SR has become unreadable.
                    log.warning("scan.image_skipped", sr=storage.sr_uuid, why=str(error))
                    # Otherwise it was deleted during the scan.
                    if os.path.lexists(directory / name):
                        skipped.append(name)
            return disks, [*skipped, *names[DISKS_MAX:]]

        disks, skipped = await in_sr_thread(storage.location, list_images)
        observation = await _observe_sr(storage, *disks)
        return structs.replace(observation, skipped=tuple(skipped[:SKIPPED_MAX]))

    async def create_disks(
        self, specs: tuple[DiskSpec, ...], control: CommandControl
    ) -> StorageObservation:
        """Create the specified image files in sequence, and roll all of them back on a failure.

        Space is claimed first for full copies and migration targets. Files that already exist are
        not rewritten, but a failure removes them too. The result has the first SR's sizes, and
        lists the disks and their new base images.
        """
        disks: list[DiskObservation] = []
        try:
            async with claim_for_copies(self, specs, control) as guarded:
                for number, spec in enumerate(specs):
                    guarded.check()
                    disks += await self._create_disk(spec, guarded.part(number, len(specs)))
            control.check()
        except Exception:  # Not on an asyncio cancellation: the next agent resumes the command.
            await self.roll_back_disks(specs)
            raise
        return await _observe_sr(specs[0].storage, *disks)

    async def _create_disk(self, spec: DiskSpec, control: CommandControl) -> list[DiskObservation]:
        """Create one disk unless it exists, and return its new base image, if any, and the disk.

        The disk is an overlay on `spec.base` if that is set, else a full copy of `spec.source` if
        that is set, and otherwise empty. If `spec.turns_source_into_base`, the source is first
        replaced with an overlay on the new base image.
        """
        directory = await _verify_sr(spec.storage)
        path = directory / validate_image_name(spec.name)
        bases = []
        if spec.turns_source_into_base:
            await self._turn_source_into_base(spec, control)
            bases = [await _observe_in_thread(_image_path(spec.storage, spec.base))]
        if not await on_sr_file(Path.exists, path):
            if spec.base:
                await _create_overlay(_image_path(spec.storage, spec.base), path, spec, control)
            elif spec.source:
                await self._copy(spec, path, control)
            else:
                await _create_image(path, spec, control)
        return [*bases, await _observe_in_thread(path)]

    async def _copy(self, spec: DiskSpec, path: Path, control: CommandControl) -> None:
        """Create the image `path` as a full copy of the disk's source."""
        source = await source_options(spec, self._image_of)
        options = (
            "convert",
            *source.objects,
            "-p",
            "-O",
            _validate_format(spec.format),
            "--image-opts",
        )
        await _write_image(path, spec, control, *options, source, "{}", key=source.key)
        await in_sr_thread(path.parent, update_allocation, path.parent)

    async def image_options(
        self,
        storage: StorageConfig,
        location: str,
        image_format: str,
        layers: tuple[str, ...] = (),
    ) -> ImageOptions:
        """Return the options with which QEMU opens the disk's chain.

        If `layers` is given, file locking is disabled, so the options may be used only for reading.

        The SR's marker and every image of the chain are validated first.

        Raises:
            VdiMissing: The disk's image does not exist.
        """

        def find() -> ImageOptions:
            directory = _verified_directory(storage)
            path, *_ = (directory / validate_image_name(name) for name in (location, *layers))
            if not path.exists():
                raise vdi_missing_error(storage, location)
            return chain_options(
                resolve_chain(path, image_format, layers), disable_locking=bool(layers)
            )

        return await in_sr_thread(storage.location, find)

    async def empty(self, disk: DiskSpec, control: CommandControl) -> ImageOptions:
        """Discard the image's content, and return the options with which to write it.

        A qcow2 image that had data and has no backing file is also replaced with a new file, to
        release the space of its tables.
        """
        options = await self.image_options(disk.storage, disk.name, disk.format)
        had_data = await discard_content(options, disk.size, control)
        if had_data and disk.format != RAW and "backing.driver" not in options.options:
            # A cleared qcow2 image retains some MB of tables, so replace it with a new image.
            path = _image_path(disk.storage, disk.name)
            try:
                await _create_image(path, disk, control)
            except SrFull:  # Other writers have used the space. The old image is good enough.
                await in_sr_thread(path.parent, _draft_path(path).unlink, True)
        return options

    async def _turn_source_into_base(self, spec: DiskSpec, control: CommandControl) -> None:
        """Hard-link the source as the base image, then replace the source with an overlay.

        Steps that an earlier attempt has completed are skipped.

        Raises:
            VdiMissing: Neither the source nor the base image exists.
            SrBackendFailure: Hard links cannot be recognized, as on some SMB and FUSE mounts.
        """
        directory = _sr_directory(spec.storage)
        source, base = (_image_path(spec.storage, name) for name in (spec.source, spec.base))

        def link() -> None:
            if not base.exists():
                if not source.exists():
                    raise vdi_missing_error(spec.storage, spec.source)
                os.link(source, base)
                # Otherwise the source would not be replaced, and its guest would write to the base.
                if not source.samefile(base):
                    base.unlink()
                    why = (
                        f"the file system of {directory} gives hard links different inode numbers, "
                        "so its disks cannot be cloned; move the disk to a local or NFS SR"
                    )
                    raise SrBackendFailure("", "", why)
                fsync_path(directory)

        await in_sr_thread(directory, link)
        if await on_sr_file(os.path.samefile, source, base):
            await _create_overlay(base, source, spec, control)

    @asynccontextmanager
    async def claim_space(
        self, storage: StorageConfig, write: BulkWrite, control: CommandControl
    ) -> AsyncIterator[CommandControl]:
        """Claim space for a bulk write; yield a control that is cancelled if space runs out.

        The claim is a file in the SR's directory, so that the SR's other hosts see it.

        Raises:
            SrFull: The write does not fit above the SR's reserve, or was stopped to protect it.
        """
        directory = await _verify_sr(storage)
        request = await self._space_request(directory, write, control)
        async with guard_space(replace(request, reserve=storage.space_reserve), control) as guarded:
            yield guarded

    async def _space_request(
        self, directory: Path, write: BulkWrite, control: CommandControl
    ) -> SpaceRequest:
        """Return the estimated space that a bulk write to the SR in `directory` still needs.

        Copies, and an `ImageWrite` with `is_total`, need their size less the bytes that the images
        and their drafts already use. Any other `ImageWrite` needs its `size`. A merge needs the
        growth of its target, and releases the space of its source. A `MemoryWrite` needs its
        `size`, or nothing if its image or draft already exists.
        """
        if isinstance(write, MergeWrite):
            needed = await estimate_merge(directory, write, control)
            released = await in_sr_thread(directory, allocated_bytes, directory / write.source)
            return SpaceRequest(
                directory=directory,
                needed=needed,
                paths=(directory / write.target,),
                released=released,
            )
        names = [x.name for x in write.specs] if isinstance(write, CopyWrite) else [write.location]
        images = [directory / validate_image_name(name) for name in names]
        paths = (*images, *map(_draft_path, images))
        allocated = await in_sr_thread(directory, allocated_bytes, *paths)
        if isinstance(write, CopyWrite):
            needed = await estimate_copies(write.specs, self._image_of, control) - allocated
        elif isinstance(write, ImageWrite):
            needed = write.size - allocated if write.is_total else write.size
        else:
            has_started = await in_sr_thread(directory, any, map(Path.exists, paths))
            needed = 0 if has_started else write.size
        needed_max = write.size_max if isinstance(write, ImageWrite) else 0
        return SpaceRequest(
            directory=directory, needed=max(0, needed), paths=paths, needed_max=needed_max
        )

    async def capture(self, spec: DiskSpec) -> None:
        """Raise SrOperationNotSupported, because snapshots in this SR are overlays."""
        raise SrOperationNotSupported(spec.storage.sr_uuid)

    async def stage(self, spec: DiskSpec) -> str:
        """Create an empty draft image for a hypervisor to fill, and return its path.

        An existing draft of the disk is replaced.
        """
        directory = await _verify_sr(spec.storage)
        draft = _draft_path(directory / validate_image_name(spec.name))
        await in_sr_thread(draft.parent, lambda: draft.unlink(missing_ok=True))
        create = ("create", "-q", "-f", _validate_format(spec.format))
        arguments = (*create, draft, str(spec.size))
        await run(arguments, size=spec.size, directory=directory)
        return str(draft)

    async def commit_staged(self, spec: DiskSpec) -> None:
        """Flush the draft from `stage`, and rename it to the disk's name."""
        path = _image_path(spec.storage, spec.name)
        await on_sr_file(rename_durably, _draft_path(path), path)

    async def roll_back_disks(self, specs: tuple[DiskSpec, ...]) -> None:
        """Remove the specified images and their drafts, and restore unused sources of clones.

        The disks are processed in reverse order, and missing files are ignored. Restoring a source
        renames its base image back. If the source has been written to or is open, it keeps its
        overlay and the base image.
        """
        for spec in reversed(specs):
            roll_back = partial(
                _roll_back_disk, spec, restores_source=not await _is_source_used(spec)
            )
            await in_sr_thread(spec.storage.location, roll_back)

    async def has_all(self, specs: tuple[DiskSpec, ...]) -> bool:
        """Return whether the image files of all specified disks exist."""
        paths = [_image_path(spec.storage, spec.name) for spec in specs]
        return await in_sr_thread(
            directories_of(paths), lambda: all(path.exists() for path in paths)
        )

    async def observe_disks(self, specs: tuple[DiskSpec, ...]) -> StorageObservation:
        """Return the state of the specified images, with the sizes of the first disk's SR."""
        directory = _sr_directory(specs[0].storage)
        await in_sr_thread(directory, update_allocation, directory)
        disks = [await _observe_in_thread(_image_path(spec.storage, spec.name)) for spec in specs]
        return await _observe_sr(specs[0].storage, *disks)

    async def delete(self, storage: StorageConfig, location: str) -> StorageObservation:
        """Delete an image, its draft and its reset-on-boot overlay, and return the SR's sizes.

        Missing files are ignored. Backing files are not deleted.
        """
        directory = await _verify_sr(storage)

        def remove() -> None:
            path = directory / validate_image_name(location)
            for file in (path, _draft_path(path), directory / boot_image(location)):
                file.unlink(missing_ok=True)
            fsync_path(directory)

        await in_sr_thread(directory, remove)
        return await _observe_sr(storage)

    async def resize(
        self, storage: StorageConfig, location: str, *, image_format: str, size: int
    ) -> StorageObservation:
        """Grow the image to `size` bytes, unless it is already that large.

        The result has the SR's sizes and the image.

        Raises:
            VdiMissing: The image does not exist.
        """
        directory = await _verify_sr(storage)
        path = directory / validate_image_name(location)
        if not await in_sr_thread(directory, path.exists):
            raise vdi_missing_error(storage, location)
        if (await _observe_in_thread(path)).virtual_size < size:
            options = await self.image_options(storage, location, image_format)
            arguments = ("resize", "-q", "--image-opts", options, str(size))
            await run(arguments, size=size, directory=directory)
            await on_sr_file(fsync_path, path)
        return await _observe_sr(storage, await _observe_in_thread(path))

    async def merge(
        self,
        storage: StorageConfig,
        merge: MergeImages,
        control: CommandControl,
        lease_left_s: Callable[[], float],
    ) -> StorageObservation:
        """Merge images offline with QEMU's tools, which are killed if the lease expires.

        The result has the SR's sizes, `merge.above` and `merge.target`. The merged image is not
        deleted.
        """
        directory = await _verify_sr(storage)
        async with kill_tools_on_lease_expiry(merge, lease_left_s):
            await merge_offline(directory, merge, control)
        return await _observe_merge_result(storage, merge)

    async def finish_merge(self, storage: StorageConfig, merge: MergeImages) -> StorageObservation:
        """Verify a live merge in the image files, and relink the headers of the siblings.

        The result has the SR's sizes, `merge.above` and `merge.target`.
        """
        await finish_live_merge(await _verify_sr(storage), merge)
        return await _observe_merge_result(storage, merge)

    async def reserve(self, storage: StorageConfig, location: str) -> Path:
        """Return the draft path for the disk `location`, or the disk's path if it exists.

        No file is created, and no space is claimed.
        """

        def choose_path() -> Path:
            path = _verified_directory(storage) / validate_image_name(location)
            return path if path.exists() else _draft_path(path)

        return await in_sr_thread(storage.location, choose_path)

    async def commit_reserved(self, storage: StorageConfig, location: str) -> StorageObservation:
        """Flush the draft from `reserve` and rename it to `location`, unless that exists.

        In both cases, the result has the SR's sizes and the image.
        """

        def commit() -> Path:
            path = _verified_directory(storage) / validate_image_name(location)
            if not path.exists():
                rename_durably(_draft_path(path), path)
            return path

        path = await in_sr_thread(storage.location, commit)
        return await _observe_sr(storage, await _observe_in_thread(path))

    async def find(self, storage: StorageConfig, location: str) -> Path | None:
        """Return the path of the image file, or None if it does not exist."""

        def existing_path() -> Path | None:
            path = _verified_directory(storage) / validate_image_name(location)
            return path if path.exists() else None

        return await in_sr_thread(storage.location, existing_path)

    async def staging_directory(self, storage: StorageConfig) -> Path | None:
        """Return the SR's directory, after verifying its marker."""
        return await _verify_sr(storage)


async def _observe_merge_result(storage: StorageConfig, merge: MergeImages) -> StorageObservation:
    names = dict.fromkeys((merge.above, merge.target))
    return await _observe_sr(
        storage, *[await _observe_in_thread(_image_path(storage, name)) for name in names]
    )


async def _observe_sr(storage: StorageConfig, *disks: DiskObservation) -> StorageObservation:
    return await in_sr_thread(storage.location, _observe_space, storage, *disks)


def _observe_space(storage: StorageConfig, *disks: DiskObservation) -> StorageObservation:
    directory = _sr_directory(storage)
    space = None if storage.shared else read_shared_space(directory)
    return structs.replace(observe_directory(directory, *disks), shared_space=space)


def observe_mounted_sr(storage: StorageConfig) -> StorageObservation:
    """Return the sizes of a directory SR, and never those of an empty mount point. The call blocks.

    Raises:
        SrBackendFailure: The SR's marker is missing, or belongs to another SR.
    """
    return _while_verified(storage, lambda _: _observe_space(storage))


def _sr_directory(storage: StorageConfig) -> Path:
    if not storage.kind.has_files:
        raise SrUnknownDriver(storage.type)
    location = storage.location
    return Path(validate(location, is_directory_path, "device_config:location"))


async def _verify_sr(storage: StorageConfig) -> Path:
    return await in_sr_thread(storage.location, _verified_directory, storage)


def _verified_directory(storage: StorageConfig) -> Path:
    """Return the SR's directory, after verifying the UUID in its marker file.

    The existence of the directory proves nothing, because an unmounted mount point exists too.

    Raises:
        SrBackendFailure: The marker is missing, or belongs to another SR.
    """
    directory = _sr_directory(storage)
    try:
        marker_uuid = _read_marker(directory)
    except FileNotFoundError:
        raise SrBackendFailure(
            "", "", f"{directory} does not exist or is not an SR (no {SR_MARKER})"
        ) from None
    if marker_uuid != storage.sr_uuid:
        raise SrBackendFailure("", "", f"{directory} belongs to another SR, {marker_uuid}")
    return directory


def _while_verified[T](storage: StorageConfig, call: Callable[[Path], T]) -> T:
    """Call a function of the SR's directory. An unmount meanwhile must not look like an empty SR."""
    result = call(_verified_directory(storage))
    _verified_directory(storage)
    return result


def _check_directory(storage: StorageConfig) -> None:
    """Read the marker from the device or server, and update the times of the SR's directory.

    The marker is never opened for writing. On NFS, a dead host's delegation for that file would
    then block the other hosts, just when they have to restart its VMs.
    """
    directory = _verified_directory(storage)
    with open_image(directory / SR_MARKER) as marker:
        os.posix_fadvise(marker.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        marker.read(_UUID_BYTES)
    try:
        os.utime(directory)
    except OSError as error:
        # Guests can still use their disks after these errors.
        if error.errno not in {*NO_SPACE_ERRORS, errno.EACCES, errno.EPERM}:
            raise OSError(error.errno, error.strerror, str(directory)) from None


def _read_marker(directory: Path) -> str:
    """Return the SR UUID from the marker file in a directory."""
    with open_image(directory / SR_MARKER) as file:
        return file.read(_UUID_BYTES).decode(errors="replace")


def _image_names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir() if is_image_name(path.name))


def _image_path(storage: StorageConfig, location: str) -> Path:
    return _sr_directory(storage) / validate_image_name(location)


def _draft_path(path: Path) -> Path:
    return path.with_name(f".{path.name}.tmp")


async def _is_source_used(spec: DiskSpec) -> bool:
    """Return whether a clone's source has been written to since the clone, or is open.

    The operation locks the disk. However, if this host was frozen and declared dead in the
    meantime, a guest on another host may be using it. A source that cannot be checked counts as
    used. The result is False if `spec` does not turn its source into a base image, or if the source
    has not been replaced with an overlay yet.
    """
    if not spec.turns_source_into_base:
        return False
    directory = _sr_directory(spec.storage)
    source, base = (_image_path(spec.storage, name) for name in (spec.source, spec.base))
    if not await in_sr_thread(
        directory, lambda: source.exists() and base.exists() and not source.samefile(base)
    ):
        return False
    try:
        images = await on_sr_file(resolve_chain, source, spec.format)
        check = ("check", "--output=json", "--image-opts", chain_options(images))
        output = await run(check, directory=directory)
    except SrBackendFailure:
        return True
    return bool(json.loads(output).get("allocated-clusters"))


def _roll_back_disk(spec: DiskSpec, *, restores_source: bool) -> None:
    """Remove a disk and its drafts. With `restores_source`, also undo a clone's base image.

    Undoing renames the base image over the source, or deletes it if it is still a hard link to the
    source. Missing files are ignored.
    """
    directory = _sr_directory(spec.storage)
    path = _image_path(spec.storage, spec.name)
    path.unlink(missing_ok=True)
    _draft_path(path).unlink(missing_ok=True)
    if spec.turns_source_into_base:
        source, base = (_image_path(spec.storage, name) for name in (spec.source, spec.base))
        _draft_path(source).unlink(missing_ok=True)
        if base.exists() and restores_source:
            if source.exists() and source.samefile(base):
                base.unlink()
            else:
                rename_durably(base, source)
    fsync_path(directory)


def _validate_format(text: str) -> ImageFormat:
    return validate(text, is_image_format, "format")


async def _create_overlay(base: Path, path: Path, spec: DiskSpec, control: CommandControl) -> None:
    """Create an empty image at `path` whose backing file is `base`.

    An existing file is replaced. If `spec.is_live`, the cluster size is chosen from the guest's
    writes to `base`.
    """
    backing_format = _validate_format(spec.source_format)
    if spec.format != QCOW2 or spec.size > OVERLAY_BYTES_MAX:
        size = format_size(spec.size)
        raise SrBackendFailure("", "", f"{path.name} cannot be an overlay of {size}")
    clusters = (
        await choose_cluster_bytes(base, spec.size, control)
        if spec.is_live
        else DEFAULT_CLUSTER_BYTES
    )
    control.check()
    image = empty_overlay(
        spec.size, base.name, backing_format=backing_format, cluster_bytes=clusters
    )
    await on_sr_file(_write_overlay, path, image)


def _write_overlay(path: Path, image: bytes) -> None:
    """Write an image to a draft, then flush the draft and rename it to `path`."""
    draft, free = _draft_path(path), measure_space(path.parent).free
    try:
        draft.unlink(missing_ok=True)
        with open(draft, "xb", opener=open_private) as file:
            file.write(image)
        rename_durably(draft, path)
    except OSError as error:
        if error.errno in NO_SPACE_ERRORS:
            raise sr_full_error(len(image), free) from error
        raise SrBackendFailure("", "", f"{path} cannot be written: {error.strerror}") from error


async def _create_image(path: Path, spec: DiskSpec, control: CommandControl) -> None:
    create = ("create", "-q", "-f", _validate_format(spec.format))
    await _write_image(path, spec, control, *create, "{}", str(spec.size))


async def _write_image(
    path: Path,
    spec: DiskSpec,
    control: CommandControl,
    *command: str | ImageOptions,
    key: bytes = b"",
) -> None:
    """Run qemu-img to write a draft, then flush the draft and rename it to `path`.

    The argument "{}" in `command` stands for the draft's path.
    """
    draft = _draft_path(path)
    await in_sr_thread(draft.parent, lambda: draft.unlink(missing_ok=True))
    arguments = [draft if argument == "{}" else argument for argument in command]
    await run(tuple(arguments), size=spec.size, directory=path.parent, control=control, key=key)
    await on_sr_file(rename_durably, draft, path)


async def _observe_in_thread(path: Path) -> DiskObservation:
    return await on_sr_file(_observe_image, path)


def _observe_image(path: Path) -> DiskObservation:
    """Return an image's sizes, format and backing file. The image may be in use.

    The format is the file's suffix. `backing` is "" if there is no backing file, and None if the
    header refers to an unsafe file.
    """
    with open_image(path) as file:
        status = os.fstat(file.fileno())
    header = Qcow2Header(virtual_size=-(-status.st_size // _SECTOR_BYTES) * _SECTOR_BYTES)
    if (image_format := path.suffix[1:]) != RAW:
        header = read_header(path)
    return DiskObservation(
        location=path.name,
        virtual_size=header.virtual_size,
        physical_utilisation=status.st_blocks * _SECTOR_BYTES,
        format=image_format,
        backing=safe_backing_name(header),
    )
