"""The images of backups: qcow2 files, of which each holds what its disk has written since the one on which it is built.

Rules: an image names the one below it by a path that is relative to its folder, so that all can be moved together; QEMU's
own tools read and change images, and only they.
"""

import os
import shutil
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from client.errors import Failed
from host_agent.shell.ports.storage import ImagePlace
from shared.xenapi.errors import SrBackendFailure, SrFull

QEMU_IMG: Final = "qemu-img"
_LEAKS: Final = "3"  # the exit code of its check
_BELOW: Final = struct.Struct(">QI")
_HEAD: Final = struct.Struct(">4sI64xQ")
_MAGIC: Final = b"QFI\xfb"
_DATA_FILE: Final = 0x4
CHAIN_MAX: Final = 10_000


def assert_own(image: Path) -> None:
    """Check that an image, and all below it, read nothing but images beside them: QEMU would read any file or server.

    Raises:
        Failed: whoever can write to the backups has changed one.
    """
    home, at = _home_of(image), image
    for _ in range(CHAIN_MAX):
        with at.open("rb") as file:
            head = file.read(_HEAD.size)
        magic, version, features = _HEAD.unpack(head) if len(head) == _HEAD.size else (b"", 0, 0)
        has_data_file = version > 2 and features & _DATA_FILE
        # What has a colon is no path for QEMU.
        if magic != _MAGIC or has_data_file or ":" in _name_below(at):
            break
        if home not in at.resolve().parents:
            break
        below = image_below(at)
        if below is None:
            return
        # QEMU follows a link before the `..` behind it.
        if below.resolve() != (at.parent / _name_below(at)).resolve():
            break
        at = below
    raise _changed(image)


def _home_of(image: Path) -> Path:
    """Return the folder with all images on which this one may be built."""
    return image.parent.parent.resolve()


def _changed(image: Path) -> Failed:
    return Failed(f"{image} refers to something else than backups: somebody has changed it")


def image_below(image: Path) -> Path | None:
    """Return the image on which this one is built; None if it is complete in itself."""
    name = _name_below(image)
    return Path(os.path.normpath(image.parent / name)) if name else None


def _name_below(image: Path) -> str:
    with image.open("rb") as file:
        file.seek(8)
        offset, length = _BELOW.unpack(file.read(_BELOW.size))
        file.seek(offset)
        return os.fsdecode(file.read(length)) if offset else ""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Beside(ImagePlace):
    """Images that are opened only if they are in the folder `home`, whatever links lead to them by then."""

    home: Path

    @property
    def files(self) -> tuple[Path, ...]:
        """That folder."""
        return (self.home,)


def place_of(image: Path) -> ImagePlace:
    """Return how QEMU opens an image and those below it, whatever their headers say by then."""
    assert_own(image)
    options: dict[str, str] = {}
    for depth, each in enumerate(chain_of(image)):
        prefix = "backing." * depth
        options |= {f"{prefix}driver": "qcow2", f"{prefix}file.filename": str(each)}
    return _Beside(options=options, home=_home_of(image))


def chain_of(image: Path) -> Iterator[Path]:
    """Yield an image and those below it."""
    at: Path | None = image
    for _ in range(CHAIN_MAX):
        if at is None:
            return
        yield at
        at = image_below(at)


def assert_whole(image: Path) -> None:
    """Check the tables of an image, and of all below it: QEMU would read zeros where one is cut off.

    Raises:
        Failed: one is damaged.
    """
    assert_own(image)
    for each in chain_of(image):
        # A merge that was broken off leaves data that belongs to nothing, and does no harm.
        harmless = "" if each == image and image_below(image) is None else _LEAKS
        try:
            _run(each, "check", "-q", harmless=harmless)
        except Failed as error:
            raise Failed(f"{each} is damaged or incomplete: {error}") from error


def build_on(image: Path, below: Path) -> None:
    """Let an image that holds only changes be built on the one that they change."""
    name = os.path.relpath(below, image.parent)
    _run(image, "rebase", "-u", "-F", "qcow2", "-b", name)


def merge_down(image: Path) -> None:
    """Write what an image holds to the one below it, which then equals it. This image reads the same at any moment.

    What the guest has trimmed since takes no space below either.
    """
    assert_own(image)
    below = image_below(image)
    assert below is not None
    options = {
        "backing.driver": "qcow2",
        "backing.file.filename": str(below),
        "backing.discard": "unmap",
        "backing.detect-zeroes": "unmap",
    }
    _run(image, "commit", "-q", "-d", options=options)


def _run(
    image: Path, *words: str, options: dict[str, str] | None = None, harmless: str = ""
) -> None:
    """Run qemu-img on an image; it can open those beside this one, and nothing else, and may end with a `harmless` code.

    Raises:
        Failed: it is not installed, or has failed.
    """
    # Only here: other commands would wait for the event loop.
    import asyncio

    from host_agent.shell.images import qemu_img

    if shutil.which(QEMU_IMG) is None:
        raise Failed(f"{QEMU_IMG} is needed, and not installed (Debian: qemu-utils)")
    own = {"driver": "qcow2", "file.filename": str(image), **(options or {})}
    try:
        asyncio.run(
            qemu_img.run((*words, "--image-opts", _Beside(options=own, home=_home_of(image))))
        )
    except SrFull as error:
        raise Failed(f"{QEMU_IMG} {words[0]}: {qemu_img.NO_SPACE}") from error
    except SrBackendFailure as error:
        code, _, why = error.parameters
        if code != harmless:
            raise Failed(f"{QEMU_IMG} {words[0]}: {why or f'ended with {code}'}") from error
