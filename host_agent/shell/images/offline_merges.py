"""Merges images that no guest has open.

Problem: a merge rewrites data and headers in several files, and can be interrupted at any point.
Every disk must still read the same afterwards.

Mechanism: the data of the redundant image is committed into its backing file, or pulled into the
image above it. After a flush, the headers of the images above it are relinked to skip it.

Safety: the data is copied and flushed before any header changes, and the merged image stays
unchanged. Therefore both the chain in the event log and the chain in the headers contain every
write at all times. A merge is always repeated in full, because a header does not prove that an
earlier attempt flushed its data. The tools are killed when the host's lease expires (deadman.py).

See docs/design/storage.md#merges.
"""

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import anyio

from host_agent.shell.images import deadman
from host_agent.shell.images.merges import set_backing_file
from shared.images.chains import read_header, resolve_chain, validate_image_name
from shared.images.control import CommandControl
from shared.images.formats.blocks import Extent
from shared.images.image_map import list_extents
from shared.images.nbd import PIECE_BYTES, NbdImage, open_nbd_image
from shared.images.options import ImageOptions
from shared.images.qemu_img import chain_options, run
from shared.process.background import in_background, start_process, wait_for_exit
from shared.process.files import fsync_path
from shared.process.launcher_client import spawn
from shared.process.threads import in_sr_thread, on_sr_file
from shared.protocol.storage import MergeImages
from shared.storage.disk_images import QCOW2
from shared.xenapi.errors import SrBackendFailure

_RENEW_INTERVAL_S: Final = 0.2
# The length of one request that writes zeros.
_CLEAR_BYTES_MAX: Final = 1024**3


async def merge_offline(directory: Path, merge: MergeImages, control: CommandControl) -> None:
    """Commit or pull the data of `merge.top`, and remove that image from the chain.

    The image's file is not deleted. `merge.above` and `merge.siblings` are relinked to
    `merge.base`.

    A pull (`merge.is_pull`) copies the data up into `merge.above`, and a commit copies it down into
    `merge.base`. The data is flushed before any header changes.

    Raises:
        Cancelled, SrFull, SrBackendFailure: The merge is incomplete, and all disks read as before.
    """
    chain = await in_sr_thread(directory, resolve_merge_chain, directory, merge)
    if merge.is_pull:
        await _pull(chain, merge, control)
    else:
        await _commit(chain[1:], control)
    await on_sr_file(fsync_path, directory / merge.target)
    await relink(directory, merge, control)


async def finish_live_merge(directory: Path, merge: MergeImages) -> None:
    """Verify that a guest's QEMU has completed a merge, and relink the sibling images.

    The header of `merge.above` must name `merge.base`. After a pull, the allocation map must also
    show that no data is still read from `merge.top`. No data is copied.

    Raises:
        SrBackendFailure: `merge.above` still depends on `merge.top`.
    """
    control, above = (
        CommandControl(lambda _share: None, lambda: False),
        directory / validate_image_name(merge.above),
    )
    below = (await on_sr_file(read_header, above)).below
    if below != merge.base:
        raise SrBackendFailure("", "", f"{merge.above} is based on {below}, not {merge.base}")
    if merge.is_pull:
        # QEMU changes the header before it writes the tables that point to the streamed data.
        chain = await in_sr_thread(directory, resolve_merge_chain, directory, merge)
        async with aclosing(extents_to_pull(chain, merge, control)) as extents:
            if await anext(extents, None) is not None:
                raise SrBackendFailure("", "", f"{merge.above} lacks data of {merge.top}")
    await relink(directory, merge, control)


def resolve_merge_chain(directory: Path, merge: MergeImages) -> list[Path]:
    """Return `merge.above` and all images below it, in the order that the event log has.

    The headers of `merge.above` and of each sibling must name `merge.top` or, if the image has
    already been relinked, `merge.base`. The result includes `merge.top` in both cases.

    Raises:
        SrBackendFailure: The headers contradict the event log.
        FileNotFoundError: An image is missing.
    """
    for name in (merge.above, *merge.siblings):
        if read_header(directory / validate_image_name(name)).below not in {merge.top, merge.base}:
            raise SrBackendFailure("", "", f"{name} is not based on {merge.top}")
    below = (merge.top, merge.base, *merge.layers) if merge.base else (merge.top,)
    chain = resolve_chain(directory / merge.above, QCOW2, below)
    if [image.name for image in chain[1:3]] != list(below[:2]):
        raise SrBackendFailure("", "", f"the images below {merge.above} differ from the event log")
    return chain


