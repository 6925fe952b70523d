"""Selects the event loop implementation, and provides the loop's monotonic clock."""

import asyncio
import socket
from collections.abc import Coroutine

from shared.process.threads import SharedExecutor


def run[T](coroutine: Coroutine[object, object, T]) -> T:
    """Run a coroutine to completion on uvloop if it is installed, otherwise on asyncio's loop."""
    try:
        import uvloop  # noqa: PLC0415 - an optional wheel
    except ImportError:
        return asyncio.run(_run_with_threads(coroutine))
    return uvloop.run(_run_with_threads(coroutine))


async def _run_with_threads[T](coroutine: Coroutine[object, object, T]) -> T:
    """Prepare the loop's threads for a later thread shortage, and run the coroutine."""
    loop = asyncio.get_running_loop()
    loop.set_default_executor(SharedExecutor(thread_name_prefix="asyncio"))
    # libuv starts its threads at the first name lookup, and aborts the process if that fails.
    await loop.getnameinfo(("127.0.0.1", 0), socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)
    return await coroutine


def loop_time() -> float:
    """Return the running loop's monotonic time in seconds, which is virtual in the simulator."""
    return asyncio.get_running_loop().time()
