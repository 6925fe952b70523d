"""Explains the pool's state: high availability, clock, failed machines and updates."""

from collections.abc import Iterator
from typing import Final

from pool_master.core.explain.host_reasons import unavailability_reasons
from pool_master.core.explain.reason_types import (
    EventSelector,
    Reason,
    Topic,
    alert_selector,
    last_events,
    last_field_change,
)
from pool_master.core.ha.planner import is_protected, srs_needed_for_failover
from pool_master.core.rules.allowed.vm_operations import restart_error
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.host_conditions import Effect, effect_of
from pool_master.core.rules.masters import failed_masters
from pool_master.core.rules.storage.disks import can_access_sr
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import PoolRecord
from pool_master.core.state.vm import Vm
from shared.protocol.codec import EPOCH
from shared.schedules.time_zones import format_time

VMS_NAMED_MAX: Final = 10
# The events that can reduce the failover capacity, or increase the need for it.
_CAPACITY_EVENTS: Final = (
    *(
        "HostDeclaredDead",
        "HostBecameUnreachable",
        "HostDisabled",
        "HostConditionBegan",
        "HostForgotten",
        "HostPropertiesChanged",
        "HostPciDevicesChanged",
    ),
    *("VmStarted", "VmResumed", "VmMigrated", "FieldSet", "HaEnabled"),
)


def pool_reasons(pool: Pool) -> Iterator[Reason]:
    """Yield the pool's high availability status, and a reason for each abnormal condition."""
    for reason in (*_ha_status(pool.record), *_ha_overcommitment(pool)):
        yield reason._replace(topic=Topic.HIGH_AVAILABILITY)
    if hold := pool.record.retention_hold:
        yield Reason(
            "The pool's clock may be wrong", hold, (EventSelector("ClockStatusChanged", ""),)
        )
    for name, alert in failed_masters(pool).items():
        advice = (
            "The pool keeps working, but may not survive the failure of another master. Check "
            "the machine's power and network. If it responds, its System tab and `vmpool doctor` "
            "show the cause. If it is permanently lost, join another machine."
        )
        yield Reason(
            f"The master of {name} has failed", advice, alert_selector(alert), topic=Topic.MASTER
        )
    for host in pool.hosts.values():
        yield from unavailability_reasons(pool, host)
    yield from _update_status(pool.record)


def _ha_status(record: PoolRecord) -> Iterator[Reason]:
    ref = record.ref
    if not record.ha_enabled:
        advice = "VMs are not restarted after a host failure until high availability is enabled."
        yield Reason(
            "High availability is off", advice, last_events(ref, "HaDisabled", "PoolCreated")
        )
        return
    yield Reason(
        "High availability is on", "", last_events(ref, "HaEnabled"), short_state="Enabled"
    )
    if record.ha_paused_until != EPOCH:
        advice = f"It resumes automatically at {format_time(record.ha_paused_until)}."
        yield Reason("High availability is paused", advice, last_events(ref, "HaPaused"))


def _ha_overcommitment(pool: Pool) -> Iterator[Reason]:
    """Yield a reason if the pool cannot tolerate the configured number of host failures.

    Nothing is yielded while high availability is disabled.
    """
    record = pool.record
    if not (record.ha_enabled and record.ha_overcommitted):
        return
    unreachable = [
        host.name_label for host in pool.hosts.values() if not pool.is_reachable(host.ref)
    ]
    disabled = [
        host.name_label
        for host in pool.hosts.values()
        if pool.is_reachable(host.ref) and not host.enabled
    ]
    degraded = [
        host.name_label
        for host in pool.hosts.values()
        if any(effect_of(x) is Effect.BLOCKED for x in host.reported_conditions)
    ]
    on_local_storage = [
        vm.config.name_label
        for vm in pool.vms.values()
        if is_protected(vm) and _needs_local_storage(pool, vm)
    ]
    blocked = [
        vm.config.name_label for vm in pool.vms.values() if is_protected(vm) and restart_error(vm)
    ]
    remedies = [
        *([f"unblock the start of {join_truncated(blocked, VMS_NAMED_MAX)}"] if blocked else []),
        *(
            [
                f"move the disks of {join_truncated(on_local_storage, VMS_NAMED_MAX)} to shared storage"
            ]
            if on_local_storage
            else []
        ),
        *([f"bring back {', '.join(unreachable)}"] if unreachable else []),
        *([f"repair {', '.join(degraded)}"] if degraded else []),
        *([f"enable {', '.join(disabled)}"] if disabled else []),
        "shut down or unprotect some VMs, add a host, or tolerate fewer host failures",
    ]
    advice = (
        "Each protected VM needs another host with access to its disks and networks, and with "
        f"room for its maximum memory. To fix this: {'; or '.join(remedies)}."
    )
    yield Reason(
        "High availability cannot protect all VMs",
        advice,
        last_events(record.ref, "FailoverPlanned"),
        preceded_by=_CAPACITY_EVENTS,
        related=(last_field_change(record.ref, "ha_host_failures_to_tolerate"),),
    )


def _needs_local_storage(pool: Pool, vm: Vm) -> bool:
    """Return whether fewer than two hosts can access all SRs that the VM's failover needs."""
    srs = srs_needed_for_failover(pool, vm)
    return sum(all(can_access_sr(pool, host, sr) for sr in srs) for host in pool.hosts) < 2


def _update_status(record: PoolRecord) -> Iterator[Reason]:
    """Yield the status of the rolling update, if one is requested."""
    update = record.software_update
    if not update or record.is_checking_packages:
        return
    advice = (
        "Machines are updated one at a time. Each waits until the VMs of the previous one "
        "have returned."
    )
    if problem := update.get("error"):
        advice = (
            f"The update has stopped: {problem.rstrip('.')}. Fix the cause, and then resume "
            "the update."
        )
    method, text = "patch", "The pool's machines are being patched"
    if version := update.get("version"):
        method, text = "set_software_update", f"The pool is being updated to {version}"
    yield Reason(text, advice, (EventSelector("FieldSet", record.ref, method),), topic=Topic.UPDATE)