async def relink(directory: Path, merge: MergeImages, control: CommandControl) -> None:
    """Make `merge.base` the backing file of all images that are still based on `merge.top`.

    Only `merge.above` and `merge.siblings` are considered, and each is flushed even if it is
    unchanged. If `merge.base` is "", the relinked images have no backing file.
    """
    base = directory / merge.base if merge.base else None
    for name in (merge.above, *merge.siblings):
        image = directory / validate_image_name(name)
        if (await on_sr_file(read_header, image)).below == merge.top:
            control.check()
            await on_sr_file(set_backing_file, image, base)
        await on_sr_file(fsync_path, image)


async def _commit(chain: Sequence[Path], control: CommandControl) -> None:
    """Write the first image's data into the second; ranges that the guest trimmed are released."""
    discard_options = {"backing.discard": "unmap", "backing.detect-zeroes": "unmap"}
    options = ImageOptions(options={**chain_options(chain).options, **discard_options})
    await run(
        ("commit", "-p", "-d", "--image-opts", options), directory=chain[0].parent, control=control
    )


async def _pull(chain: Sequence[Path], merge: MergeImages, control: CommandControl) -> None:
    """Copy the ranges that the first image reads from the second into the first image.

    `qemu-img rebase` is not used, because it would read the whole virtual size, and lose its
    progress when it is cancelled.
    """
    async with (
        open_nbd_image(chain_options(chain), writes=True) as image,
        aclosing(extents_to_pull(chain, merge, control)) as extents,
    ):
        async for extent in extents:
            await _rewrite(image, extent, control)
        await image.flush()


async def _rewrite(image: NbdImage, extent: Extent, control: CommandControl) -> None:
    """Write an extent's current content back, which allocates it in the top image.

    An extent without data is zeroed instead. Cancellation is checked between requests.
    """
    has_data, end = extent.data and not extent.zero, extent.start + extent.length
    step = PIECE_BYTES if has_data else _CLEAR_BYTES_MAX
    for start in range(extent.start, end, step):
        control.check()
        control.on_progress(start / image.size)
        length = min(step, end - start)
        if has_data:
            await image.write(start, await image.read(start, length))
        else:
            await image.clear(start, length)


async def extents_to_pull(
    chain: Sequence[Path], merge: MergeImages, control: CommandControl
) -> AsyncGenerator[Extent]:
    """Yield the extents that the image `chain[0]` reads from its backing file `chain[1]`.

    A pull must copy these extents. Zero extents are skipped if there is no lower image
    (`merge.base`).
    """
    size = (await on_sr_file(read_header, chain[0])).virtual_size
    async with aclosing(
        list_extents(chain_options(chain, disable_locking=True), size, control)
    ) as listed:
        async for extents in listed:
            for extent in extents:
                # Zeros matter only where they hide the data of a lower image.
                is_needed = bool(merge.base) or (extent.data and not extent.zero)
                if extent.depth == 1 and extent.present and is_needed:
                    yield extent


@asynccontextmanager
async def kill_tools_on_lease_expiry(
    merge: MergeImages, lease_left_s: Callable[[], float]
) -> AsyncIterator[None]:
    """During the block, kill the merge's QEMU tools if the host's lease expires.

    A separate process does the killing, so it works even if this process hangs. `lease_left_s`
    returns the remaining seconds of the lease. The tools are also killed if this process dies.
    """

    def deadline() -> float:
        return time.monotonic() + lease_left_s()

    images = (merge.top, merge.above, *merge.siblings)
    argv = (sys.executable, "-I", "-S", deadman.__file__, str(deadline()), *images)
    process = await start_process(
        partial(spawn, argv, stdin=subprocess.PIPE, start_new_session=True)
    )
    assert process.stdin is not None
    pipe = process.stdin
    os.set_blocking(pipe.fileno(), False)

    async def renew() -> None:
        while process.poll() is None:
            with suppress(OSError):
                os.write(pipe.fileno(), f"{deadline()}\n".encode())
            await asyncio.sleep(_RENEW_INTERVAL_S)

    try:
        async with in_background(renew):
            yield
    finally:
        process.kill()
        pipe.close()
        with anyio.CancelScope(shield=True):
            await wait_for_exit(process)
