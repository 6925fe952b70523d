"""A replacement for `anyio.to_thread.run_sync`, for tests whose result must not depend on threads."""

from collections.abc import Callable


async def run_inline(function: Callable[..., object], *arguments: object, **_: object) -> object:
    """Call the function on the event loop."""
    return function(*arguments)
