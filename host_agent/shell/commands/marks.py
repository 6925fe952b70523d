"""Stores the marks by which a restored pool recognizes unfinished work (protocol/sr_marks.py)."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from host_agent.shell.ports.storage import Storage
from host_agent.shell.transfers.disks import DiskUntouched
from shared.protocol.sr_marks import (
    MarkKind,
    MarkResult,
    SetMark,
    image_mark,
    is_mark,
)
from shared.protocol.storage import ImportDisk, StorageConfig
from shared.xenapi.errors import SrBackendFailure, XenApiError


@asynccontextmanager
async def marking_import(storage: Storage, action: ImportDisk) -> AsyncIterator[None]:
    """Mark the image as incomplete until the block, which imports it, has succeeded.

    Raises:
        DiskUntouched: the mark could not be stored, so the block has not run.
    """
    sr, incomplete = action.storage, image_mark(MarkKind.IMPORT, action.location)
    if sr.kind.has_isos or not is_mark(incomplete):
        yield
        return
    try:
        if not (was_marked := incomplete in await storage.read_marks(sr)):
            await storage.set_mark(sr, incomplete, is_set=True)
    except (XenApiError, OSError) as error:
        failure = error if isinstance(error, XenApiError) else SrBackendFailure("", "", str(error))
        raise DiskUntouched(failure.wire_code, *failure.parameters) from error
    try:
        yield
    except DiskUntouched:
        with suppress(XenApiError, OSError):  # A surplus mark only causes a question.
            if not was_marked:
                await storage.set_mark(sr, incomplete, is_set=False)
        raise
    await storage.set_mark(sr, incomplete, is_set=False)


async def remove_marks(storage: Storage, sr: StorageConfig, location: str) -> None:
    """Remove the mark of a deleted image. It has no effect if that fails."""
    with suppress(XenApiError, OSError):
        if (mark := image_mark(MarkKind.IMPORT, location)) in await storage.read_marks(sr):
            await storage.set_mark(sr, mark, is_set=False)


class MarkRequests:
    """Answers the leader's requests for marks that belong to no command."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage

    async def handle(self, request: SetMark) -> MarkResult:
        """Store or remove a mark."""
        if not is_mark(request.mark):
            return MarkResult(error="the mark is invalid")
        try:
            await self._storage.set_mark(request.storage, request.mark, is_set=request.is_set)
        except (XenApiError, OSError) as error:
            return MarkResult(error=str(error))
        return MarkResult()
