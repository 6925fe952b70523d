"""The pool's records of the backups of its own state, which the leader's machine stores."""

import re
from datetime import datetime, timedelta
from typing import Final

from pool_master.core.log import backup_events as bev
from pool_master.core.log import events as ev
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import command
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import PoolRecord
from shared.xenapi.enums import Role
from shared.xenapi.errors import InvalidValue

# A day, and time for several retries.
RECENT_AGE_MAX: Final = timedelta(hours=30)
_KEY_ID: Final = re.compile(r"[0-9a-f]{1,64}")


@call(command, role=Role.POOL_ADMIN)
def report_pool_backup(pool: Pool, schedule: str, key_id: str) -> list[ev.Event]:
    """Record that a schedule's store has a new pool backup. The leader's machine calls this.

    An empty `key_id` reports that the store has lost its pool backups.
    """
    if key_id and not _KEY_ID.fullmatch(key_id):
        raise InvalidValue("key_id", key_id[:100])
    is_known = schedule in pool.record.schedules
    return [bev.PoolBackupStored(schedule=schedule, key_id=key_id)] if is_known else []


def state_backups(_pool: Pool, record: PoolRecord) -> dict[str, dict[str, str]]:
    """Return the time and the key's ID of the last pool backup of each schedule that has one."""
    return {
        name: {
            "created": each.pool_backup_at.isoformat(timespec="seconds"),
            "key_id": each.recovery_key_id,
        }
        for name, each in record.schedules.items()
        if each.recovery_key_id
    }


def schedules_without_pool_backup(pool: Pool, now: datetime) -> list[str]:
    """Return the names of the schedules whose stores lack a recent pool backup.

    A schedule without a time may have a read-only store, so it counts only if all stores lack one.
    """
    schedules = pool.record.schedules
    lacking = [x for x in schedules if abs(now - schedules[x].pool_backup_at) > RECENT_AGE_MAX]
    return [x for x in lacking if schedules[x].settings.time or len(lacking) == len(schedules)]
