"""Runs a bulk write under a space claim, and stops the write when the claim fails.

The writer is another process, such as qemu-img or QEMU. It is stopped by the same cancellation as
a cancelled command, so its existing cleanup removes incomplete output.

See docs/design/storage.md#free-space.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

from shared.images.control import Cancelled, CommandControl, mentions_no_space
from shared.images.space_claims import SpaceClaim, SpaceRequest
from shared.process.background import in_background
from shared.process.threads import in_sr_thread
from shared.xenapi.errors import SrBackendFailure, SrFull, XenApiError

_ABORT_RETRY_DELAY_S: Final = 0.1
_POLL_INTERVAL_S_MIN: Final = 0.02


@asynccontextmanager
async def guard_space(
    request: SpaceRequest, control: CommandControl | None = None
) -> AsyncIterator[CommandControl]:
    """Claim space, and yield a `CommandControl` that is also cancelled when the space runs out.

    The claim is available as the control's `space`, and is released after the block. An
    SrBackendFailure of the block that reports a full disk is converted to SrFull.

    Raises:
        SrFull: The job does not fit, or it was stopped to protect the reserve.
    """
    claim = SpaceClaim(request)

    async def check() -> float:
        await in_sr_thread(request.directory, claim.check)
        return claim.check_delay_s

    try:
        await in_sr_thread(request.directory, claim.acquire)
        async with watch_space(check, control) as guarded:
            yield CommandControl(guarded.on_progress, guarded.is_cancelled, space=claim)
    except SrBackendFailure as error:
        if not mentions_no_space(str(error)):
            raise
        raise SrFull(str(request.needed), "0") from error
    finally:
        await in_sr_thread(request.directory, claim.release)


@asynccontextmanager
async def watch_space(
    check: Callable[[], Awaitable[float]], control: CommandControl | None
) -> AsyncIterator[CommandControl]:
    """Yield a `CommandControl` that is cancelled once `check` raises SrFull.

    `check` is called periodically, and returns the number of seconds until its next call. An
    OSError from `check` is ignored. The yielded control forwards the progress and cancellation of
    `control`.

    Raises:
        SrFull: The block was cancelled, or its storage failed, after the space had run out.
    """
    outer = control or CommandControl(lambda _share: None, lambda: False)
    shortages: list[SrFull] = []

    async def watch() -> None:
        delay_s = 0.0
        while not shortages:
            await asyncio.sleep(max(delay_s, _POLL_INTERVAL_S_MIN))
            try:
                with suppress(OSError):  # The writer itself reports failing storage.
                    delay_s = await check()
            except SrFull as shortage:
                shortages.append(shortage)

    try:
        async with in_background(watch):
            yield CommandControl(outer.on_progress, lambda: bool(shortages) or outer.is_cancelled())
    except Cancelled, SrBackendFailure:  # libvirt does not report why a block job has failed.
        if shortages and not outer.is_cancelled():
            raise shortages[0] from None
        raise


@asynccontextmanager
async def abort_when_cancelled(
    control: CommandControl, abort: Callable[[], Awaitable[None]]
) -> AsyncIterator[None]:
    """Call `abort` repeatedly once `control` is cancelled, for a call that cannot poll `control`.

    `abort` is never called if `control` has no space claim.

    The calls run in the background until the block ends. An OSError or XenApiError from `abort` is
    ignored.

    Raises:
        Cancelled: The block has failed after the cancellation.
    """

    async def poll() -> None:
        while control.space is not None:
            await control.sleep(_ABORT_RETRY_DELAY_S)
            if control.is_cancelled():
                with suppress(OSError, XenApiError):
                    await abort()
                await asyncio.sleep(_ABORT_RETRY_DELAY_S)

    try:
        async with in_background(poll):
            yield
    except XenApiError:
        control.check()
        raise
