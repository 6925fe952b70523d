"""Creates, attaches, grows, detaches and destroys the volume group of an SR."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from host_agent.shell.ports.lvm import SR_MARKER_PREFIX, GroupMetadata, Volume
from host_agent.shell.storage.lvm.volume_groups import (
    VolumeGroups,
    complete_volumes,
    draft_images,
)
from shared.limits.names import is_device, is_image_name, validate
from shared.protocol.cleanups import Cleanup, CleanupKind
from shared.protocol.storage import StorageConfig
from shared.storage.luns import LunContent, check_new_lun
from shared.xenapi.errors import SrBackendFailure, SrNotEmpty, XenApiError

# LVM rounds this up to one extent.
_MARKER_BYTES: Final = 512


async def attach_group(groups: VolumeGroups, storage: StorageConfig, *, is_new: bool) -> None:
    """Make the SR's volume group usable on this host. With `is_new`, create it if necessary.

    After a failure, a LUN that was not connected before is disconnected again.
    """
    if not storage.kind.needs_fencing:
        if is_new:
            await _create_local(groups, storage)
        return
    was_connected, has_joined = _is_connected(groups, storage), False
    coordinator = groups.coordinator(storage)
    try:
        group = await groups.group(storage)
        lun = await groups.luns.inspect(storage)
        exists = lun.content is LunContent.SR and lun.sr_uuid == storage.sr_uuid
        if not exists and not is_new:
            content = lun.description or "no SR"
            why = f"the LUN {lun.scsi_id} holds {content}, not the SR {storage.sr_uuid}"
            raise SrBackendFailure("", "", why)
        if not exists:
            # An interrupted attempt may have left this host's key. `join` refuses foreign keys.
            check_new_lun(lun, storage.device_config, lun.reservation.keys if was_connected else ())
        has_joined = True
        await coordinator.join(storage)
        if not exists:
            async with coordinator.metadata_change(storage):
                await groups.luns.erase(storage)
                await groups.lvm.create_group(group, [group.lun])
        await groups.activate_heartbeat(storage)
    except OSError, XenApiError:
        if not was_connected:
            with _reporting_failed_disconnect(groups, storage):
                if has_joined:
                    await groups.deactivate_heartbeat(storage)
                    await coordinator.leave(storage)
                await groups.luns.disconnect(storage)
        raise


async def _create_local(groups: VolumeGroups, storage: StorageConfig) -> None:
    """Create the volume group if it is missing and the SR lists devices, and then its marker."""
    group, listed = await groups.group(storage), storage.device_config.get("device", "")
    devices = [validate(device, is_device, "device") for device in listed.split(",") if device]
    async with groups.coordinator(storage).metadata_change(storage):
        metadata = await groups.lvm.read_group(group)
        if metadata is None:
            if not devices:
                return
            await groups.lvm.create_group(group, devices)
        if metadata is None or not any(x.startswith(SR_MARKER_PREFIX) for x in metadata.volumes):
            marker = Volume(name=SR_MARKER_PREFIX + storage.sr_uuid, size=_MARKER_BYTES)
            await groups.lvm.create(group, marker)


async def grow_group(groups: VolumeGroups, storage: StorageConfig) -> None:
    """Extend the volume group of a shared SR if its LUN has grown."""
    if storage.kind.needs_fencing:
        group = await groups.group(storage)
        await groups.luns.rescan(storage)
        if (await groups.read(storage)).unused_device_bytes > 0:
            async with groups.coordinator(storage).metadata_change(storage):
                # LVM would also shrink the group, if another host has seen a larger LUN by now.
                if (await groups.read(storage)).unused_device_bytes > 0:
                    await groups.lvm.grow_group(group)


async def detach_group(groups: VolumeGroups, storage: StorageConfig) -> None:
    """Give up this host's key on a shared LUN, and disconnect the LUN.

    Raises:
        SrBackendFailure: A volume is still in use on this host.
    """
    if not _is_connected(groups, storage):
        return
    await groups.deactivate_unused(storage)
    if active := await groups.active_volumes(storage):
        why = (
            f"the volume {min(active)} is still in use on this host; stop its VM or transfer first"
        )
        raise SrBackendFailure("", "", why)
    await groups.deactivate_heartbeat(storage)
    await groups.coordinator(storage).leave(storage)
    await groups.luns.disconnect(storage)


async def destroy_group(groups: VolumeGroups, storage: StorageConfig) -> None:
    """Remove the SR from its storage. Storage that does not hold this SR is not changed.

    A local volume group loses only the SR's own volumes. A shared LUN is empty afterwards.

    Raises:
        SrNotEmpty: The SR still has disks.
    """
    was_connected = _is_connected(groups, storage)
    try:
        await _destroy(groups, storage)
    except OSError, XenApiError:
        if not was_connected:
            with _reporting_failed_disconnect(groups, storage):
                await detach_group(groups, storage)
        raise
    await detach_group(groups, storage)


async def _destroy(groups: VolumeGroups, storage: StorageConfig) -> None:
    group, coordinator = await groups.group(storage), groups.coordinator(storage)
    marker = SR_MARKER_PREFIX + storage.sr_uuid
    if group.lun:
        lun = await groups.luns.inspect(storage)
        is_present = lun.sr_uuid == storage.sr_uuid or lun.content is LunContent.UNREADABLE
    else:
        found = await groups.lvm.read_group(group)
        is_present = found is not None and marker in found.volumes
    if not is_present:
        return
    metadata = await groups.read(storage)
    _assert_no_disks(metadata)
    await coordinator.join(storage)
    for name in draft_images(metadata):
        await groups.remove(storage, name, only_draft=True)
    await groups.deactivate_unused(storage)
    if group.lun:
        await groups.deactivate_heartbeat(storage)
    async with coordinator.metadata_change(storage, frees=complete_volumes(metadata)):
        _assert_no_disks(await groups.read(storage))
        if group.lun:
            await groups.lvm.remove_group(group)
            await groups.luns.erase(storage)
        else:
            await groups.lvm.remove(group, marker)


def _assert_no_disks(metadata: GroupMetadata) -> None:
    if any(map(is_image_name, complete_volumes(metadata))):
        raise SrNotEmpty


def _is_connected(groups: VolumeGroups, storage: StorageConfig) -> bool:
    return any(each.sr_uuid == storage.sr_uuid for each in groups.luns.connected())


@contextmanager
def _reporting_failed_disconnect(groups: VolumeGroups, storage: StorageConfig) -> Iterator[None]:
    """Turn the block's failure into an alert, so that it does not replace the command's error."""
    try:
        yield
    except (OSError, XenApiError) as error:
        if _is_connected(groups, storage):
            cleanup = Cleanup(kind=CleanupKind.DISCONNECT_SR, sr_uuid=storage.sr_uuid)
            groups.cleanups.give_up(cleanup, error)
