"""The part that the TPM volumes of LVM and Ceph have in common."""

import asyncio
from collections.abc import Coroutine
from concurrent.futures import wait
from typing import Any, Final, TypeVar
from uuid import UUID

_LOOP_CHECK_INTERVAL_S: Final = 1.0

T = TypeVar("T")


class LoopCaller:
    """Lets a thread of the VTPM store wait for work that runs on the event loop."""

    _loop: asyncio.AbstractEventLoop | None = None

    async def start(self) -> None:
        """Use the running event loop from now on."""
        self._loop = asyncio.get_running_loop()

    def _wait_for(self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` on the event loop, and wait for its result or for the end of the loop."""
        loop = self._loop
        if loop is None or not loop.is_running():
            work.close()
            raise OSError("the agent is not running")
        future = asyncio.run_coroutine_threadsafe(work, loop)
        while loop.is_running() and not future.done():
            wait([future], _LOOP_CHECK_INTERVAL_S)
        if not future.done() or future.cancelled():
            raise OSError("the agent is stopping")
        return future.result()


def volume_name(vm_uuid: str) -> str:
    """Return the volume's name. The leader recognizes a guest's volumes by its UUID."""
    return f"tpm-{UUID(vm_uuid)}"
