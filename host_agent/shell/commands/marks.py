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
    is_about_image,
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
    conversion = image_mark(MarkKind.CONVERSION, action.location, action.conversion_id)
    wanted = [incomplete, *([conversion] if action.conversion_id and is_mark(conversion) else [])]
    try:
        before = await _marks_of(storage, sr, action.location)
        for mark in (x for x in wanted if x not in before):
            await storage.set_mark(sr, mark, is_set=True)
    except (XenApiError, OSError) as error:
        failure = error if isinstance(error, XenApiError) else SrBackendFailure("", "", str(error))
        raise DiskUntouched(failure.wire_code, *failure.parameters) from error
    try:
        yield
    except DiskUntouched:
        with suppress(XenApiError, OSError):  # A surplus mark only causes a question.
            for mark in (x for x in wanted if x not in before):
                await storage.set_mark(sr, mark, is_set=False)
        raise
    for mark in dict.fromkeys((*before, incomplete)):
        if mark != conversion:
            await storage.set_mark(sr, mark, is_set=False)


async def remove_marks(storage: Storage, sr: StorageConfig, location: str) -> None:
    """Remove the marks of a deleted image. They have no effect if that fails."""
    with suppress(XenApiError, OSError):
        for mark in await _marks_of(storage, sr, location):
            await storage.set_mark(sr, mark, is_set=False)


async def _marks_of(storage: Storage, sr: StorageConfig, location: str) -> list[str]:
    return [mark for mark in await storage.read_marks(sr) if is_about_image(mark, location)]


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
