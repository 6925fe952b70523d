"""Tells the administrator which access rights a pool restore has brought back.

A revocation after the backup is lost with the end of the event log. The pool cannot know of it, so
only a person can repeat it.
"""

from pool_master.core.state.alert import AlertRaised, new_alert_event
from pool_master.core.state.pool import Pool
from shared.alerts import catalog
from shared.protocol.codec import datetime_from_us
from shared.schedules.time_zones import format_time
from shared.xenapi.enums import MessageClass


def access_rollback_alert(pool: Pool, *, is_rewound: bool = False) -> AlertRaised:
    """Return the event that raises POOL_ACCESS_ROLLED_BACK. `pool` is the state in the backup.

    A log that `is_rewound` has been continued since, so its time is not that of its old state.
    """
    since = f"at {format_time(datetime_from_us(pool.time_us))}"
    if is_rewound:
        since = "when the older image of the master was taken"
    subjects = pool.subjects.values()
    consumers = sum(subject.is_consumer for subject in subjects)
    tokens = sum(subject.is_token and not subject.is_consumer for subject in subjects)
    users = sum(not subject.is_token for subject in subjects)
    text = (
        f"All access rights are as they were {since}. "
        "Later revocations and changes of passwords or roles are undone, also for root. Repeat "
        f"them: check `vmpool user list` ({users}), `vmpool token list` ({tokens}), `vmpool "
        f"consumer list` ({consumers}) and `vmpool host list` ({len(pool.hosts)}). See "
        "docs/how-to/runbook/restore.md#repeat-revocations."
    )
    alert_type = catalog.POOL_ACCESS_ROLLED_BACK
    identity = f"{alert_type}/{pool.term}/{pool.sequence}"
    return new_alert_event(
        identity, alert_type, text, cls=MessageClass.POOL, obj_uuid=pool.record.uuid
    )
