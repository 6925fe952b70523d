"""Maps the target of a backup schedule to an NFS share and a local directory."""

from shared.limits.names import Share, is_share, validate
from shared.storage.drivers.directory import mount_point_of


def share_and_location(target: str, schedule: str) -> tuple[Share | None, str]:
    """Return the NFS share to mount for a schedule's target, and the location of its backups.

    If the target is not a share, the result is None and the unchanged target. Otherwise the
    location is a directory at the share's mount point. A named schedule uses a subdirectory of the
    share, which need not exist yet. For a named schedule, `target` ends with the schedule's name,
    which is removed to obtain the share. The share is then validated.
    """
    if not is_share(target):
        return None, target
    if not schedule:
        return target, mount_point_of(target)
    share = target.removesuffix(schedule)
    share = share if share.endswith(":/") else share.removesuffix("/")
    return validate(share, is_share, "target"), f"{mount_point_of(share)}/{schedule}"
