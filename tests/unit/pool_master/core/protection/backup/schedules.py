"""A pool with a backup schedule, and the jobs that become due."""

from typing import Any, Final

from pool_master.core.log import backup_events as bev
from pool_master.core.log.context import Context
from pool_master.core.protection.backup.backups import decide_scheduled_backup
from pool_master.core.protection.backup.overdue import decide_overdue_backups
from shared.protocol.codec import datetime_from_us
from shared.xenapi.refs import TaskRef
from tests.support.controllers import active_alerts, run_until_stable
from tests.support.facts import ALICE, POOL, a_pool, vm_created
from tests.support.spec import Example, given

TARGET: Final = {"target": "/srv/backups"}
# The examples begin at noon.
AT_ONE: Final = {**TARGET, "time": "13:00"}
HOUR_S: Final = 3_600.0
DAY_S: Final = 24 * HOUR_S


def scheduled(schedule: dict[str, str], **vm: Any) -> Example:
    """A pool with one VM, which is backed up by this schedule."""
    example = given(*a_pool(1), vm_created(**vm))
    example.when_called("pool.set_backup_schedule", POOL, schedule).then_apply()
    run_until_stable(example, decide_overdue_backups)
    return example


def overdue(example: Example, schedule: str = "") -> list[str]:
    """The names of the VMs that the leader now reports as overdue in this schedule."""
    run_until_stable(example, decide_overdue_backups)
    uuids = [x.obj_uuid for x in active_alerts(example, "VM_BACKUP_OVERDUE") if x.about == schedule]
    return [vm.config.name_label for vm in example.pool.vms.values() if vm.uuid in uuids]


def context(example: Example, name: str) -> Context:
    now = datetime_from_us(example.now_us)
    return Context(
        command_id=f"backup/{name}/{now}", now=now, actor=ALICE, label="Scheduled backup"
    )


def due(example: Example, name: str = "") -> list[TaskRef]:
    """The task of what a leader begins at this moment; it is recorded."""
    events = decide_scheduled_backup(example.pool, context(example, name), name)
    example.record(events)
    return [event.task for event in events if isinstance(event, bev.BackupJobAccepted)]
