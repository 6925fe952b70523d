"""Reads and writes the images in active volumes with QEMU's tools (the port `VolumeImages`)."""

import json
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from host_agent.shell.images.offline_merges import (
    finish_live_merge,
    kill_tools_on_lease_expiry,
    merge_offline,
)
from host_agent.shell.ports.storage import MergeWrite
from host_agent.shell.storage.bulk_writes import estimate_merge
from shared.images.chains import resolve_chain
from shared.images.control import CommandControl
from shared.images.image_map import discard_content
from shared.images.options import ImageOptions
from shared.images.qemu_img import chain_options, copy_into, run
from shared.process.files import fsync_path
from shared.process.threads import in_sr_thread, on_sr_file
from shared.protocol.storage import MergeImages
from shared.storage.sr_types import QCOW2

# The exit code of `qemu-img check` for an intact image with leaked clusters, which a crash leaves.
_HAS_LEAKS: Final = 3


class QemuVolumeImages:
    """The real implementation of `VolumeImages`."""

    async def options(
        self, path: Path, layers: Sequence[str], *, deleted: Sequence[str] = ()
    ) -> ImageOptions:
        """Return the options that open a validated chain, without locking if `layers` is given."""
        resolve = partial(resolve_chain, path, path.suffix[1:], layers, deleted=deleted)
        chain = await in_sr_thread(path.parent, resolve)
        return chain_options(chain, disable_locking=bool(layers))

    async def create(self, path: Path, size: int, *, base: str = "") -> None:
        """Write an empty qcow2 image.

        Preallocation must stay off, because it would expose the previous content of the extents.
        """
        backing = ("-u", "-F", base.rpartition(".")[2], "-b", base) if base else ()
        await run(("create", "-q", "-f", QCOW2, *backing, path, str(size)), size=size)
        await on_sr_file(fsync_path, path)

    async def copy(
        self, path: Path, source: ImageOptions, size: int, control: CommandControl
    ) -> None:
        """Copy the data of `source`, and skip its zeros."""
        await copy_into(chain_options([path]), source, size, control, is_empty=True)

    async def clear(self, options: ImageOptions, size: int, control: CommandControl) -> None:
        """Zero the blocks of a disk that hold data."""
        await discard_content(options, size, control)

    async def resize(self, path: Path, size: int) -> None:
        """Grow the virtual size of a qcow2 image."""
        await run(("resize", "-q", "--image-opts", await self.options(path, ()), str(size)))
        await on_sr_file(fsync_path, path)

    async def end_offset(self, path: Path) -> int:
        """Check the image, and return the end of its last cluster."""
        options = ImageOptions(options={**chain_options([path]).options, "backing": ""})
        arguments = ("check", "--output=json", "-T", "none", "--image-opts", options)
        return int(json.loads(await run(arguments, success=(0, _HAS_LEAKS)))["image-end-offset"])

    async def merge_bytes(self, directory: Path, write: MergeWrite, control: CommandControl) -> int:
        """Estimate the growth of a merge's target from the allocation maps."""
        return await estimate_merge(directory, write, control)

    async def merge(
        self,
        directory: Path,
        merge: MergeImages,
        control: CommandControl,
        lease_left_s: Callable[[], float],
    ) -> None:
        """Merge images with QEMU's tools, which are killed if the lease expires."""
        async with kill_tools_on_lease_expiry(merge, lease_left_s):
            await merge_offline(directory, merge, control)

    async def finish_merge(self, directory: Path, merge: MergeImages) -> None:
        """Verify a live merge in the headers, and relink the siblings."""
        await finish_live_merge(directory, merge)
