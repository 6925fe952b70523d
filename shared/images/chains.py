"""Opens the images of SRs safely, and resolves the chain of a disk's backing files.

Problem: anyone who can write to shared storage can replace an image with a symlink or a device, or
name an arbitrary backing file in its header. The host would then open one of its own files as root,
and expose the content to a guest or a client.

Mechanism: this module is the only one that validates the images of SRs. An image must be a regular
file, and its backing file must be an image in the same directory. Everything else is rejected.

Safety: QEMU and libvirt are given the complete chain explicitly, so they never follow a file name
from a header.
"""

import errno
import os
import stat
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO, Final

from shared.limits.names import ImageName, is_image_name
from shared.storage.disk_images import RAW, ImageError, Qcow2Header, read_qcow2_header
from shared.xenapi.errors import SrBackendFailure, UnsafeImage

# The file that identifies an SR's directory. It is absent if the storage is not mounted.
SR_MARKER: Final = ".vmpool-sr"
CHAIN_LENGTH_MAX: Final = 256
_DEVICES: Final = Path("/dev")


def open_image(path: Path) -> BinaryIO:
    """Open an image for reading, without following a symlink unless it is under /dev.

    Raises:
        UnsafeImage: The path is outside /dev, and is not a regular file.
        OSError: The image cannot be opened.
    """
    if path.is_relative_to(_DEVICES):
        # A volume. Its path is a symlink, but only this host can change that link.
        volume = path.open("rb", buffering=0)
        # The page cache may hold blocks that another host has overwritten since.
        os.posix_fadvise(volume.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return volume
    # Check the file type through O_PATH first, because opening a device can have side effects.
    descriptor = os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise UnsafeImage(path.name, "it is a link or a device, not a regular file")
        return open(f"/proc/self/fd/{descriptor}", "rb", buffering=0)
    finally:
        os.close(descriptor)


def read_header(image: Path) -> Qcow2Header:
    """Read the header of a qcow2 image.

    Raises:
        UnsafeImage: The image is not a regular file.
        SrBackendFailure: The header is corrupt.
    """
    with open_image(image) as file:
        try:
            return read_qcow2_header(lambda offset, length: os.pread(file.fileno(), length, offset))
        except ImageError as error:
            raise SrBackendFailure("", "", f"{image.name}: {error}") from error


def read_virtual_size(image: Path) -> int:
    """Return the size of a qcow2 image's disk in bytes. The errors are those of `read_header`."""
    return read_header(image).virtual_size


def safe_backing_name(header: Qcow2Header) -> str | None:
    """Return the name of the backing file in a header, or "" if there is none.

    The result is None if the image is unsafe: it has an external data file, or its backing file is
    not an image of the same SR in the declared format.
    """
    below = header.below
    is_image = header.format_below == below.rpartition(".")[2] and is_image_name(below)
    return None if header.has_data_file or (below and not is_image) else below


def resolve_chain(
    image: Path, image_format: str, layers: Sequence[str] = (), *, deleted: Sequence[str] = ()
) -> list[Path]:
    """Return the paths of a disk's image and all its backing files, from the top down.

    `layers` names the backing files that the pool knows; those that have since been merged and
    deleted are omitted. Below the last of them, the chain continues according to the headers. The
    pool may not know those images yet, for example if a host failed during a clone.

    The images in `deleted` count as missing, even if their paths still exist. A raw image is never
    parsed, and always ends the chain.

    Raises:
        UnsafeImage: An image is not a regular file or refers to a file outside its SR, or the chain
            is too long.
        FileNotFoundError: An image is missing.
        SrBackendFailure: A header is corrupt.
    """
    if image_format == RAW:
        # Never parse a raw image: the guest can write data that looks like a header.
        open_image(image).close()
        return [image]
    chain = remaining_images(
        [image, *(image.with_name(validate_image_name(name)) for name in layers)], deleted
    )
    for each in chain:
        below = "" if each.suffix == f".{RAW}" else _require_safe_backing_name(each)
        if below and each is chain[-1]:
            if len(chain) == CHAIN_LENGTH_MAX:
                raise UnsafeImage(
                    image.name, f"its disk chain has more than {CHAIN_LENGTH_MAX} images"
                )
            chain.append(each.with_name(below))
    return chain


def _require_safe_backing_name(image: Path) -> str:
    """Return the name of an image's backing file, or "". Raise UnsafeImage if it is unsafe."""
    below = safe_backing_name(read_header(image))
    if below is None:
        raise UnsafeImage(image.name, "it refers to a file that is not an image of its SR")
    return below


def remaining_images(images: Sequence[Path], deleted: Sequence[str] = ()) -> list[Path]:
    """Return a disk chain without the images that have been merged and deleted.

    `images` is the chain as the pool last knew it, from the top down. The top image is always
    included, without a check that it exists.

    Raises:
        FileNotFoundError: An image is missing, although the image above it has not been rebased
            onto a lower image or detached.
    """
    remaining = list(images[:1])
    for number, image in enumerate(images[1:], 2):
        if image.exists() and image.name not in deleted:
            remaining.append(image)
        elif read_header(remaining[-1]).below not in {"", *(x.name for x in images[number:])}:
            raise FileNotFoundError(errno.ENOENT, "an image of the disk is missing", str(image))
    return remaining


def validate_image_name(location: str) -> ImageName:
    """Return `location` as a validated name of a disk's file or volume.

    Raises:
        SrBackendFailure: the name is invalid, and could point outside the SR.
    """
    if not is_image_name(location):
        raise SrBackendFailure("", "", f"{location} is not a valid disk name")
    return location
