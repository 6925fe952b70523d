"""Validates uploaded images before a disk is changed, and writes them to the disk.

An image either contains a whole disk, or is a difference that is applied to the disk's current
content: a differencing VHD or a qcow2 delta. QEMU never opens a difference, because that would also
open the files that it names (I29).
"""

import os
import struct
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from host_agent.shell.transfers.image_check import check_image, find_sparse_ranges
from shared.images.control import CommandControl
from shared.images.formats.blocks import BLOCK_BYTES
from shared.images.formats.qcow2_delta import Qcow2Delta, read_qcow2_delta
from shared.images.formats.vhd import (
    SECTOR,
    Read,
    VhdDifference,
    check_vhd,
    footer_uuid,
    vhd_difference,
)
from shared.images.nbd import open_nbd_image
from shared.images.options import ImageOptions
from shared.images.qemu_img import copy_into, run
from shared.images.space_estimates import (
    estimate_copy_bytes,
    estimate_overwrite_bytes,
    with_metadata,
)
from shared.process.threads import in_sr_thread, on_sr_file
from shared.protocol.requests.transfer import is_zero
from shared.protocol.storage import ImportDisk
from shared.storage.disk_images import (
    QCOW2,
    QCOW2_DELTA,
    VHD,
    VHDX,
    VMDK,
    ImageError,
    ImageHeader,
    read_image_header,
)
from shared.xenapi.errors import SrBackendFailure, VdiContentIdMismatch, VdiIoError
from shared.xenapi.wording import format_sizes

Difference = VhdDifference | Qcow2Delta

_CHUNK_BYTES: Final = 1024 * 1024
# QEMU's driver names where they differ, and the options that preserve the disk's exact size.
_DRIVERS: Final = {VHD: "vpc"}
_OPEN_OPTIONS: Final = {VHD: {"force_size_calc": "current_size"}}
# The VHDX of a VM that was powered off has its last changes in a log, which must be replayed.
# Changing the file is safe, because it is the agent's own copy.
_REPAIR_OPTIONS: Final = {VHDX: ("-r", "all")}
# VHD sizes are often rounded up to a whole cylinder, of at most 16 heads and 255 sectors.
_CYLINDER_BYTES_MAX: Final = 16 * 255 * SECTOR
# The meaning of the exit codes of `qemu-img check`. Code 1 comes with its own message.
_CHECK_EXIT_MESSAGES: Final = {
    "2": "its metadata is inconsistent; `qemu-img check` lists the errors",
    # Leaked clusters result from a lost table, but also from a host crash during a write. Only the
    # user can know which it was.
    "3": "it has leaked clusters, which belong to no part of the disk. If no data is missing in its "
    "VM, repair the file with `qemu-img check -r leaks`",
}
_NOT_READ: Final = "error while reading"


@contextmanager
def _open_reader(path: Path) -> Iterator[Read]:
    with path.open("rb") as file:
        yield lambda offset, length: os.pread(file.fileno(), length, offset)


@asynccontextmanager
async def _open_reader_in_thread(path: Path) -> AsyncIterator[Read]:
    """Open and close the file in a thread. The yielded function must also be called in a thread."""
    stack = ExitStack()
    try:
        yield await in_sr_thread(path.parent, lambda: stack.enter_context(_open_reader(path)))
    finally:
        await in_sr_thread(path.parent, stack.close)


@dataclass(frozen=True, slots=True)
class WholeImage:
    """An uploaded image with the complete content of a disk of `size` bytes.

    If `ranges` is set, the image has data only in them. QEMU would need a minute per TiB to find
    the holes of a VMDK.
    """

    source: ImageOptions
    size: int
    uuid: str
    is_difference: bool = False
    ranges: list[tuple[int, int]] | None = None

    async def estimate(self, _target: ImageOptions, control: CommandControl) -> int:
        """Return the estimated bytes that the image's data allocates on the disk.

        Raises:
            VdiIoError: The image is damaged, so that its allocation map cannot be read.
        """
        if self.ranges is not None:
            # A range may begin and end within a cluster.
            return with_metadata(sum(length + 2 * BLOCK_BYTES for _, length in self.ranges))
        try:
            return await estimate_copy_bytes(self.source, self.size, control)
        except SrBackendFailure as error:
            raise VdiIoError(f"the image is damaged: {error.parameters[2]}") from error

    async def apply(self, target: ImageOptions, control: CommandControl) -> None:
        """Write the image to the disk `target`, which must be empty."""
        if self.ranges is None:
            await apply_image(self.source, target, self.size, control)
            return
        async with (
            open_nbd_image(self.source, writes=False) as source,
            open_nbd_image(target, writes=True) as image,
        ):
            for start, length in self.ranges:
                for offset in range(start, start + length, _CHUNK_BYTES):
                    control.check()
                    control.on_progress(offset / self.size)
                    try:
                        data = await source.read(offset, min(_CHUNK_BYTES, start + length - offset))
                    except OSError as error:
                        raise VdiIoError(f"the image is damaged: {error}") from error
                    if not is_zero(data):
                        await image.write(offset, data)
            await image.flush()


