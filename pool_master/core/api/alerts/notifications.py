"""Builds the notifications of the alert channels: unsent alerts and the daily summary.

The event log records how far each channel has sent, so a new leader continues at that position. An
alert about an object in a maintenance window is recorded, but not sent.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from pool_master.core.api.alerts.channel_failures import is_withheld
from pool_master.core.hosts.quorum import Masters, fault_tolerance
from pool_master.core.rules.alerts import active_alert
from pool_master.core.rules.managed_state import is_test_vm
from pool_master.core.rules.names import sr_name
from pool_master.core.state.alert import Alert
from pool_master.core.state.pool import Pool
from shared.alerts import catalog
from shared.alerts.alert_type import ROUTINE
from shared.schedules.recurrence import Recurrence
from shared.schedules.time_zones import format_time
from shared.settings.definitions import MAINTENANCE
from shared.xenapi.enums import AlertStatus, MessageClass, PowerState

_NO_MASTERS: Final[Masters] = {}
NAMES_MAX: Final = 10
# RFC 5322 recommends this length for a line, and a list of mails shows no more.
TITLE_CHARACTERS_MAX: Final = 78
POOL_NAME_CHARACTERS_MAX: Final = 24
# The daily summary lists the SRs that are at least this full.
SR_FULL_RATIO: Final = 0.9
# The URL fragments that select an object in the web UI. ui/src/model/view.ts parses them.
_URL_FRAGMENTS: Final = {
    MessageClass.VM: "#vm=",
    MessageClass.HOST: "#host=",
    MessageClass.SR: "#view=storage&sr=",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Notification:
    """One notification that a channel sends: a batch of alerts, or a daily summary.

    Attributes:
        identity: an ID that stays the same if any leader sends the notification again.
        sequence: the event log position up to which alerts count as sent afterwards.
        day: the date of a daily summary, or "" for alerts.
        is_recorded: whether the event log already has `sequence` as the end of this batch. Alerts
            may be sent only then, so that no leader sends them in another batch.
    """

    identity: str
    title: str
    text: str
    sequence: int
    day: str = ""
    alerts: tuple[Alert, ...] = ()
    is_recorded: bool = True


def next_notification(
    pool: Pool,
    channel: str,
    *,
    priority_max: int,
    summary_at: Recurrence | None,
    now: datetime,
    masters: Masters = _NO_MASTERS,
) -> Notification | None:
    """Return the next notification for a channel, or None if none is due.

    Unsent alerts go before the daily summary, and a batch that was already recorded is repeated
    unchanged. Alerts that were raised in a maintenance window are omitted. A failed channel with
    nothing else to send gets a test, so that its alert ends as soon as it works.

    Args:
        priority_max: the least urgent priority to send; 1 is the most urgent.
        summary_at: the time of the daily summary, or None for no summary.
        masters: the result of `pool.get_masters`, for the summary.
    """
    record = pool.record
    since = record.alerts_sent[channel]
    created = {ref: pool.stamps[ref].created for ref in pool.alerts}
    last, recorded = max(created.values(), default=0), record.alerts_due.get(channel, 0)
    urgent = [
        (created[ref], alert)
        for ref, alert in pool.alerts.items()
        if created[ref] > since
        and alert.priority <= priority_max
        and not is_in_maintenance(pool, alert)
        and not is_withheld(alert, channel)
    ]
    recorded_batch = [(at, alert) for at, alert in urgent if at <= recorded]
    if urgent:
        return _alert_notification(
            [alert for _, alert in recorded_batch or urgent],
            recorded if recorded_batch else last,
            pool,
            is_recorded=bool(recorded_batch),
        )
    day = summary_day(summary_at, now)
    if day and day != record.summaries_sent.get(channel, ""):
        return Notification(
            identity=f"{record.uuid}-{day}",
            title=_title(pool, _summary_title(pool)),
            text=summary_text(pool, now, masters),
            sequence=max(since, last),
            day=day,
        )
    failure = active_alert(pool, catalog.ALERT_CHANNEL_FAILED, record.uuid, channel)
    return trial_notification(pool, failure.uuid, sequence=since) if failure else None


def trial_notification(pool: Pool, key: str, *, sequence: int) -> Notification:
    """Return a notification that tests a channel. `key` makes its ID unique."""
    record = pool.record
    return Notification(
        identity=f"{record.uuid}-test-{key}",
        title=_title(pool, "test"),
        text=f"This is a test. {record.name_label} sends its alerts here.\n{web_ui_url(pool)}",
        sequence=sequence,
    )


def last_silenced_position(pool: Pool, channel: str, *, priority_max: int) -> int:
    """Return the log position of a channel's last unsent alert in a maintenance window.

    The result is 0 if there is none. Alerts that are less urgent than `priority_max` are ignored.
    Once the position is recorded as sent, the alert stays suppressed even if its object or the
    window changes.
    """
    since = pool.record.alerts_sent[channel]
    positions = (
        pool.stamps[ref].created
        for ref, alert in pool.alerts.items()
        if alert.priority <= priority_max and is_in_maintenance(pool, alert)
    )
    return max((position for position in positions if position > since), default=0)


def _alert_notification(
    alerts: list[Alert], sequence: int, pool: Pool, *, is_recorded: bool
) -> Notification:
    """Return the notification for a batch of alerts that ends at the log position `sequence`."""
    record = pool.record
    more = f" and {len(alerts) - 1} more" if len(alerts) > 1 else ""
    return Notification(
        identity=f"{record.uuid}-{sequence}",
        title=_title(pool, min(alerts, key=lambda x: x.priority).body, more),
        text="\n\n".join(
            f"{format_time(x.timestamp, record.time_zone, seconds=True)}  {x.name}"
            f"{' (resolved)' if x.status is AlertStatus.RESOLVED else ''}\n"
            f"{x.body}\n{web_ui_url(pool, x)}"
            for x in alerts
        ),
        sequence=sequence,
        alerts=tuple(alerts),
        is_recorded=is_recorded,
    )


def _title(pool: Pool, text: str, end: str = "") -> str:
    """Return the pool's name, as much of the text's first sentence as fits, and `end`."""

    def cut(words: str, length: int) -> str:
        return (
            words if len(words) <= length else f"{words[:length].rsplit(' ', 1)[0][: length - 1]}…"
        )

    start = f"[{cut(pool.record.name_label, POOL_NAME_CHARACTERS_MAX)}] "
    sentence = " ".join(text.split()).partition(". ")[0].removesuffix(".")
    return start + cut(sentence, TITLE_CHARACTERS_MAX - len(start) - len(end)) + end


def web_ui_url(pool: Pool, alert: Alert | None = None) -> str:
    """Return the URL of the leader's web UI, at the alert's VM, host or SR if it has one."""
    fragment = (
        ""
        if alert is None or alert.cls not in _URL_FRAGMENTS
        else _URL_FRAGMENTS[alert.cls] + alert.obj_uuid
    )
    return f"{pool.master_url}/ui/{fragment}"


def summary_day(summary_at: Recurrence | None, now: datetime) -> str:
    """Return the ISO date of the latest daily summary that is due; "" without a schedule."""
    return summary_at.last_occurrence(now).wall_time.date().isoformat() if summary_at else ""


def is_in_maintenance(pool: Pool, alert: Alert) -> bool:
    """Return whether an alert was raised in a maintenance window of its VM, host or pool.

    A test VM is always in maintenance, because its test reports the result.
    """
    configs: list[Mapping[str, str]] = [pool.record.other_config]
    if alert.cls is MessageClass.HOST and (host := pool.host_of_uuid(alert.obj_uuid)):
        configs.append(host.other_config)
    if alert.cls is MessageClass.VM and (vm := pool.vm_of_uuid(alert.obj_uuid)):
        if is_test_vm(vm):
            return True
        configs.append(vm.config.other_config)
    windows = filter(None, map(MAINTENANCE.value_in, configs))
    return any(begin <= alert.timestamp < end for begin, end in windows)


# --- the daily summary


def _summary_title(pool: Pool) -> str:
    unreachable = len(pool.hosts) - sum(map(pool.is_reachable, pool.hosts))
    live = (
        f"{unreachable} of {len(pool.hosts)} hosts not live"
        if unreachable
        else "all hosts are live"
    )
    return f"daily summary: {live}"


def summary_text(pool: Pool, now: datetime, masters: Masters = _NO_MASTERS) -> str:
    """Return the text of the daily summary: the pool's state, and its active and recent alerts.

    Informational alerts (priority 5 or higher) are not counted, and only SRs that are at least
    SR_FULL_RATIO full are listed.
    """
    unreachable = [
        host.name_label for host in pool.hosts.values() if not pool.is_reachable(host.ref)
    ]
    vms = [
        vm
        for vm in pool.vms.values()
        if not (vm.config.is_a_template or vm.is_a_snapshot or vm.is_control_domain)
    ]
    running = sum(vm.power_state is PowerState.RUNNING for vm in vms)
    lines = [
        f"Hosts: {len(pool.hosts) - len(unreachable)} of {len(pool.hosts)} are live{_not_live_suffix(unreachable)}",
        f"VMs: {running} of {len(vms)} are running",
    ]
    if pool.record.ha_enabled:
        lines.append(f"High availability: {fault_tolerance(pool, masters)['failover']}")
    lines += [
        f"Storage: {sr_name(pool, sr)} is {sr.physical_utilisation / sr.physical_size:.0%} full"
        for sr in pool.srs.values()
        if 0 < SR_FULL_RATIO * sr.physical_size <= sr.physical_utilisation
    ]
    alerts = [x for x in pool.alerts.values() if x.priority < ROUTINE]
    recent = (x for x in alerts if abs(now - x.timestamp) < timedelta(days=1))
    lines.append(f"Active alerts: {_count_by_name(x for x in alerts if x.is_active)}")
    lines.append(f"Alerts in the last 24 hours: {_count_by_name(recent)}")
    return "\n".join(lines)


def _count_by_name(alerts: Iterable[Alert]) -> str:
    counts = Counter(x.name for x in alerts)
    return ", ".join(f"{name} ({count})" for name, count in sorted(counts.items())) or "none"


def _not_live_suffix(names: list[str]) -> str:
    more = ", …" if len(names) > NAMES_MAX else ""
    return f"; not live: {', '.join(names[:NAMES_MAX])}{more}" if names else ""
