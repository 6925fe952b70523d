"""Validates, rebases and merges the qcow2 images of backups.

The image of an incremental backup contains the blocks that changed since its backing image. It
names that image by a relative path, so that the store can be moved. Only QEMU's tools modify the
image of a published backup and interpret its data, in a sandbox for the VM's directory.
"""

import os
import shutil
import struct
from collections.abc import Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from shared.images.formats.blocks import BLOCK_BYTES
from shared.images.options import ImageOptions
from shared.xenapi.errors import SrBackendFailure, SrFull, XenApiError
from vmpool.backup.errors import BackupError
from vmpool.backup.store.checksums import DamagedFile, describe_error
from vmpool.backup.store.file_io import open_regular
from vmpool.backup.store.qcow2_tables import header_with_backing_file, open_tables, parse_header
from vmpool.client.errors import wrap_os_error
from vmpool.client.output.sizes import format_size

QEMU_IMG: Final = "qemu-img"
_LEAKS_EXIT_CODE: Final = "3"  # of `qemu-img check`
_BACKING_FIELDS: Final = struct.Struct(">QI")
_HEAD: Final = struct.Struct(">4sI64xQ")
_MAGIC: Final = b"QFI\xfb"
_DATA_FILE: Final = 0x4
CHAIN_MAX: Final = 10_000
_REASON_CHARACTERS_MAX: Final = 200
_NAME_BYTES_MAX: Final = 1_023
# A header with its extension and a name is shorter. The rest of its cluster stays a hole.
_HEADER_BYTES_MAX: Final = 4_096


class _QemuImgFailed(BackupError):
    """qemu-img has exited with an error code, and was not killed."""


def assert_self_contained(image: Path) -> None:
    """Check that a disk chain refers only to qcow2 images in its VM's directory.

    QEMU would otherwise read any file or server that a manipulated header names.

    Raises:
        DamagedFile: An image is missing or unreadable, or refers to anything else.
    """
    vm_directory, current, seen = _vm_directory_of(image), image, set[Path]()
    while current not in seen and len(seen) < CHAIN_MAX:
        seen.add(current)
        if current.is_symlink():
            break
        try:
            with open_regular(current) as file:
                head = file.read(_HEAD.size)
        except OSError as error:
            raise DamagedFile(current, describe_error(error)) from error
        magic, version, features = _HEAD.unpack(head) if len(head) == _HEAD.size else (b"", 0, 0)
        has_data_file = version > 2 and features & _DATA_FILE
        # QEMU interprets a name with a colon as a protocol, not as a path.
        if magic != _MAGIC or has_data_file or not {":", "\0"}.isdisjoint(_backing_name(current)):
            break
        if vm_directory not in current.resolve().parents:
            break
        below = backing_image(current)
        if below is None:
            return
        # QEMU resolves a symbolic link before it applies a following `..`.
        if below.resolve() != (current.parent / _backing_name(current)).resolve():
            break
        current = below
    raise DamagedFile(
        current,
        "the file was modified: it is not a backup image, or it refers to files outside "
        "the VM's directory",
    )


def _vm_directory_of(image: Path) -> Path:
    """Return the VM's directory, which contains all valid backing images of an image."""
    return image.parent.parent.resolve()


def backing_image(image: Path) -> Path | None:
    """Return the path of an image's backing file, or None if it has none.

    Raises:
        DamagedFile: The image's header cannot be read.
    """
    name = _backing_name(image)
    return Path(os.path.normpath(image.parent / name)) if name else None


def _backing_name(image: Path) -> str:
    """Return the backing file name in an image's qcow2 header, or "" if it has none.

    Raises:
        DamagedFile: The header cannot be read.
    """
    try:
        with open_regular(image) as file:
            file.seek(8)
            offset, length = _BACKING_FIELDS.unpack(file.read(_BACKING_FIELDS.size))
            file.seek(offset)
            return os.fsdecode(file.read(min(length, _NAME_BYTES_MAX))) if offset else ""
    except (OSError, ValueError, struct.error) as error:
        raise DamagedFile(image, describe_error(error)) from error


@dataclass(frozen=True, slots=True, kw_only=True)
class _SandboxedImages(ImageOptions):
    """Image options that confine QEMU to `vm_directory`, even if links change later."""

    vm_directory: Path

    @property
    def files(self) -> tuple[Path, ...]:
        """The only path that the sandbox may access: the VM's directory."""
        return (self.vm_directory,)


def chain_options(image: Path) -> ImageOptions:
    """Validate an image's chain, and return the options with which QEMU opens it.

    The options name every image, so a later change of a header has no effect.

    Raises:
        DamagedFile: The chain is not self-contained.
    """
    assert_self_contained(image)
    return layer_options(list(chain_of(image)))


def layer_options(layers: Sequence[Path]) -> ImageOptions:
    """Return the options with which QEMU opens exactly these images, the top one first."""
    options: dict[str, str] = {}
    for depth, each in enumerate(layers):
        prefix = "backing." * depth
        options |= {f"{prefix}driver": "qcow2", f"{prefix}file.filename": str(each)}
    options["backing." * (len(layers) - 1) + "backing"] = ""
    return _SandboxedImages(options=options, vm_directory=_vm_directory_of(layers[0]))


def chain_of(image: Path) -> Iterator[Path]:
    """Yield an image and then its backing images, up to CHAIN_MAX in total.

    Raises:
        DamagedFile: An image's header cannot be read.
    """
    current: Path | None = image
    for _ in range(CHAIN_MAX):
        if current is None:
            return
        yield current
        current = backing_image(current)


