"""Runs the hypervisor's bulk writes under a claim on the SR's free space.

See docs/design/storage.md#free-space.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import anyio

from host_agent.shell.ports.hypervisor import Hypervisor
from host_agent.shell.ports.storage import MemoryWrite, Storage
from shared.images.control import Cancelled, CommandControl
from shared.images.space_guard import abort_when_cancelled
from shared.process.background import in_background
from shared.protocol.storage import DiskSpec
from shared.xenapi.errors import SrFull

PROGRESS_INTERVAL_S: Final = 2.0


async def run_with_space_claim[T](
    claim: AbstractAsyncContextManager[CommandControl],
    job: Callable[[CommandControl], Awaitable[T]],
    *,
    may_be_running: bool,
) -> T:
    """Run a block job while holding a space claim, and return the job's result.

    Args:
        claim: reserves the space, and yields the `CommandControl` that is passed to `job`.
        may_be_running: a previous agent may have started the job, which QEMU continues. If the
            claim is refused, `job` is called in the cancelled state, which aborts it unless it has
            already finished.

    Raises:
        SrFull: the job does not fit, or was stopped because the space ran out.
    """
    is_admitted = False
    try:
        async with claim as control:
            is_admitted = True
            return await job(control)
    except SrFull:
        if may_be_running and not is_admitted:
            with suppress(Cancelled):
                return await job(CommandControl(lambda _share: None, lambda: True))
        raise


@asynccontextmanager
async def reserve_memory_image(
    storage: Storage, hypervisor: Hypervisor, *, vm_uuid: str, image: DiskSpec
) -> AsyncIterator[Path]:
    """Reserve space in an SR for a guest's memory image, and yield the path to save it to.

    The image may take at most `image.size` bytes. If the SR runs out of space while the `with`
    block runs, the VM's save is aborted.

    Raises:
        SrFull: the image does not fit, or the save was aborted to protect the SR's reserve.
    """
    path = await storage.reserve(image.storage, image.name)
    write = MemoryWrite(location=image.name, size=image.size)
    async with (
        storage.claim_space(
            image.storage, write, CommandControl(lambda _share: None, lambda: False)
        ) as control,
        abort_when_cancelled(control, partial(hypervisor.cancel_save, vm_uuid)),
    ):
        yield path


def report_memory_progress(
    hypervisor: Hypervisor, vm_uuid: str, control: CommandControl
) -> AbstractAsyncContextManager[None]:
    """Return a context that reports the progress of saving or restoring the VM's memory."""

    async def poll() -> None:
        while True:
            await anyio.sleep(PROGRESS_INTERVAL_S)
            if (fraction := await hypervisor.memory_progress(vm_uuid)) is not None:
                control.on_progress(fraction)

    return in_background(poll)
