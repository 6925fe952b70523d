"""Applies events about the CPU load of hosts."""

from collections.abc import Iterable
from typing import Final

from pool_master.core.apply.applies import applies
from pool_master.core.log.events import RecordedEvent
from pool_master.core.log.ha_events import HostLoadChanged
from pool_master.core.rules.capacity.load import MINUTE_US
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.with_changes import with_changes
from shared.protocol.guest_limits import LOAD_WINDOW_S
from shared.xenapi.refs import HostRef

# Only changes of load are recorded. After this time, each host has measured one complete window and
# has sent an inventory, so the absence of an event means that the load is about the same.
MEASUREMENT_WAIT_US: Final = round(2 * LOAD_WINDOW_S * 1_000_000) + MINUTE_US
# Within this time, a new leader has received the pending reports, and has noticed failed hosts.
NEW_LEADER_WAIT_US: Final = 2 * MINUTE_US


@applies
def _(pool: Pool, event: HostLoadChanged, recorded: RecordedEvent, host: Host) -> Touched:
    changed_us = host.busy_changed_us if event.is_busy == host.is_busy else recorded.time_us
    return pool.put(
        with_changes(
            host,
            is_busy=event.is_busy,
            busy_changed_us=changed_us,
            is_overload_alerted=event.is_alerted,
        )
    )


def await_measurements(
    pool: Pool,
    hosts: Iterable[HostRef],
    recorded: RecordedEvent,
    *,
    for_us: int = MEASUREMENT_WAIT_US,
) -> None:
    """Mark the load of these hosts as outdated for at least `for_us`. No API field changes."""
    for ref in hosts:
        if (host := pool.hosts.get(ref)) is not None:
            until_us = max(host.load_outdated_until_us, recorded.time_us + for_us)
            pool.put(with_changes(host, load_outdated_until_us=until_us))


def await_reports_to_new_leader(pool: Pool, recorded: RecordedEvent) -> None:
    """Mark the load of busy hosts as outdated, because the pool may long have had no leader."""
    busy = [host.ref for host in pool.hosts.values() if host.is_busy]
    await_measurements(pool, busy, recorded, for_us=NEW_LEADER_WAIT_US)