def assert_chain_consistent(image: Path) -> None:
    """Check the qcow2 tables of an image and of all its backing images.

    Without this check, QEMU would silently read zeros from a truncated image. Leaked clusters count
    as damage only if the chain consists of a single image.

    Raises:
        DamagedFile: An image is damaged.
    """
    assert_self_contained(image)
    chain = list(chain_of(image))
    for each in reversed(chain):
        assert_consistent(each, allows_leaks=len(chain) > 1)


def assert_consistent(image: Path, *, allows_leaks: bool) -> None:
    """Check that one image is not truncated, and passes `qemu-img check`.

    With `allows_leaks`, leaked clusters do not count as damage. A leaked cluster is harmless after
    an interrupted merge, but can also be a lost table entry.

    Raises:
        DamagedFile: The image is truncated or inconsistent.
        BackupError: qemu-img could not run.
    """
    with open_tables(image) as tables:
        tables.assert_not_truncated()
    try:
        _run_qemu_img(
            image, "check", "-q", allowed_exit_code=_LEAKS_EXIT_CODE if allows_leaks else ""
        )
    except _QemuImgFailed as error:
        raise DamagedFile(image, str(error)[-_REASON_CHARACTERS_MAX:]) from error


def free_leaked_clusters(image: Path) -> None:
    """Free the clusters that an interrupted merge has allocated but not linked."""
    _run_qemu_img(image, "check", "-q", "-r", "leaks")


def set_backing_image(image: Path, base: Path) -> None:
    """Set the backing file of an image that is not published yet. The caller must flush the image.

    Raises:
        OperationError: The header is invalid, or cannot be written.
    """
    name = os.fsencode(os.path.relpath(base, image.parent))
    with wrap_os_error(f"{image} cannot be written"), image.open("r+b") as file:
        parse_header(image, cluster := file.read(BLOCK_BYTES))
        file.seek(0)
        file.write(header_with_backing_file(cluster, name)[:_HEADER_BYTES_MAX])


def commit_to_backing(image: Path) -> None:
    """Commit an image into its backing image, so that both have the same content.

    The content of `image` never changes, even if the commit is interrupted. Blocks that the guest
    has trimmed are also freed in the backing image.

    Raises:
        BackupError: The merge would use the store's space reserve, or has failed.
    """
    assert_self_contained(image)
    below = backing_image(image)
    assert below is not None
    options = {
        "backing.driver": "qcow2",
        "backing.file.filename": str(below),
        "backing.discard": "unmap",
        "backing.detect-zeroes": "unmap",
    }
    # Imported here, because asyncio would slow down the start of other commands.
    from shared.images import qemu_img
    from shared.images.space_claims import SpaceRequest
    from shared.images.space_estimates import estimate_merge_bytes
    from shared.images.space_guard import guard_space

    async def commit() -> None:
        needed = await estimate_merge_bytes(image, below)
        request = SpaceRequest(
            directory=_vm_directory_of(image).parent, needed=needed, paths=(below,)
        )
        async with guard_space(request) as control:
            await qemu_img.run(
                _qemu_img_arguments(image, ("commit", "-q", "-d"), options), control=control
            )

    _execute("commit", commit)


def _run_qemu_img(image: Path, *arguments: str, allowed_exit_code: str = "") -> None:
    """Run qemu-img with `arguments` on an image, in a sandbox for the VM's directory.

    The exit code `allowed_exit_code` counts as success.

    Raises:
        BackupError: qemu-img is not installed, or has failed.
    """
    from shared.images import qemu_img

    _execute(
        arguments[0],
        lambda: qemu_img.run(_qemu_img_arguments(image, arguments, {})),
        allowed_exit_code,
    )


def _qemu_img_arguments(
    image: Path, words: Sequence[str], options: dict[str, str]
) -> tuple[str | ImageOptions, ...]:
    """Return the qemu-img arguments `words`, followed by the options that open `image`."""
    image_options = {"driver": "qcow2", "file.filename": str(image), **options}
    return (
        *words,
        "--image-opts",
        _SandboxedImages(options=image_options, vm_directory=_vm_directory_of(image)),
    )


def _execute(
    command: str, start: Callable[[], Coroutine[None, None, object]], allowed_exit_code: str = ""
) -> None:
    """Run the coroutine `start()`, which calls qemu-img, and convert its errors to BackupError.

    `command` is the qemu-img subcommand, for error messages. The exit code `allowed_exit_code`
    counts as success.
    """
    # Imported here, because asyncio would slow down the start of other commands.
    import asyncio

    if shutil.which(QEMU_IMG) is None:
        raise BackupError(f"{QEMU_IMG} is not installed. Install it (Debian: qemu-utils)")
    try:
        asyncio.run(start())
    except SrFull as error:
        needed, available = (format_size(int(size)) for size in error.parameters)
        amounts = f"{needed} are needed, and {available} are available"
        raise BackupError(
            f"{QEMU_IMG} {command}: not enough free space ({amounts}); free some space, or enlarge"
            " the file system"
        ) from error
    except SrBackendFailure as error:
        code, _, reason = error.parameters
        if not allowed_exit_code or code != allowed_exit_code:
            kind = _QemuImgFailed if code.isdigit() else BackupError
            raise kind(f"{QEMU_IMG} {command}: {reason or f'exit status {code}'}") from error
    except XenApiError as error:
        raise BackupError(f"{QEMU_IMG} {command}: {error}") from error
