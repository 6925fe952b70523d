"""Makes point-in-time copies of the disks of a running guest.

Problem: the guest keeps writing during the copy, and the agent may crash. Copies of different
points in time would be inconsistent with each other.

Mechanism: one hypervisor job copies all disks that the guest uses into staging files, as of the
moment when the job begins. The files get their final names after the job has finished. Disks that
the guest does not use are copied offline. Linked disks are captured when the job begins (captures.py).

Safety: either all copies are created, or none. A repeated command starts over unless the copies of
all disks in use exist, so it never combines copies of different points in time.
"""

from dataclasses import replace
from functools import partial

from host_agent.shell.commands.bulk_jobs import run_with_space_claim
from host_agent.shell.commands.captures import capture_all
from host_agent.shell.ports.hypervisor import AbortJob, CopyDisks, Hypervisor
from host_agent.shell.ports.storage import Storage
from host_agent.shell.storage.bulk_writes import claim_for_copies
from shared.images.control import CommandControl
from shared.protocol.storage import CopyLiveDisks, DiskConfig, DiskSpec, StorageObservation


async def copy_live(
    storage: Storage,
    hypervisor: Hypervisor,
    action: CopyLiveDisks,
    control: CommandControl,
    *,
    is_resumed: bool = False,
) -> StorageObservation:
    """Copy the disks of a running guest as of one point in time, and return the new disks.

    All copies are deleted after a failure. `is_resumed` means that a previous agent may have
    started the job.

    Raises:
        VmBadPowerState: the incarnation is not running on this host.
        SrFull: the copies do not fit.
        Cancelled: the command was cancelled.
    """
    in_use = tuple(spec for spec in action.specs if spec.name in action.device_names)
    unused = tuple(spec for spec in action.specs if spec.name not in action.device_names)
    captured = tuple(spec for spec in unused if spec.needs_capture)
    try:
        if not await storage.has_all(in_use or captured):
            if is_resumed:  # A volume that the earlier job has open cannot be removed.
                targets = tuple(_target(action, spec, source="") for spec in in_use)
                abort = AbortJob(job=CopyDisks(targets=targets))
                await hypervisor.run_disk_job(action.vm_uuid, action.incarnation, abort, control)
            job = partial(_run_copy_job, storage, hypervisor, action, in_use)
            await run_with_space_claim(
                claim_for_copies(storage, in_use, control), job, may_be_running=is_resumed
            )
        if unused:
            await storage.create_disks(unused, control)
        return await storage.observe_disks(action.specs)
    except Exception:  # Not if the agent stops: the next agent resumes the command.
        await storage.roll_back_disks(action.specs)
        raise


async def _run_copy_job(
    storage: Storage,
    hypervisor: Hypervisor,
    action: CopyLiveDisks,
    specs: tuple[DiskSpec, ...],
    control: CommandControl,
) -> None:
    """Copy the guest's disks for `specs` into new staging files, and commit the files.

    Any result of an earlier attempt is deleted first.
    """
    captured = tuple(spec for spec in action.specs if spec.needs_capture)
    await storage.roll_back_disks((*specs, *captured))
    targets = [_target(action, spec, source=await storage.stage(spec)) for spec in specs]
    guest, job = (action.vm_uuid, action.incarnation), CopyDisks(targets=tuple(targets))
    if captured:
        async with hypervisor.hold(*guest):
            await capture_all(storage, captured)
            if targets:
                await hypervisor.run_disk_job(*guest, replace(job, only_begins=True), control)
    if targets:
        await hypervisor.run_disk_job(*guest, replace(job, has_begun=bool(captured)), control)
    control.check()
    for spec in specs:
        await storage.commit_staged(spec)


def _target(action: CopyLiveDisks, spec: DiskSpec, *, source: str) -> DiskConfig:
    return DiskConfig(
        device=action.device_names[spec.name],
        source=source,
        format=spec.format,
        network_access=spec.storage.parsed.network_access,
    )
