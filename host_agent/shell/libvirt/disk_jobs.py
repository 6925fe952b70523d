"""Runs a disk job of a domain from its start to its end, or to its cancellation."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from host_agent.shell.libvirt.image_chains import job_steps
from host_agent.shell.libvirt.merge_jobs import revoke_ended_jobs
from host_agent.shell.ports.cleanups import Cleanups
from host_agent.shell.ports.hypervisor import DiskJob, MergeDisk
from shared.images.control import CommandControl
from shared.protocol.cleanups import Cleanup, CleanupKind
from shared.xenapi.errors import SrBackendFailure, VmBadPowerState, XenApiError

DomainCall = Callable[[Callable[[Any], Any]], Awaitable[Any]]

_POLL_INTERVAL_S: Final = 0.5


async def run_job(
    job: DiskJob,
    control: CommandControl,
    *,
    vm_uuid: str,
    call: DomainCall,
    lock: asyncio.Lock,
    cleanups: Cleanups,
) -> None:
    """Run a job as the `Hypervisor` port specifies, and then revoke the access that it needed.

    `call` calls a function with the libvirt domain. `lock` is the VM's lock, which is held for each
    step that can change the guest's AppArmor profile. A failed revocation is retried in the
    background, because the event log must record the job's own result.
    """
    cleanup = Cleanup(kind=CleanupKind.REVOKE_ACCESS, vm_uuid=vm_uuid)

    async def revoke_access() -> None:
        async with lock:
            with suppress(VmBadPowerState):  # The rules are removed with the stopped domain.
                await call(revoke_ended_jobs)

    async def clean_up() -> None:
        with cleanups.attempt(cleanup):
            await revoke_access()
            return
        cleanups.retry(cleanup, revoke_access)

    try:
        await _begin_and_poll(job, control, call=call, lock=lock)
    except XenApiError:  # Not if the agent stops or libvirt is unavailable: the job continues.
        await clean_up()
        raise
    await clean_up()


async def _begin_and_poll(
    job: DiskJob, control: CommandControl, *, call: DomainCall, lock: asyncio.Lock
) -> None:
    steps = job_steps(job)
    async with lock:
        await call(steps.begin)
    while (fraction := await call(steps.progress)) < 1.0:
        control.on_progress(fraction)
        if control.is_cancelled():
            async with lock:
                await call(steps.abort)
            # A merge that finished just before the abort must be recorded in the event log.
            with suppress(SrBackendFailure):
                if isinstance(job, MergeDisk) and await call(steps.progress) >= 1:
                    return
            control.check()
        await control.sleep(_POLL_INTERVAL_S)
