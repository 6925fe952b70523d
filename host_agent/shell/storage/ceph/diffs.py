"""Finds the blocks of an RBD image that hold data, or differ from another image.

Problem: an incremental export must read only the blocks that changed between two disks. RBD
compares only two snapshots of one image, but every VDI is an image of its own (images.py).

Mechanism: a clone without data of its own has the content of its parent snapshot. If two disks
thus have the content of two versions of one image, `rbd diff` lists the bytes that were written or
discarded in between. In all other cases the difference is unknown, and the caller compares the data.

Safety: a list may contain unchanged blocks, because their content is read from the disk.

- Changes come from the OSDs' records of each object. Fast-diff would report 4 MiB for each write.
- Every extent counts, whether Ceph calls it data or a hole. Ceph 16 confuses the two after a discard.
- No diff crosses the creation of a clone. It would omit the discards that hide data of the parent.

Ceph 16 reports a discard as data (https://tracker.ceph.com/issues/63770). After a revert or a move,
without the feature `fast-diff`, or if `rbd` runs out of memory, the host compares the data for up
to 30 minutes and sends the rest, and `VDI.list_changed_blocks` returns all data. A diff sends a
request for every 4 MiB, and takes 60 bytes for each range. The first write to an object also lists
the zeros before it.

See docs/design/storage.md#ceph.
"""

import asyncio
import errno
from typing import Final

import msgspec

from host_agent.shell.storage.ceph.commands import Rbd, RbdError, ignoring
from host_agent.shell.storage.ceph.images import Snapshot, parent_in
from shared.images.control import CommandControl
from shared.images.formats.blocks import Blocks
from shared.storage.drivers.ceph import diff_timeout_s

# A diff sends one small request for each object. Ceph's default is 10 at a time.
_CONCURRENCY: Final = "--rbd-concurrent-management-ops=32"
# The event loop runs after each such part of a list, which can have millions of extents.
_PARSE_BYTES: Final = 256 * 1024


class _Extent(msgspec.Struct, frozen=True, gc=False):
    offset: int
    length: int


async def add_data(rbd: Rbd, image: str, blocks: Blocks, control: CommandControl) -> None:
    """Add the blocks of all objects that exist in an image or its ancestors."""
    await _add_diff(rbd, ("--whole-object", image), blocks, control)


async def add_changes(
    rbd: Rbd, images: tuple[str, str], blocks: Blocks, control: CommandControl
) -> bool:
    """Add the blocks that may differ between two images. Return False if Ceph cannot tell."""
    one, other = images
    first, second = await _origin(rbd, one), await _origin(rbd, other)
    if first and first.image == other:
        return await _add_changes_since(rbd, first, other, blocks, control)
    if second and second.image == one:
        return await _add_changes_since(rbd, second, one, blocks, control)
    if not (first and second and first.image == second.image):
        return False
    with ignoring(errno.EINVAL):  # The second snapshot is the older one.
        return await _add_changes_since(rbd, first, str(second), blocks, control)
    return await _add_changes_since(rbd, second, str(first), blocks, control)


async def _origin(rbd: Rbd, image: str) -> Snapshot | None:
    """Return the snapshot of which `image` is a clone, if the image is known to be unchanged."""
    info = await rbd.query("info", image)
    parent = parent_in(rbd, info)
    # Only a valid object map shows the empty objects that a discard creates in a clone.
    has_map = "fast-diff" in info["features"] and not info["flags"]
    if parent is None or not has_map or info["parent"]["overlap"] != info["size"]:
        return None
    usage = (await rbd.query("du", image))["images"]
    return None if any(each["used_size"] for each in usage) else parent


async def _add_changes_since(
    rbd: Rbd, start: Snapshot, end: str, blocks: Blocks, control: CommandControl
) -> bool:
    """Add the changes from `start` to IMAGE or IMAGE@SNAPSHOT. Return False if there is no list."""
    try:
        await _add_diff(rbd, (f"--from-snap={start.name}", end), blocks, control)
    except RbdError as error:
        # A snapshot has been removed, or a signal has ended `rbd`, as at its memory limit.
        if error.errno == errno.ENOENT or error.errno < 0:
            return False
        raise
    return True


async def _add_diff(
    rbd: Rbd, arguments: tuple[str, ...], blocks: Blocks, control: CommandControl
) -> None:
    command = ("diff", *arguments, _CONCURRENCY, "--format=json")
    output = await rbd.run(*command, timeout_s=diff_timeout_s(blocks.size), control=control)
    # The output is one array of flat objects, so it can be split after any of them.
    start, last = output.index(b"[") + 1, output.rindex(b"]")
    while start < last:
        end = output.find(b"},", start + _PARSE_BYTES) + 1 or last
        for extent in msgspec.json.decode(b"[%b]" % output[start:end], type=list[_Extent]):
            blocks.add(extent.offset, extent.length)
        start = end + 1
        await asyncio.sleep(0)
