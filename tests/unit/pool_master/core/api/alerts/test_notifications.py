"""Notifications: each urgent alert once, none in a maintenance window, a daily summary."""

from dataclasses import replace
from datetime import UTC, datetime, time, timedelta

import pytest

from pool_master.core.api.alerts.notifications import Notification, next_notification
from pool_master.core.log import events as ev
from pool_master.core.state.alert import (
    AlertNotificationSent,
    AlertNotificationStarted,
    AlertsDismissed,
)
from pool_master.core.state.with_changes import with_changes
from shared.protocol.codec import datetime_from_us
from shared.schedules.recurrence import Recurrence
from shared.settings.definitions import MAINTENANCE
from tests.support.facts import (
    BEGINNING_US,
    HOST,
    HOST_2,
    POOL,
    VM,
    VM_UUID,
    a_pool,
    host_uuid,
    running,
)
from tests.support.spec import Example, given

CHANNEL = "mail.operators"
NOW = datetime_from_us(BEGINNING_US)  # at noon
LOST = ev.HostDeclaredDead(host=HOST, evidence="unplugged")


def noticed(
    example: Example, *, now: datetime = NOW, at: time | None = None
) -> Notification | None:
    times = None if at is None else Recurrence(at)
    return next_notification(example.pool, CHANNEL, priority_max=4, summary_at=times, now=now)


def started() -> Example:
    """A pool whose channel has just been set up."""
    example = given(*a_pool(), *running())
    return example.and_given(AlertNotificationSent(channel=CHANNEL, sequence=example.pool.sequence))


def window(begin: timedelta, end: timedelta) -> str:
    return f"{(NOW + begin).isoformat()}/{(NOW + end).isoformat()}"


def test_a_subject_is_short_and_counts_the_other_alerts() -> None:
    example = started().and_given(with_changes(LOST, evidence="very long " * 30))
    example.and_given(with_changes(LOST, host=HOST_2))
    notice = noticed(example)
    assert notice is not None
    assert 60 < len(notice.title) <= 78
    assert notice.title.endswith(f"… and {len(notice.alerts) - 1} more")


def test_alerts_are_sent_once_and_vm_lifecycle_alerts_never() -> None:
    example = started().and_given(ev.VmPaused(vm=VM))
    assert noticed(example) is None
    notice = noticed(example.and_given(LOST))
    assert notice is not None
    assert [alert.name for alert in notice.alerts] == ["HA_HOST_FAILED"]
    assert "unplugged" in notice.text
    assert (
        noticed(example.and_given(AlertNotificationSent(channel=CHANNEL, sequence=notice.sequence)))
        is None
    )


def test_each_alert_leads_to_its_object_in_the_current_leaders_web_ui() -> None:
    example = started().and_given(LOST, ev.VmRestartAbandoned(vm=VM, error_info=("HOST_OFFLINE",)))
    for number in (1, 2):
        url = f"https://n{number}"
        example.and_given(ev.MasterElected(term=number + 1, master="m", address="m", url=url))
        notice = noticed(example)
        assert notice is not None
        links = [line for line in notice.text.splitlines() if "/ui/" in line]
        assert links[:2] == [f"{url}/ui/#host={host_uuid(1)}", f"{url}/ui/#vm={VM_UUID}"]


def test_a_recorded_notification_is_resent_unchanged() -> None:
    example = started().and_given(LOST)
    begun = noticed(example)
    assert begun is not None
    assert not begun.is_recorded
    example.and_given(AlertNotificationStarted(channel=CHANNEL, sequence=begun.sequence))
    # Its leader fails, about which there is an alert, too.
    again = noticed(example.and_given(ev.HostDeclaredDead(host=HOST_2, evidence="burnt")))
    assert again == replace(begun, is_recorded=True)
    later = noticed(
        example.and_given(AlertNotificationSent(channel=CHANNEL, sequence=again.sequence))
    )
    assert later is not None
    assert [alert.body for alert in later.alerts] == ["host-2 was declared dead: burnt."]


def test_a_dismissed_unsent_alert_does_not_block_later_ones() -> None:
    example = started().and_given(LOST)
    begun = noticed(example)
    assert begun is not None
    example.and_given(
        AlertNotificationStarted(channel=CHANNEL, sequence=begun.sequence),
        AlertsDismissed(messages=tuple(alert.ref for alert in begun.alerts)),
    )
    assert noticed(example) is None
    assert (
        noticed(example.and_given(ev.HostDeclaredDead(host=HOST_2, evidence="burnt"))) is not None
    )


@pytest.mark.parametrize(
    ("object_class", "ref"), [("host", HOST), ("pool", POOL)], ids=["host", "pool"]
)
def test_what_happens_in_a_maintenance_window_is_not_sent(object_class: str, ref: str) -> None:
    hour = timedelta(hours=1)
    for value, is_sent in (
        (window(-hour, hour), False),
        (window(-hour, timedelta()), True),
        (window(hour, 2 * hour), True),
        ("soon", True),
    ):
        set_window = ev.MapKeySet(
            object_class=object_class,
            ref=ref,
            field="other_config",
            key=MAINTENANCE.key,
            value=value,
        )
        assert (noticed(started().and_given(set_window, LOST)) is not None) is is_sent, value


def test_a_summary_is_sent_once_a_day() -> None:
    example, at = started().and_given(LOST), time(7)
    example.and_given(AlertNotificationSent(channel=CHANNEL, sequence=example.pool.sequence))
    notice = noticed(example, at=at)
    assert notice is not None
    assert (notice.day, notice.alerts) == ("2024-04-20", ())
    assert notice.text.splitlines() == [
        "Hosts: 1 of 2 are live; not live: host-1",
        "VMs: 1 of 1 are running",
        "Active alerts: HA_HOST_FAILED (1)",
        "Alerts in the last 24 hours: HA_HOST_FAILED (1)",
    ]
    example.and_given(
        AlertNotificationSent(channel=CHANNEL, sequence=notice.sequence, day=notice.day)
    )
    assert noticed(example, at=at) is None
    early = datetime(2024, 4, 21, 6, 59, tzinfo=UTC)
    assert noticed(example, at=at, now=early) is None
    assert noticed(example, at=at, now=early + timedelta(minutes=1)) is not None


def test_an_alert_that_was_resolved_before_it_was_sent_is_marked() -> None:
    example = started().and_given(ev.HostDeclaredDead(host=HOST_2, evidence="burnt"))
    first, second = noticed(example), noticed(example.and_given(ev.HostBecameLive(host=HOST_2)))
    marks = [x is not None and "HA_HOST_FAILED (resolved)" in x.text for x in (first, second)]
    assert marks == [False, True]
