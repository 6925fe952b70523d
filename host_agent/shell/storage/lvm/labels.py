"""Stores an SR's generation (I62) and its marks as tags of its marker or heartbeat volume.

A tag needs no free extent, and is part of every copy of the group's devices.
"""

from host_agent.shell.ports.lvm import SR_MARKER_PREFIX
from host_agent.shell.ports.storage import MARK_PREFIX, STAMP_PREFIX, with_prefix
from host_agent.shell.storage.lvm.volume_groups import VolumeGroups
from shared.protocol.sr_access import HEARTBEAT_VOLUME
from shared.protocol.sr_generations import latest_stamp
from shared.protocol.storage import StorageConfig


async def read_labels(groups: VolumeGroups, storage: StorageConfig, prefix: str) -> list[str]:
    """Return the tags with this prefix, without it."""
    volume = (await groups.read(storage)).volumes.get(_holder(storage))
    return with_prefix(volume.tags if volume else (), prefix)


async def replace_stamp(groups: VolumeGroups, storage: StorageConfig, old: str, new: str) -> str:
    """Replace the stamp `old` if the group still has it, and return the group's stamp.

    An interruption leaves both. The call fails instead of fencing a dead host, whose guests may
    still run.
    """
    group, holder = await groups.group(storage), [_holder(storage)]
    async with groups.coordinator(storage).metadata_change(storage, may_fence=False):
        stamps = await read_labels(groups, storage, STAMP_PREFIX)
        if latest_stamp(stamps) != old:
            return latest_stamp(stamps)
        await groups.lvm.set_tag(group, holder, STAMP_PREFIX + new, is_set=True)
        for stamp in stamps:
            await groups.lvm.set_tag(group, holder, STAMP_PREFIX + stamp, is_set=False)
    return new


async def set_mark(
    groups: VolumeGroups, storage: StorageConfig, mark: str, *, is_set: bool
) -> None:
    """Add or remove a mark."""
    group = await groups.group(storage)
    async with groups.coordinator(storage).metadata_change(storage):
        await groups.lvm.set_tag(group, [_holder(storage)], MARK_PREFIX + mark, is_set=is_set)


def _holder(storage: StorageConfig) -> str:
    return HEARTBEAT_VOLUME if storage.kind.needs_fencing else SR_MARKER_PREFIX + storage.sr_uuid
