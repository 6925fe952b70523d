"""Applies guest agent reports and CPU load samples.

A VM_guest_metrics record exists for as long as the guest does. It is empty until the guest agent's
first report.
"""

from pool_master.core.apply.applies import applies
from pool_master.core.log import events as ev
from pool_master.core.log.live_events import (
    VmBecameReady,
    VmFellAsleep,
    VmGuestAgentResponsive,
    VmGuestAgentUnresponsive,
    VmResponsive,
    VmUnresponsive,
    VmWatchdogExpired,
    VmWokeUp,
)
from pool_master.core.state.guest_alerts import VmGuestAlertsChanged
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.vm import Vm, VmGuestMetrics
from pool_master.core.state.with_changes import with_changes
from shared.protocol.codec import datetime_from_us
from shared.xenapi.refs import NULL, VmGuestMetricsRef, derive, derive_ref

_PURPOSE = "VM_guest_metrics"
# A later first response has another cause than the boot, such as the installation of the agent.
BOOT_TIME_S_MAX = 900.0


@applies
def _(pool: Pool, event: ev.VmGuestInfoReported, recorded: ev.RecordedEvent, vm: Vm) -> Touched:
    """Update the VM's guest metrics. The first report after a start gives its boot time."""
    touched: Touched = []
    if vm.guest_metrics not in pool.vm_guest_metrics:
        vm, touched = ensure_guest_metrics(pool, vm, recorded)
        touched += pool.put(vm)
    if event.live and not pool.vm_guest_metrics[vm.guest_metrics].PV_drivers_detected:
        pool.put(with_changes(vm, agent_boot_s=_boot_time_s(vm, recorded) or vm.agent_boot_s))
    metrics = with_changes(
        pool.vm_guest_metrics[vm.guest_metrics],
        live=event.live,
        PV_drivers_detected=True,
        os_version=event.os_version,
        networks=event.networks,
        other=event.other,
        PV_drivers_version=event.drivers,
        last_updated=datetime_from_us(recorded.time_us),
    )
    return touched + pool.put(metrics)


@applies
def _(pool: Pool, event: VmBecameReady, recorded: ev.RecordedEvent, vm: Vm) -> Touched:
    boot_s = _boot_time_s(vm, recorded) or vm.port_boot_s
    pool.put(with_changes(vm, ready_incarnation=event.incarnation, port_boot_s=boot_s))
    return []


def _boot_time_s(vm: Vm, recorded: ev.RecordedEvent) -> float:
    """Return the time from the VM's start to this event, or 0 if that cannot be its boot time."""
    elapsed_s = (datetime_from_us(recorded.time_us) - vm.booted_at).total_seconds()
    return elapsed_s if 0.0 < elapsed_s <= BOOT_TIME_S_MAX else 0.0


@applies
def _(
    pool: Pool,
    event: VmGuestAgentUnresponsive | VmGuestAgentResponsive,
    _recorded: ev.RecordedEvent,
    vm: Vm,
) -> Touched:
    pool.put(with_changes(vm, is_agent_unresponsive=isinstance(event, VmGuestAgentUnresponsive)))
    return []


@applies
def _(pool: Pool, event: VmFellAsleep | VmWokeUp, _recorded: ev.RecordedEvent, vm: Vm) -> Touched:
    incarnation = vm.incarnation if isinstance(event, VmFellAsleep) else 0
    pool.put(with_changes(vm, sleeping_incarnation=incarnation))
    return []


@applies
def _(
    pool: Pool, event: VmUnresponsive | VmResponsive, _recorded: ev.RecordedEvent, vm: Vm
) -> Touched:
    incarnation = vm.incarnation if isinstance(event, VmUnresponsive) else 0
    return pool.put(with_changes(vm, hung_incarnation=incarnation))


@applies
def _(_pool: Pool, _event: VmWatchdogExpired, _recorded: ev.RecordedEvent) -> Touched:
    return []


@applies
def _(pool: Pool, event: VmGuestAlertsChanged, _recorded: ev.RecordedEvent, vm: Vm) -> Touched:
    return pool.put(with_changes(vm, guest_alerts=event.alerts))


def ensure_guest_metrics(pool: Pool, vm: Vm, recorded: ev.RecordedEvent) -> tuple[Vm, Touched]:
    """Create an empty guest metrics record unless the VM has one.

    Returns:
        The VM with the reference to that record, which the caller must store, and the touched
        objects.
    """
    if vm.guest_metrics in pool.vm_guest_metrics:
        return vm, []
    identity = f"{vm.uuid}/{recorded.sequence}"
    ref = VmGuestMetricsRef(derive_ref(identity, _PURPOSE))
    metrics = VmGuestMetrics(ref=ref, vm=vm.ref, uuid=derive(identity, _PURPOSE))
    return with_changes(vm, guest_metrics=ref), pool.put(metrics)


@applies
def _(pool: Pool, event: ev.VmLoadReported, recorded: ev.RecordedEvent, vm: Vm) -> Touched:
    """Record the VM's CPU load, as measured by its host."""
    metrics = pool.vm_metrics.get(vm.metrics)
    if metrics is None:
        return []
    now = datetime_from_us(recorded.time_us)
    seen = with_changes(metrics, load=event.vcpus, load_host=vm.resident_on, last_updated=now)
    return pool.put(seen)


def drop_guest_metrics(pool: Pool, vm: Vm) -> tuple[Vm, Touched]:
    """Delete the VM's guest metrics record, if it has one.

    Returns:
        The VM without the reference, which the caller must store, and the touched objects.
    """
    if vm.guest_metrics not in pool.vm_guest_metrics:
        return vm, []
    touched = pool.drop(_PURPOSE, vm.guest_metrics)
    return with_changes(vm, guest_metrics=VmGuestMetricsRef(NULL)), touched
