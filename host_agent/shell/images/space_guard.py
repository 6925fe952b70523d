"""Runs a bulk write under a space claim, and stops the write when the claim fails (ADR 66).

The writer is another process, such as qemu-img or QEMU. It is stopped by the same cancellation as
a cancelled command, so its existing cleanup removes incomplete output.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

import anyio

from host_agent.shell.images.space_claims import SpaceClaim, SpaceRequest
from host_agent.shell.ports.storage import Cancelled, Work
from shared.process.background import in_background
from shared.xenapi.errors import SrBackendFailure, SrFull

_POLL_INTERVAL_S: Final = 0.02
_NO_SPACE: Final = "No space left on device"


@asynccontextmanager
async def guard_space(request: SpaceRequest, work: Work | None = None) -> AsyncIterator[Work]:
    """Claim space, and yield a `Work` that is also cancelled when the space runs out.

    Raises:
        SrFull: The job does not fit, or it was stopped to protect the reserve.
    """
    claim = SpaceClaim(request)
    check = partial(anyio.to_thread.run_sync, claim.check)
    try:
        await anyio.to_thread.run_sync(claim.acquire)
        async with watch_space(check, work, interval_s=_POLL_INTERVAL_S) as guarded:
            yield guarded
    except SrBackendFailure as error:
        if _NO_SPACE not in str(error):
            raise
        raise SrFull(str(request.needed), "0") from error
    finally:
        with anyio.CancelScope(shield=True):
            await anyio.to_thread.run_sync(claim.release)


@asynccontextmanager
async def watch_space(
    check: Callable[[], Awaitable[None]], work: Work | None, *, interval_s: float
) -> AsyncIterator[Work]:
    """Call `check` periodically, and yield a `Work` that is cancelled once it raises SrFull.

    Raises:
        SrFull: The block ended because of that cancellation.
    """
    outer = work or Work(lambda _share: None, lambda: False)
    shortages: list[SrFull] = []

    async def watch() -> None:
        while not shortages:
            await asyncio.sleep(interval_s)
            try:
                with suppress(OSError):  # The writer itself reports failing storage.
                    await check()
            except SrFull as shortage:
                shortages.append(shortage)

    try:
        async with in_background(watch):
            yield Work(outer.on_progress, lambda: bool(shortages) or outer.is_cancelled())
    except Cancelled:
        if shortages and not outer.is_cancelled():
            raise shortages[0] from None
        raise
