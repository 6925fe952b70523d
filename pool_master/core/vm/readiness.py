"""Readiness checks for VMs that other VMs depend on, and alerts when they time out.

The VM's host probes the port; a master never does. A successful check is recorded in the event log,
so the next leader knows the result too.
"""

from datetime import timedelta
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.live_events import VmBecameReady
from pool_master.core.rules.alerts import active_alerts
from pool_master.core.rules.networks.vifs import nics_on, probed_bridges
from pool_master.core.rules.scheduling.dependencies import (
    dependencies_of,
    is_running,
    is_vm_ready,
    ready_deadline,
)
from pool_master.core.rules.scheduling.dependency_graph import is_guest
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.derived import cached, vms_where
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.alerts import catalog
from shared.limits.names import is_guest_address
from shared.protocol.requests.metrics import ADDRESSES_MAX, ProbePort
from shared.settings.definitions import NEEDS, READY_ADDRESS, READY_PORT, READY_WAIT
from shared.xenapi.enums import MessageClass

# How long after its deadline a VM can still cause an alert. A VM that becomes a dependency later
# has not delayed any start.
ALERT_WINDOW: Final = timedelta(seconds=30)


def vms_awaiting_readiness(pool: Pool, context: Context) -> list[Vm]:
    """Return the recently started VMs that other VMs depend on and that are not ready yet.

    A VM is included while it runs, until ALERT_WINDOW after its readiness deadline. If there is no
    such VM, the result is the VMs with an active timeout alert, which only a probe can resolve.
    """
    recent = [x for x in _unready_dependencies(pool) if _is_recent(x, context)]
    alerted = dict.fromkeys(x.obj_uuid for x in active_alerts(pool, catalog.VM_READINESS_TIMEOUT))
    return recent or [vm for vm in map(pool.vm_of_uuid, alerted) if vm and _is_unready(pool, vm)]


@cached
def _unready_dependencies(pool: Pool) -> tuple[Vm, ...]:
    dependents = vms_where(pool, _has_dependencies)
    needed = {each.ref: each for vm in dependents for each in dependencies_of(pool, vm)}
    return tuple(vm for vm in needed.values() if _is_unready(pool, vm))


def _is_unready(pool: Pool, vm: Vm) -> bool:
    return is_running(pool, vm) and not is_vm_ready(pool, vm)


def _is_recent(vm: Vm, context: Context) -> bool:
    return context.now < ready_deadline(vm) + ALERT_WINDOW


def _has_dependencies(vm: Vm) -> bool:
    return NEEDS.key in vm.config.other_config and is_guest(vm)


def port_probe_for(pool: Pool, vm: Vm) -> ProbePort | None:
    """Return the port probe to send to a running VM's host, or None if no port is configured.

    The port and an optional address are in the VM's other_config. By default, the probe uses the
    addresses that the guest agent reports, except those on internal networks.
    """
    config = vm.config.other_config
    if (port := READY_PORT.value_in(config)) is None:
        return None
    nics = nics_on(pool, vm, vm.resident_on)
    guest = pool.vm_guest_metrics.get(vm.guest_metrics)
    # Outside an internal network, the guest's addresses may belong to other systems.
    external_prefixes = tuple(f"{nic.device}/" for nic in nics if not nic.is_internal)
    reported = [
        x
        for key, x in (guest.networks if guest else {}).items()
        if key.startswith(external_prefixes)
    ]
    addresses = [named] if (named := READY_ADDRESS.value_in(config)) else dict.fromkeys(reported)
    return ProbePort(
        nics=probed_bridges(pool, vm.ref),
        port=port,
        is_in_service=True,
        addresses=tuple(filter(is_guest_address, addresses))[:ADDRESSES_MAX],
    )


def decide_readiness(pool: Pool, context: Context, ready_vms: list[Vm]) -> list[ev.Event]:
    """Return the events that mark VMs as ready, and alerts for VMs past their deadline.

    `ready_vms` are the VMs whose probes succeeded, as they were when the probes were sent. A VM
    that has restarted since then is not marked as ready.

    Only the VMs in `vms_awaiting_readiness` are considered. Each incarnation gets at most one
    alert.
    """
    probed = {vm.ref: vm.incarnation for vm in ready_vms}
    events: list[ev.Event] = []
    for vm in vms_awaiting_readiness(pool, context):
        if probed.get(vm.ref) == vm.incarnation:
            events.append(VmBecameReady(vm=vm.ref, incarnation=vm.incarnation))
        elif context.now >= ready_deadline(vm) and _is_recent(vm, context):
            events += _timeout_alert(pool, vm)
    return events


def _timeout_alert(pool: Pool, vm: Vm) -> list[ev.Event]:
    """Return the alert that the VM is not ready, unless it exists or the wait time is 0."""
    port, wait_s = (
        READY_PORT.value_in(vm.config.other_config),
        READY_WAIT.value_in(vm.config.other_config),
    )
    cause = (
        f"port {port} does not accept connections"
        if port
        else f"no guest agent has responded, and {READY_PORT.key} is not set"
    )
    alert = new_alert_event(
        f"{catalog.VM_READINESS_TIMEOUT}/{vm.uuid}/{vm.incarnation}",
        catalog.VM_READINESS_TIMEOUT,
        f"{vm.config.name_label} did not become ready within {wait_s} s of its start: {cause}. VMs "
        "that depend on it no longer wait for it.",
        cls=MessageClass.VM,
        obj_uuid=vm.uuid,
    )
    return [] if alert.message in pool.alerts or not wait_s else [alert]
