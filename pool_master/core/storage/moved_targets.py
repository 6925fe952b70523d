"""Moves the targets of backup schedules together with the share or directory of a relocated SR."""

from collections.abc import Mapping

from pool_master.core.log.backup_events import BackupTargetMoved
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.datamodel import StringMap
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.backup import BackupJobRecord
from pool_master.core.storage.sr_locations import split_location
from shared.storage.drivers.directory import mount_point_of
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import SrRef
from shared.xenapi.vm_keys import backup_schedule_label


def moved_targets(pool: Pool, configs: Mapping[SrRef, StringMap]) -> list[BackupTargetMoved]:
    """Return the events for the targets that lie in the old locations of these shared SRs.

    `configs` has the new `device_config` of each SR.
    """
    roots = {}
    for sr in (pool.srs[ref] for ref in configs):
        if sr.shared and type_of(sr).is_directory:
            (old, below), new = split_location(pool, sr.ref), type_of(sr).parse(configs[sr.ref])
            new_root = (new.share or new.location.removesuffix(below)).rstrip("/")
            roots[old.rstrip("/")] = new_root
            if not old.startswith("/"):
                roots[mount_point_of(old)] = new_root
    return [
        BackupTargetMoved(name=name, target=new + target.removeprefix(old))
        for name, target in ((x, y.settings.target) for x, y in pool.record.schedules.items())
        for old, new in roots.items()
        if old and f"{target}/".startswith(f"{old}/")
    ]


def assert_targets_can_move(pool: Pool, configs: Mapping[SrRef, StringMap]) -> None:
    """Raise OperationNotAllowed if a job uses a moving target, or a schedule has its new place."""
    busy = {job.schedule for job in pool.in_flight(BackupJobRecord).values()}
    taken = {each.settings.target for each in pool.record.schedules.values()}
    for move in moved_targets(pool, configs):
        label = backup_schedule_label(move.name)
        if move.name in busy:
            raise OperationNotAllowed(
                f"{label}: its store moves with the SR, but a task uses it; wait for that task, or "
                "cancel it"
            )
        if move.target in taken:
            raise OperationNotAllowed(
                f"{label}: its store would move to {move.target}, which another schedule uses; "
                "change one of them with `vmpool backup schedule --to`"
            )
