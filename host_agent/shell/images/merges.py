"""Rolls back live merges that the pool has not recorded, by restoring image headers.

Problem: at the end of a merge, QEMU first changes the backing file in the header of the image
above. Only afterwards does it write the metadata that locates the merged data. If the guest is
killed in between, the headers describe a chain that lacks data.

Mechanism: the chain that the pool has recorded is authoritative. A header that skips an image of
that chain is rewritten to refer to the image again.

Safety: a merged image is deleted only after the pool has recorded the merge. Until then, the
recorded chain contains all data.
"""

import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

import structlog

from shared.images.chains import read_header
from shared.protocol.storage import DiskConfig
from shared.storage.disk_images import RAW
from shared.untrusted.sandbox import start_sandboxed
from shared.xenapi.errors import SrBackendFailure

log = structlog.get_logger(__name__)


def roll_back_unrecorded_merges(disks: Sequence[DiskConfig]) -> None:
    """Restore the pool's disk chains in the headers that an unrecorded merge has changed.

    No domain may have the disks open. Disks without recorded backing files are skipped. Each
    rollback is logged as a warning.

    Raises:
        SrBackendFailure: A header cannot be written.
    """
    for disk in disks:
        if not disk.layers:
            continue
        path = Path(disk.source)
        images = (path.with_name(name) for name in (path.name, *disk.layers))
        below = {image.name: _backing_name(image) for image in images if image.exists()}
        for above, top in find_unrecorded_merges(below):
            log.warning("merge.rolled_back", image=above, merged=top)
            set_backing_file(path.with_name(above), path.with_name(top))


def find_unrecorded_merges(below: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return (image, correct backing file) for each header that skips a merged image.

    A header matches only if it skips exactly one image: it and that image both name the next image
    of the chain as their backing file, or both name none at the bottom of the chain.

    Args:
        below: Maps each image of a disk chain to the backing file in its header, or to "". The keys
            are in the order that the pool has recorded, from the top down.
    """
    chain = [*below, ""]  # A pull of the lowest image leaves no backing file.
    return [
        (above, top)
        for above, top, base in zip(chain, chain[1:], chain[2:], strict=False)
        if below[above] == below[top] == base
    ]


def set_backing_file(above: Path, top: Path | None) -> None:
    """Write `top` as the backing file into the header of `above`, without copying data.

    With None, the image no longer has a backing file.

    Raises:
        SrBackendFailure: The header cannot be written.
    """
    names = ("-b", "") if top is None else ("-F", top.suffix[1:], "-b", top.name)
    argv = ["qemu-img", "rebase", "-u", "-f", above.suffix[1:], *names, str(above)]
    with start_sandboxed(argv, [above], stderr=subprocess.PIPE) as process:
        _, stderr = process.communicate()
    if process.returncode:
        raise SrBackendFailure(str(process.returncode), "", stderr.decode(errors="replace").strip())


def _backing_name(image: Path) -> str:
    return read_header(image).below if image.suffix != f".{RAW}" else ""
