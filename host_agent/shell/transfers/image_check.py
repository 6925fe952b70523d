"""Checks uploaded images for corruption in a sandboxed process.

The process runs as `python -m host_agent.shell.transfers.image_check`. It finds the corruption that
`qemu-img check` misses, and is the only check for formats that QEMU cannot check.
"""

import json
import os
import struct
import sys
from functools import partial
from pathlib import Path
from typing import Final

from shared.images.formats.vhd import check_vhd
from shared.images.formats.vhdx import check_vhdx
from shared.images.formats.vmdk import check_vmdk, sparse_ranges
from shared.process.threads import in_sr_thread
from shared.storage.disk_images import VHD, VHDX, VMDK
from shared.untrusted.sandboxed_parser import ParseError, parse_in_sandbox, run_parser
from shared.xenapi.errors import VdiIoError

_RANGES: Final = "ranges"
_CHECKS: Final = {VHD: check_vhd, VMDK: check_vmdk, VHDX: check_vhdx, _RANGES: sparse_ranges}


async def check_image(path: Path, content: str) -> None:
    """Check a VHD, VMDK or VHDX file for corruption. `content` names its format.

    Other formats are not checked.

    Raises:
        VdiIoError: The image is damaged or incomplete.
    """
    if content in _CHECKS:
        await _run_sandboxed(path, content)


async def find_sparse_ranges(path: Path) -> list[tuple[int, int]] | None:
    """Return the result of `sparse_ranges` for a VMDK file that has passed `check_image`."""
    ranges = json.loads(await _run_sandboxed(path, _RANGES))
    return None if ranges is None else [(int(start), int(length)) for start, length in ranges]


async def _run_sandboxed(path: Path, content: str) -> bytes:
    def read() -> bytes:
        size = path.stat().st_size
        return parse_in_sandbox(__name__, content.encode(), file=path, file_bytes=size)

    try:
        return await in_sr_thread(path.parent, read)
    except ParseError as error:
        raise VdiIoError(f"the image {error}") from error


def _check(path: Path, content: bytes) -> bytes:
    with path.open("rb") as file:
        try:
            result = _CHECKS[content.decode()](
                lambda offset, length: os.pread(file.fileno(), length, offset), path.stat().st_size
            )
        except struct.error as error:
            raise ParseError("is incomplete") from error
        except ValueError as error:
            raise ParseError(f"is damaged: {error}") from error
    return json.dumps(result).encode()


if __name__ == "__main__":
    run_parser(partial(_check, Path(sys.argv[1])))
