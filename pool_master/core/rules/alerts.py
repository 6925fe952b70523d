"""What people have been told: an alert is found by its name, its object and what of that it is about, never by its text."""

from collections.abc import Iterator

from pool_master.core.state.alert import Alert
from pool_master.core.state.pool import Pool


def alerts_of(pool: Pool, name: str, obj_uuid: str, about: str = "") -> Iterator[Alert]:
    """Yield the alerts of this name about the same, the oldest first."""
    wanted = name, obj_uuid, about
    return (x for x in pool.alerts.values() if (x.name, x.obj_uuid, x.about) == wanted)


def last_alert(pool: Pool, name: str, obj_uuid: str, about: str = "") -> Alert | None:
    """Return the one that was raised last."""
    return next(reversed([*alerts_of(pool, name, obj_uuid, about)]), None)
