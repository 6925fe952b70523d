"""Estimates how many bytes a merge or a copy of disk images allocates.

The estimates come from allocation maps, not from virtual sizes. They read only metadata, and work
on images that a running guest has open.

See docs/design/storage.md#free-space.
"""

import struct
from array import array
from collections.abc import Callable, Iterable
from contextlib import aclosing
from pathlib import Path
from typing import Final

from shared.images.chains import open_image, read_header
from shared.images.control import CommandControl
from shared.images.formats.blocks import BLOCK_BYTES, Extent
from shared.images.image_map import list_extents
from shared.images.options import ImageOptions
from shared.images.qemu_img import file_driver
from shared.process.threads import in_sr_thread, on_sr_file
from shared.storage.disk_images import RAW

# qcow2 metadata: 10 bytes for each cluster of 64 KiB, in tables that are allocated whole.
_METADATA_DIVISOR: Final = 1024
_METADATA_BYTES_MIN: Final = 4 * BLOCK_BYTES
_CLUSTER_BITS: Final = struct.Struct(">20xI")
_CLUSTER_BITS_MAX: Final = 21


async def estimate_merge_bytes(
    source: Path, target: Path, control: CommandControl | None = None
) -> int:
    """Return the bytes that `target` grows by when the data of the image `source` is merged into it.

    Clusters that the target has allocated already cost nothing. The target may be the image below
    the source (a commit) or the image above it (a pull).

    The estimate comes from the allocation maps of the two images, and includes qcow2 metadata.

    Raises:
        SrBackendFailure: An image cannot be read.
    """
    size, _, _ = await on_sr_file(_geometry, source)
    target_size, unit, below = await on_sr_file(_geometry, target)
    is_pull = Path(below).name == source.name and source.parent == target.parent
    incoming = await _cluster_runs(
        _without_backing(source), size, control, unit=unit, select=lambda x: x.depth == 0 and x.data
    )
    present = await _cluster_runs(
        _without_backing(target),
        min(size, target_size),
        control,
        unit=unit,
        select=lambda x: (
            x.depth == 0 and (x.present if is_pull else x.data and x.offset is not None)
        ),
    )
    return with_metadata((_length(incoming) - _overlap(incoming, present)) * unit)


async def estimate_copy_bytes(
    source: ImageOptions, size: int, control: CommandControl | None = None
) -> int:
    """Return the bytes that a sparse copy of a disk of `size` bytes allocates.

    The result is 0 (unknown) for a raw block device, which reports all of its blocks as data.

    The estimate counts the blocks that the allocation map of the whole chain shows as data, plus
    qcow2 metadata.

    Raises:
        SrBackendFailure: The disk cannot be read.
    """
    if source.options.get("file.driver") == "host_device" and source.options["driver"] == RAW:
        return 0
    runs = await _cluster_runs(
        source, size, control, unit=BLOCK_BYTES, select=lambda x: x.data and not x.zero
    )
    return with_metadata(_length(runs) * BLOCK_BYTES)


async def estimate_overwrite_bytes(
    ranges: Iterable[tuple[int, int]],
    target: ImageOptions,
    control: CommandControl,
    *,
    source: Path,
) -> int:
    """Return the bytes that a disk grows by when these ranges are written to it.

    The estimate counts the whole clusters that are not yet allocated, plus qcow2 metadata.

    Args:
        ranges: The start and the length of each range in bytes, in ascending order.
        target: The disk. Only clusters in its uppermost image can be overwritten in place.
        control: Cancels the estimate.
        source: The file that is read during the iteration of `ranges`.
    """
    written = array("Q")
    await in_sr_thread(source.parent, _add_runs, written, ranges, BLOCK_BYTES)
    end = written[-1] * BLOCK_BYTES if written else 0
    present = await _cluster_runs(
        target, end, control, unit=BLOCK_BYTES, select=lambda x: x.depth == 0 and x.data
    )
    return with_metadata((_length(written) - _overlap(written, present)) * BLOCK_BYTES)


def with_metadata(data_bytes: int) -> int:
    """Return the bytes that `data_bytes` of new data use in a qcow2 image, with metadata.

    The result is 0 if `data_bytes` is 0.
    """
    return data_bytes and data_bytes + data_bytes // _METADATA_DIVISOR + _METADATA_BYTES_MIN


def _geometry(image: Path) -> tuple[int, int, str]:
    """Return an image's virtual size, its cluster size, and the name of its backing file.

    Sizes are in bytes. The name is "" if there is no backing file. For a raw image, the cluster
    size is BLOCK_BYTES.
    """
    with open_image(image) as file:
        if image.suffix == f".{RAW}":
            return file.seek(0, 2), BLOCK_BYTES, ""
        header = read_header(image)
        (bits,) = _CLUSTER_BITS.unpack(file.read(_CLUSTER_BITS.size))
    return header.virtual_size, 1 << min(bits, _CLUSTER_BITS_MAX), header.below


def _without_backing(image: Path) -> ImageOptions:
    """Return options that open only this image, whichever backing file its header names."""
    options = {
        "file.driver": file_driver(image),
        "file.filename": str(image),
        "file.locking": "off",
    }
    if image.suffix == f".{RAW}":
        return ImageOptions(options={"driver": RAW, **options})
    return ImageOptions(options={"driver": "qcow2", **options, "backing": ""})


async def _cluster_runs(
    options: ImageOptions,
    size: int,
    control: CommandControl | None,
    *,
    unit: int,
    select: Callable[[Extent], bool],
) -> array[int]:
    """Return the runs of clusters that the selected extents of an image touch.

    The result is a flat array of cluster numbers: first, end, first, end... Each end is exclusive.
    `unit` is the cluster size, and `size` the length of the range to map, in bytes.
    """
    runs = array("Q")
    async with aclosing(list_extents(options, size, control)) as listed:
        async for extents in listed:
            _add_runs(runs, ((x.start, x.length) for x in extents if select(x)), unit)
    return runs


def _add_runs(runs: array[int], ranges: Iterable[tuple[int, int]], unit: int) -> None:
    """Append ascending (start, length) byte ranges as runs of `unit`-sized clusters.

    A range that touches or overlaps the last run extends that run.
    """
    for start, length in ranges:
        first, end = start // unit, -(-(start + length) // unit)
        if runs and first <= runs[-1]:
            runs[-1] = max(end, runs[-1])
        else:
            runs.extend((first, end))


def _length(runs: array[int]) -> int:
    """Return the number of clusters in the runs."""
    return sum(runs[1::2]) - sum(runs[::2])


def _overlap(left: array[int], right: array[int]) -> int:
    """Return the number of clusters that are in both lists of runs."""
    total = at_left = at_right = 0
    while at_left < len(left) and at_right < len(right):
        left_end, right_end = left[at_left + 1], right[at_right + 1]
        total += max(0, min(left_end, right_end) - max(left[at_left], right[at_right]))
        if left_end <= right_end:
            at_left += 2
        else:
            at_right += 2
    return total
