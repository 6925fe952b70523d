"""Estimates and claims the space of bulk writes to an SR of any type.

See docs/design/storage.md#free-space.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import structlog

from host_agent.shell.ports.storage import CopyWrite, MergeWrite, Storage
from shared.images.chains import read_header, validate_image_name
from shared.images.control import CommandControl
from shared.images.qemu_img import ImageResolver, source_options
from shared.images.space_estimates import estimate_copy_bytes, estimate_merge_bytes
from shared.process.threads import on_sr_file
from shared.protocol.storage import DiskSpec
from shared.xenapi.errors import SrBackendFailure

log = structlog.get_logger(__name__)


@asynccontextmanager
async def claim_for_copies(
    storage: Storage, specs: Sequence[DiskSpec], control: CommandControl
) -> AsyncIterator[CommandControl]:
    """Claim space in each SR for the disks that are full copies or migration targets.

    Yields a `CommandControl` that is also cancelled when the space runs out. Empty disks and
    overlays need no claim, so snapshots remain possible inside the reserve.

    Raises:
        SrFull: The disks do not fit.
    """
    copies = [spec for spec in specs if spec.is_full_copy or spec.incoming_bytes]
    if not copies:
        yield control
        return
    sr = copies[0].storage
    write = CopyWrite(specs=tuple(spec for spec in copies if spec.storage == sr))
    others = [spec for spec in copies if spec.storage != sr]
    async with (
        storage.claim_space(sr, write, control) as guarded,
        claim_for_copies(storage, others, guarded) as all_guarded,
    ):
        yield all_guarded


async def estimate_copies(
    specs: Sequence[DiskSpec], image_of: ImageResolver, control: CommandControl
) -> int:
    """Return the estimated bytes that the specified disks allocate once they are complete.

    The estimate is the sum of `incoming_bytes` and of the data of the full copies. A source at an
    NBD URL or on a raw block device counts as 0. So does a source whose allocation map cannot be read,
    which is logged.
    """
    needed = sum(spec.incoming_bytes for spec in specs)
    for spec in specs:
        if spec.is_full_copy and spec.source_storage is not None:
            try:
                needed += await estimate_copy_bytes(
                    await source_options(spec, image_of), spec.size, control
                )
            except (OSError, SrBackendFailure) as error:
                # The map of a disk in use can be inconsistent. The copy is still monitored.
                log.warning("space.estimate_failed", disk=spec.source, why=str(error))
    return needed


async def estimate_merge(directory: Path, merge: MergeWrite, control: CommandControl) -> int:
    """Return the bytes that a merge of images in this directory allocates.

    The result is 0 if `merge.above` is no longer based on `merge.source`, which means that the
    merge has already finished.
    """
    above, source, target = (
        directory / validate_image_name(name) for name in (merge.above, merge.source, merge.target)
    )
    if (await on_sr_file(read_header, above)).below != source.name:
        return 0  # The merge has already finished, and the command is a retry.
    return await estimate_merge_bytes(source, target, control)