@dataclass(frozen=True, slots=True)
class DifferenceImage:
    """An uploaded difference, which is applied to a disk's current content."""

    difference: Difference
    path: Path
    is_difference: bool = True

    @property
    def uuid(self) -> str:
        """The UUID of the image itself, not of its parent."""
        return self.difference.own

    async def estimate(self, target: ImageOptions, control: CommandControl) -> int:
        """Return the bytes of the changes that the disk cannot overwrite in place.

        The result is the expected growth of the disk: whole clusters, plus qcow2 metadata.
        """
        async with _open_reader_in_thread(self.path) as read:
            changes = self.difference.ranges(read)
            ranges = ((start, length) for offset, start, length in changes if offset is not None)
            return await estimate_overwrite_bytes(ranges, target, control, source=self.path)

    async def apply(self, target: ImageOptions, control: CommandControl) -> None:
        """Write the changed ranges to the disk `target`."""
        await apply_difference(self.difference, self.path, target, control)


async def load_uploaded_image(path: Path, action: ImportDisk) -> WholeImage | DifferenceImage:
    """Validate an uploaded file against the import's format and disk, and return its image.

    The log of a VHDX is replayed into the file.

    The result is a `DifferenceImage` for a difference, and otherwise a `WholeImage`, whose `uuid`
    is "" unless its format is VHD or qcow2-delta.

    Raises:
        VdiContentIdMismatch: The parent of a difference is not the disk's content.
        VdiIoError: The image is damaged, incomplete, unsafe or larger than the disk.
    """
    difference = await on_sr_file(load_difference, path, action, action.size)
    if isinstance(difference, Qcow2Delta) and difference.is_whole:
        source = await validate_image(path, QCOW2, action.size)
        return WholeImage(source, action.size, difference.own)
    if difference is not None:
        return DifferenceImage(difference, path)
    source = await validate_image(path, action.content, action.size)
    if action.content == VMDK:
        return WholeImage(source, action.size, "", ranges=await find_sparse_ranges(path))
    return WholeImage(
        source, action.size, await on_sr_file(vhd_uuid, path) if action.content == VHD else ""
    )


def load_difference(path: Path, action: ImportDisk, size: int) -> Difference | None:
    """Return the result of `parse_difference` for a file."""
    with _open_reader(path) as read:
        return parse_difference(read, path.stat().st_size, action, size)


def parse_difference(
    read: Read, image_size: int, action: ImportDisk, size: int
) -> Difference | None:
    """Validate and return the metadata of a differencing VHD or a qcow2 delta, or else None.

    `read(offset, length)` reads the image, which has `image_size` bytes. `size` is the size in
    bytes of the disk that `action` imports into. The parent is checked against `action.holds`,
    unless the image names no parent.

    Raises:
        VdiContentIdMismatch: The image's parent is not the disk's content.
        VdiIoError: The image is damaged, incomplete, unsupported or larger than the disk.
    """
    difference: Difference | None = None
    if action.content == QCOW2_DELTA:
        difference = _parse_qcow2_delta(read, image_size, size)
    elif action.content == VHD:
        difference = _parse_vhd_difference(read, image_size, size)
    if difference is not None and difference.parent and difference.parent not in action.holds:
        raise base_mismatch_error(difference.parent, action)
    return difference


def base_mismatch_error(parent: str, action: ImportDisk) -> VdiContentIdMismatch:
    """Return the error for a difference whose `parent` is not the content of the import's disk."""
    return VdiContentIdMismatch(parent, " or ".join(action.holds) or "unknown")


@contextmanager
def delta_errors() -> Iterator[None]:
    """Raise the errors with which the block rejects a qcow2 delta as VdiIoError."""
    try:
        yield
    except (struct.error, ValueError) as error:
        raise VdiIoError(f"the image cannot be imported as {QCOW2_DELTA}: {error}") from error


def _parse_qcow2_delta(read: Read, image_size: int, size: int) -> Qcow2Delta:
    with delta_errors():
        delta = read_qcow2_delta(read)
        if delta.size > size:
            raise too_large_error(delta.size, size)
        delta.check(read, image_size)
    return delta


def _parse_vhd_difference(read: Read, image_size: int, size: int) -> VhdDifference | None:
    try:
        difference = vhd_difference(read)
        if difference is None:
            return None
        check_vhd(read, image_size)
        ends = (file_offset + length for file_offset, _, length in difference.ranges(read))
        is_complete = max(ends, default=0) <= image_size - SECTOR
    except (struct.error, ValueError, IndexError) as error:
        raise VdiIoError(f"the image is damaged or incomplete: {error}") from error
    if not is_complete:
        raise VdiIoError("the image is incomplete")
    if difference.size > size:
        raise too_large_error(difference.size, size)
    return difference


