"""Runs what goes on beside the main work of a process, or when nobody waits for it any more."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from subprocess import DEVNULL, PIPE, CompletedProcess
from typing import Final, TypeVar

from shared.process.defects import Defects, name_of

T = TypeVar("T")

# Until a killed program is gone: what it has started may keep its pipes open.
_KILLED_S_MAX: Final = 1.0


@asynccontextmanager
async def in_background(
    *works: Callable[[], Awaitable[None]], defects: Defects | None = None
) -> AsyncIterator[None]:
    """Run these while the block lasts. One that fails has a defect: it begins again after a while."""
    known = defects or Defects()
    # Not a task group, which would wrap the errors that end the block.
    tasks = [asyncio.create_task(known.again_and_again(name_of(work), work)) for work in works]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def ran_beside(argv: Sequence[str], *, timeout_s: float) -> CompletedProcess[str]:
    """Return how a program has ended, as `programs.ran` does, while others go on; a cancellation kills it."""
    try:
        process = await asyncio.create_subprocess_exec(
            *argv, stdin=DEVNULL, stdout=PIPE, stderr=PIPE
        )
    except OSError as error:
        return CompletedProcess(argv, 1, "", str(error))
    try:
        async with asyncio.timeout(timeout_s):
            said, complaint = (x.decode(errors="replace") for x in await process.communicate())
            return CompletedProcess(argv, await process.wait(), said, complaint)
    except TimeoutError:
        return CompletedProcess(argv, 1, "", "it takes too long")
    finally:
        with suppress(ProcessLookupError, TimeoutError):
            process.kill()
            async with asyncio.timeout(_KILLED_S_MAX):
                await process.wait()


async def shielded(work: Awaitable[T]) -> T:
    """Return what comes of this work, which goes on if the caller is cancelled; then its failure concerns nobody.

    asyncio.shield would report that failure since Python 3.14, as one that was not handled.
    """
    future = asyncio.ensure_future(work)
    if not future.done():
        future.add_done_callback(_handled)
        await asyncio.wait((future,))
    return future.result()


def _handled(future: asyncio.Future[T]) -> None:
    if not future.cancelled():
        future.exception()
