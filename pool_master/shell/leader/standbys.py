"""Raises alerts when a master fails or lacks a part of the event log, and when it recovers.

The pool keeps working without one standby master, so the failure would otherwise go unnoticed until
a second master fails. A new leader learns from the active alerts which failures were already
reported.

A master whose machine has left the pool is also removed from the master registry.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Final

import structlog

from pool_master.core.rules.alerts import active_alert
from pool_master.core.rules.masters import failed_masters
from pool_master.core.state.ejection import Ejection
from pool_master.core.state.pool import Pool
from pool_master.shell.election.registry import MasterRegistry
from pool_master.shell.leader.alerts import raise_alert
from pool_master.shell.log.writer import Writer
from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.process.periodic_jobs import periodic

# A failure is reported after this time. A restart or an update of a master takes less.
GRACE_PERIOD_S: Final = 30.0
# The longer grace period for a machine with a planned reboot or shutdown.
REBOOT_GRACE_PERIOD_S: Final = 900.0
# 5 s after a machine's keys were revoked, no nats-server accepts it any more. The rest is a margin.
REMOVAL_DELAY_S: Final = 12.0
_UNNAMED_SERVER: Final = "Server name unknown"

log = structlog.get_logger(__name__)

MasterStatusReader = Callable[[], Awaitable[Mapping[str, Mapping[str, str]]]]


@periodic("alerts about failed masters", every_s=10.0)
async def report_masters(
    writer: Writer,
    masters: MasterStatusReader,
    first_seen_at: dict[str, float],
    *,
    grace_period_s: float = GRACE_PERIOD_S,
) -> None:
    """Raise an alert for each master that has recovered, or is down after the grace period.

    A master whose log store is incomplete counts as down. A failure is reported once, and not for a
    master that is being removed. REBOOT_GRACE_PERIOD_S applies during a planned stop of the
    machine.

    `masters` returns the result of `pool.get_masters`. `first_seen_at` persists between calls, and
    has the loop time at which this leader first saw each failure.
    """
    statuses = await masters()
    faults = {name: master["error"] for name, master in statuses.items() if master["error"]}
    now = asyncio.get_running_loop().time()
    _update_first_seen(first_seen_at, faults, now)
    reported = failed_masters(writer.pool)
    rebooting = {host.name_label for host in writer.pool.hosts.values() if host.has_planned_stop}
    # Another machine may be replacing a master that is being removed.
    leaving = {ejection.name for ejection in writer.pool.in_flight(Ejection).values()}
    for name, fault in faults.items():
        grace_s = REBOOT_GRACE_PERIOD_S if name in rebooting else grace_period_s
        if name not in {*reported, *leaving} and now - first_seen_at[name] >= grace_s:
            await _raise_master_alert(
                writer,
                catalog.MASTER_DEGRADED,
                name,
                f"{name}: {_describe_failure(writer, name, fault)}",
            )
    for name in reported:
        if name not in faults and not _is_in_doubt(writer.pool, statuses, name):
            text = f"{name}: its master has recovered."
            await _raise_master_alert(writer, catalog.MASTER_RECOVERED, name, text)


def _is_in_doubt(pool: Pool, statuses: Mapping[str, Mapping[str, str]], name: str) -> bool:
    """Return whether a master may lack an error only because its fault cannot be seen now."""
    # A restarted machine service reports no damage until it has scanned the store.
    store_alerts = catalog.LOG_STORE_DAMAGED, catalog.LOG_STORE_UNSUPPORTED
    if any(active_alert(pool, x, pool.record.uuid, name) for x in store_alerts):
        return True
    # Restarted nats-servers do not respond at first, and then list an absent peer without its name.
    return statuses.get(name, {}).get("log_store_state") != "complete" and any(
        x.get("log_store_state") == "unknown" or other.startswith(_UNNAMED_SERVER)
        for other, x in statuses.items()
    )


@periodic("removal of departed masters", every_s=10.0)
async def unregister_removed_masters(
    writer: Writer,
    registry: MasterRegistry,
    first_seen_at: dict[str, float],
    *,
    delay_s: float = REMOVAL_DELAY_S,
) -> None:
    """Remove masters from the registry that are not live and whose machines have left.

    Such a master is shown as unreachable for as long as it is registered. Nothing is removed if the
    pool has no list of machines. `first_seen_at` persists between calls, and has the loop time at
    which this leader first saw that each master had left. The removal follows `delay_s` later.
    """
    machines = {machine["name"] for machine in writer.pool.record.machines.values()}
    # The pool has no list of machines if they did not join with tokens.
    departed = (
        {*registry.other_names()} - {*registry.live_names(), *machines} if machines else set()
    )
    now = asyncio.get_running_loop().time()
    _update_first_seen(first_seen_at, sorted(departed), now)
    if due := [name for name, at in first_seen_at.items() if now - at >= delay_s]:
        log.info("masters.removed", names=due)
        await registry.remove(due)


def _update_first_seen(first_seen_at: dict[str, float], names: Collection[str], now: float) -> None:
    """Add new names to `first_seen_at` with the time `now`, and drop those not in `names`."""
    known = {name: first_seen_at.get(name, now) for name in names}
    first_seen_at.clear()
    first_seen_at.update(known)


def _describe_failure(writer: Writer, name: str, fault: str) -> str:
    """Return the alert text, with advice, for the master `name` that has the problem `fault`."""
    machines = writer.pool.record.machines.values()
    if machines and name not in {machine["name"] for machine in machines}:
        return (
            "it has left the pool, and no other machine has replaced it as a master. The pool "
            "keeps working, but will stop if another master fails. Join another machine."
        )
    return (
        f"its master has failed: {fault}. The pool keeps working, but may lose its quorum if "
        f"another master fails. Run `vmpool doctor` on {name} for advice. If that machine is "
        "permanently lost, join another one."
    )


async def _raise_master_alert(writer: Writer, alert: AlertType, name: str, text: str) -> None:
    command_id = f"{alert}/{name}/{writer.term}/{writer.tail.position}"
    await raise_alert(writer, alert, command_id, text, about=name)
