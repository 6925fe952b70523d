"""Selects the CPU loads in a host's inventory that are worth an event.

Every inventory has the current load of all guests, and events are permanent. Placement and load
balancing decide on the total of a host, so a load is recorded only in these cases:

- The host has not measured the VM before, or the VM has just been placed.
- The host is busy, or nearly so. Load balancing then chooses among its VMs.
- The recorded total of the host, or one VM's part of it, is wrong by ERROR_SHARE_MAX of its CPUs.
- The VM's recorded load has been wrong for long, which matters only to clients.

The selection compares the inventory with the pool state alone, so a new leader continues it.

A load that is wrong by all of its VCPUs is corrected after 3 hours, one that is wrong by 25 % after
12 hours, and so on. A load reaches the leader up to 50 s after its measurement. Its error stays
within the margin of load balancing.

See docs/design/event-log.md#measurements.
"""

import math
from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from pool_master.core.log import events as ev
from pool_master.core.rules.capacity.load import busy_threshold, cpu_capacity, is_balancing
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm, VmMetrics
from shared.protocol.codec import datetime_from_us
from shared.protocol.messages import GuestLoad
from shared.xenapi.refs import HostRef

# The next two are fractions of a host's CPUs. The largest error is half a load band of placement.
# It must not exceed DESTINATION_MARGIN, or a migration for load could make its destination busy.
ERROR_SHARE_MAX: Final = 0.10
# A correction of a host's total ends at this error, so that the next one is not due soon.
CORRECTED_ERROR_SHARE: Final = 0.02
# A guest's first loads are those of its boot, so all changes are recorded for this long.
SETTLING_TIME: Final = timedelta(minutes=10)
# The age at which a recorded load is replaced if all VCPUs have changed between idle and fully used.
# A quarter of that change is recorded at four times the age.
REFRESH_AGE_MIN: Final = timedelta(hours=3)


class _Change(NamedTuple):
    """A load that differs from the recorded one by `error` CPUs. `is_due` ignores other VMs."""

    event: ev.VmLoadReported
    error: float
    is_due: bool


def decide_loads(
    pool: Pool, host: HostRef, loads: Iterable[GuestLoad], now: datetime
) -> list[ev.Event]:
    """Return the events for those loads of a host's guests that must be recorded."""
    changes = list(_changes(pool, host, loads, now))
    if not changes:
        return []
    cpus = cpu_capacity(pool, host) / 100
    events: list[ev.Event] = [x.event for x in changes if x.is_due]
    optional = sorted((x for x in changes if not x.is_due), key=lambda x: -abs(x.error))
    error = sum(x.error for x in optional)
    measured = _recorded_total(pool, host) + sum(x.error for x in changes)
    highest = max(measured, measured - error) / cpus
    if is_balancing(pool) and highest > busy_threshold(pool) - CORRECTED_ERROR_SHARE:
        return [x.event for x in changes]
    is_correcting = abs(error) >= ERROR_SHARE_MAX * cpus
    for change in optional:
        is_large = abs(change.error) >= ERROR_SHARE_MAX * cpus
        is_correcting |= is_large
        if not (is_large or (is_correcting and abs(error) > CORRECTED_ERROR_SHARE * cpus)):
            break
        events.append(change.event)
        error -= change.error
    return events


def _recorded_total(pool: Pool, host: HostRef) -> float:
    """Return the CPUs that the guests use according to this host's recorded measurements."""
    found = (pool.vm_metrics.get(pool.vms[ref].metrics) for ref in pool.residents_of(host))
    return sum(sum(x.load) for x in found if x is not None and x.load_host == host)


def _changes(
    pool: Pool, host: HostRef, loads: Iterable[GuestLoad], now: datetime
) -> Iterator[_Change]:
    """Yield the loads of the host's current guests that differ from the recorded ones.

    The host is not trusted: each load is limited to the range from 0 to 1, loads for VCPUs that the
    VM does not have are dropped, and a load that is empty or contains NaN is ignored.
    """
    for load in {x.vm_uuid: x for x in loads}.values():
        vm = pool.vm_of_uuid(load.vm_uuid)
        if vm is None or (vm.resident_on, vm.incarnation) != (host, load.incarnation):
            continue
        metrics, reported = pool.vm_metrics.get(vm.metrics), load.vcpus[: vm.config.VCPUs_max]
        if metrics is None or (metrics.load, metrics.load_host) == (reported, host):
            continue
        if not reported or any(map(math.isnan, reported)):
            continue
        vcpus = tuple(min(1.0, max(0.0, each)) for each in reported)
        recorded = metrics.load if metrics.load_host == host else ()
        if vcpus != recorded:
            is_due = len(vcpus) != len(recorded) or _is_outdated(vm, metrics, vcpus, now)
            event = ev.VmLoadReported(vm=vm.ref, vcpus=vcpus)
            yield _Change(event, sum(vcpus) - sum(recorded), is_due)


def _is_outdated(vm: Vm, metrics: VmMetrics, vcpus: tuple[float, ...], now: datetime) -> bool:
    """Return whether clients have seen the recorded load for long enough."""
    change = abs(sum(vcpus) - sum(metrics.load)) / len(vcpus)
    # The age is negative after the clock was set back.
    age = abs(now - metrics.last_updated)
    return now < datetime_from_us(vm.placed_us) + SETTLING_TIME or change * age >= REFRESH_AGE_MIN
