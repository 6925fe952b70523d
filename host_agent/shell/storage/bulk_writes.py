"""Translates a bulk write to a directory SR into a request for space (ADR 66)."""

from pathlib import Path

import anyio

from host_agent.shell.images.chains import header_of
from host_agent.shell.images.space_claims import SpaceRequest
from host_agent.shell.images.space_estimates import merge_bytes
from host_agent.shell.ports.storage import BulkWrite, MergeWrite, Work, image_named
from shared.protocol.storage import StorageConfig


async def space_request(
    storage: StorageConfig, write: BulkWrite, *, folder: Path, work: Work
) -> SpaceRequest:
    """Estimate the space that a write to the SR in `folder` needs."""
    needed, paths = await _estimate_merge(folder, write, work), (folder / write.target,)
    return SpaceRequest(directory=folder, needed=needed, paths=paths, reserve=storage.space_reserve)


async def _estimate_merge(folder: Path, merge: MergeWrite, work: Work) -> int:
    above, source, target = (
        folder / image_named(name) for name in (merge.above, merge.source, merge.target)
    )
    if (await anyio.to_thread.run_sync(header_of, above)).below != source.name:
        return 0  # The command is repeated after the merge has finished.
    return await merge_bytes(source, target, work)
