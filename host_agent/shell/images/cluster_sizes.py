"""Chooses the cluster size of the overlay that a running guest switches to.

The first flushed write to a cluster takes two or three times as long as later writes, because QEMU
must first record the allocation. If a guest writes all over its disk, large clusters make such
writes rare. However, copy-on-write copies a whole cluster, so large clusters pay off only if the
guest changes most of their content. The image that the guest has written to so far serves as the
prediction.

Subclusters are no faster.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import structlog

from shared.images.chains import resolve_chain
from shared.images.control import CommandControl
from shared.images.formats.blocks import BLOCK_BYTES, Blocks
from shared.images.image_map import QEMU_IMAGES, differing_blocks
from shared.images.qemu_img import chain_options
from shared.process.threads import on_sr_file
from shared.storage.disk_images import QCOW2
from shared.xenapi.errors import XenApiError

DEFAULT_CLUSTER_BYTES: Final = 64 * 1024
LARGE_CLUSTER_BYTES: Final = 1024 * 1024
_CHANGED_FRACTION_MIN: Final = 0.5
# A guest that has written less than this loses little time, whatever the cluster size.
_ALLOCATED_BYTES_MIN: Final = 32 * 1024 * 1024
_SAMPLES_MAX: Final = 16
_SECTOR_BYTES: Final = 512

log = structlog.get_logger(__name__)


async def choose_cluster_bytes(image: Path, size: int, control: CommandControl) -> int:
    """Return the cluster size in bytes for a new overlay on `image`.

    `size` is the disk's virtual size in bytes. A guest may be writing to the image. If the image
    cannot be analyzed, the result is the default size. The large size is chosen only if `image` is
    itself an overlay with at least 32 MiB of data, and the guest has changed at least half of the
    blocks in a sample of its large clusters.
    """
    try:
        images = await on_sr_file(_chain_if_large_overlay, image)
        is_large = bool(images) and await _is_mostly_changed(images, size, control)
    except (OSError, XenApiError) as error:
        log.warning("cluster_size.unknown", image=image.name, why=str(error))
        is_large = False
    return LARGE_CLUSTER_BYTES if is_large else DEFAULT_CLUSTER_BYTES


def _chain_if_large_overlay(image: Path) -> list[Path]:
    """Return the image's chain if the image is an overlay with much data, otherwise []."""
    if image.stat().st_blocks * _SECTOR_BYTES < _ALLOCATED_BYTES_MIN:
        return []
    images = resolve_chain(image, QCOW2)
    return images if len(images) > 1 else []


async def _is_mostly_changed(images: Sequence[Path], size: int, control: CommandControl) -> bool:
    """Return whether the guest changes most blocks of the large clusters that it writes to.

    A sample of those clusters is compared between the whole chain and the chain without its top
    image.

    The result is True if at least half of the sampled blocks differ, or if the sample is empty.
    """
    new, old = (chain_options(chain, disable_locking=True) for chain in (images, images[1:]))
    written = Blocks(size)
    await QEMU_IMAGES.add_blocks(written, new, 1, control)
    sample = _sample(written)
    async with (
        QEMU_IMAGES.open_image(new, writes=False) as new_image,
        QEMU_IMAGES.open_image(old, writes=False) as old_image,
    ):
        changed = await differing_blocks(sample, new_image, old_image, control)
    return len(changed) >= _CHANGED_FRACTION_MIN * len(sample)


def _sample(written: Blocks) -> Blocks:
    """Return all blocks of an evenly spaced sample of the written large clusters."""
    blocks_per_cluster, sample = LARGE_CLUSTER_BYTES // BLOCK_BYTES, Blocks(written.size)
    runs = ((first - first % blocks_per_cluster, end) for first, end in written.runs())
    firsts = list(dict.fromkeys(x for run in runs for x in range(*run, blocks_per_cluster)))
    for first in firsts[:: max(1, -(-len(firsts) // _SAMPLES_MAX))]:
        sample.add(first * BLOCK_BYTES, LARGE_CLUSTER_BYTES)
    return sample