async def apply_difference(
    difference: Difference, path: Path, target: ImageOptions, control: CommandControl
) -> None:
    """Write the changed ranges of the difference at `path` to `target`, and flush it.

    A range of zeros releases its space if the storage supports that.
    """
    async with _open_reader_in_thread(path) as read, open_nbd_image(target, writes=True) as image:
        ranges = difference.ranges(read)
        while changed := await in_sr_thread(path.parent, lambda: next(ranges, None)):
            file_offset, start, length = changed
            control.check()
            control.on_progress(start / max(1, difference.size))
            if file_offset is None:
                await image.clear(start, length)
                continue
            for done in range(0, length, _CHUNK_BYTES):
                control.check()
                piece = partial(read, file_offset + done, min(_CHUNK_BYTES, length - done))
                await image.write(start + done, await in_sr_thread(path.parent, piece))
        await image.flush()


def vhd_uuid(path: Path) -> str:
    """Return the UUID in the footer of a VHD file."""
    with _open_reader(path) as read:
        return footer_uuid(read(path.stat().st_size - SECTOR, SECTOR))


async def validate_image(path: Path, content: str, size: int) -> ImageOptions:
    """Validate an uploaded image file, and return the options with which QEMU opens it.

    `content` is the expected format, and `size` is the disk's size in bytes. The log of a VHDX is
    replayed into the file. A VHD may exceed the disk by up to one cylinder of zeros, which the
    returned options hide.

    After the header, qcow2, VMDK and VHDX files are checked with `qemu-img check`, and VHD, VMDK
    and VHDX files with `check_image`.

    Raises:
        VdiIoError: The image has another format, is damaged or incomplete, refers to other files,
            or is larger than the disk.
    """
    header = await on_sr_file(_read_header, path)
    if header.format != content:
        raise VdiIoError(f"the image's format is {header.format}, not {content}")
    excess = header.virtual_size - size
    if excess > (_CYLINDER_BYTES_MAX if content == VHD else 0):
        raise too_large_error(header.virtual_size, size)
    driver = _DRIVERS.get(content, content)
    if content in {QCOW2, VMDK, VHDX}:
        try:
            await run(("check", "-q", *_REPAIR_OPTIONS.get(content, ()), "-f", driver, path))
        except SrBackendFailure as error:
            code, _, text = error.parameters
            reason = _CHECK_EXIT_MESSAGES.get(code, text)
            raise VdiIoError(f"the image is damaged or incomplete: {reason}") from error
    await check_image(path, content)
    options = {"driver": driver, "file.driver": "file", "file.filename": str(path)}
    image = ImageOptions(options=options | _OPEN_OPTIONS.get(content, {}))
    return image if excess <= 0 else await _truncate_view(image, header.virtual_size, size)


async def _truncate_view(source: ImageOptions, image_size: int, size: int) -> ImageOptions:
    """Return options that show only the first `size` bytes of an image.

    Xen Orchestra rounds up the size of a VHD that it converts from a VMDK.

    Raises:
        VdiIoError: The excess part is not all zeros.
    """
    async with open_nbd_image(source, writes=False) as image:
        if not is_zero(await image.read(size, image_size - size)):
            raise too_large_error(image_size, size)
    below = {f"file.{key}": value for key, value in source.options.items()}
    return ImageOptions(options={"driver": "raw", "size": str(size), **below})


def too_large_error(image_size: int, size: int) -> VdiIoError:
    """Return the error for an image of `image_size` bytes that exceeds a disk of `size` bytes."""
    image, disk = format_sizes(image_size, size)
    return VdiIoError(f"the image is larger than the disk: {image}, but the disk has {disk}")


async def apply_image(
    source: ImageOptions, target: ImageOptions, size: int, control: CommandControl
) -> None:
    """Copy the image `source` to the disk `target`, which must be empty.

    Raises:
        VdiIoError: Part of the image cannot be read.
    """
    if target.record_writer is not None:
        # qemu-img writes as soon as it has opened an image, so its client could not be recorded.
        async with open_nbd_image(target, writes=True) as image:
            await apply_image(source, image.options, size, control)
            await image.flush()
        return
    try:
        await copy_into(target, source, size, control, cache="writeback", is_empty=True)
    except SrBackendFailure as error:
        if _NOT_READ in error.parameters[2]:
            raise VdiIoError(f"the image is damaged: {error.parameters[2]}") from error
        raise


def _read_header(path: Path) -> ImageHeader:
    with _open_reader(path) as read:
        try:
            return read_image_header(read, path.stat().st_size)
        except ImageError as error:
            raise VdiIoError(str(error)) from error
