"""The handler of `MergeImages`, which coalesces a disk chain live or offline.

Problem: a merge rewrites images on which disks depend. It must not damage a disk that the pool does
not know, and must not write while another host uses the images.

Mechanism: if a running guest uses the images, its QEMU process merges them (see
libvirt/image_chains.py). Otherwise this host merges them offline. In both cases the handler first
scans the SR for unknown dependent images, and claims the space that the merge needs.

Safety: the merge is refused if an image that the command does not list depends on an affected
image. An offline merge stops before this host's lease is lost, because the pool may then use the
images on another host (I17). An interrupted merge leaves all images valid.

See docs/design/storage.md#merges.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from host_agent.shell.commands.bulk_jobs import run_with_space_claim
from host_agent.shell.commands.handlers import Host, Result, command_handler
from host_agent.shell.commands.live_snapshots import merge_live
from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.ports.storage import MergeWrite, Storage
from shared.images.control import Cancelled, CommandControl
from shared.protocol.storage import UNKNOWN_CHILD_ADVICE, MergeImages, StorageObservation
from shared.storage.disk_names import boot_image
from shared.xenapi.errors import HostNotLive, SrBackendFailure

DELAY_S_MAX: Final = 10.0


@command_handler
async def _(host: Host, pending: PendingCommand, merge: MergeImages) -> Result:
    if merge.delay_s and not pending.is_cancelled:
        await pending.interrupted.wait(timeout_s=min(merge.delay_s, DELAY_S_MAX))
    if merge.vm_uuid:
        return await _merge_live(host, pending, merge)
    control = host.control_for(pending)

    def lease_left_s() -> float:
        return 0.0 if host.has_lost_lease(pending) else host.lease_left_s()

    leased = CommandControl(
        control.on_progress, lambda: control.is_cancelled() or lease_left_s() <= 0
    )
    try:
        leased.check()
        async with _check_and_claim_space(host.storage, merge, leased) as guarded:
            return await host.storage.merge(merge.storage, merge, guarded, lease_left_s)
    except (Cancelled, SrBackendFailure, OSError) as error:
        if lease_left_s() <= 0:
            raise HostNotLive from error
        raise


async def _merge_live(
    host: Host, pending: PendingCommand, merge: MergeImages
) -> StorageObservation:
    """Merge images in the guest's QEMU process, and return the images that changed.

    The merge holds a space claim, and is refused if an unknown image depends on an affected image.
    """
    claim = _check_and_claim_space(host.storage, merge, host.control_for(pending))
    job = partial(merge_live, host.storage, host.hypervisor, merge)
    return await run_with_space_claim(claim, job, may_be_running=pending.is_resumed)


@asynccontextmanager
async def _check_and_claim_space(
    storage: Storage, merge: MergeImages, control: CommandControl
) -> AsyncIterator[CommandControl]:
    """Check that no unknown image is affected, and hold the merge's space claim.

    Yields a `CommandControl` that is also cancelled if the SR runs out of space.

    Raises:
        SrBackendFailure: an unknown image depends on an affected image.
        SrFull: the merge does not fit.
    """
    await assert_no_other_users(storage, merge)
    exclusive = () if merge.vm_uuid else (merge.above, merge.target, *merge.siblings)
    write = MergeWrite(
        above=merge.above, source=merge.top, target=merge.target, exclusive=exclusive
    )
    async with storage.claim_space(merge.storage, write, control) as guarded:
        yield guarded


async def assert_no_other_users(storage: Storage, merge: MergeImages) -> None:
    """Check that no unlisted image depends on an image that the merge changes or removes.

    The event log can lack a disk, for example after the pool was restored from a backup.

    Raises:
        SrBackendFailure: the SR contains such an image.
    """
    changed = {merge.top} if merge.is_pull else {merge.top, merge.base}
    known = {merge.top, merge.above, *merge.siblings, *map(boot_image, changed)}
    for disk in (await storage.scan(merge.storage)).disks:
        if disk.backing and disk.backing in changed and disk.location not in known:
            why = f"{disk.location} also depends on {disk.backing}; {UNKNOWN_CHILD_ADVICE}"
            raise SrBackendFailure("", "", why)
