"""Reconciles the domains that hosts report with the pool state (I9).

Hosts and the event log can diverge: guests stop or crash, administrators use libvirt directly, and
hosts return with domains that the pool has since started elsewhere. A host therefore reports each
unrequested change, and also sends full inventories.

The event log decides where a VM may run, and the hypervisor knows whether it does. If the VM's
current domain has changed, the VM's record is updated. Any other domain of a known incarnation is
stale, and is removed.

Safety:
- A stale domain is removed by a command that names its VM and incarnation, so the command cannot
  stop a newer guest (I13).
- A domain that the pool did not create is listed as unknown, and never touched.
- A VM with an operation in flight is not reconciled, because the operation's result reports its
  state. The exception is a guest that ends itself while a signal is being sent to it.
"""

from functools import partial
from typing import Final

from pool_master.core.devices.pci import decide_pci_devices
from pool_master.core.devices.running_disks import reconcile_disks
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.ha_events import HostBecameUnreachable, HostWatchdogChanged
from pool_master.core.log.halt_causes import HaltCause, describe_halt
from pool_master.core.log.live_events import VmWatchdogExpired
from pool_master.core.log.restore_events import GuestImagesSettled
from pool_master.core.networks.networks import decide_bridges
from pool_master.core.networks.uplinks import decide_uplinks
from pool_master.core.reconciler.guest_loads import decide_loads
from pool_master.core.reconciler.guest_reports import (
    decide_agent_silence,
    decide_hang,
    decide_sleep,
)
from pool_master.core.reconciler.storage.configured import (
    configured_directories,
    decide_configured_storage,
    decide_isos,
    decide_known_storage,
)
from pool_master.core.reconciler.storage.luns import decide_luns
from pool_master.core.recovery.crashes import decide_crash, halt_and_restart
from pool_master.core.recovery.restarts import decide_restart_after_stop
from pool_master.core.recovery.returned_hosts import restarts_of_lost_guests
from pool_master.core.rules.capacity.observed_size import record_growth
from pool_master.core.rules.domains import ALIVE, HALT_CAUSES, halt_cause, is_domain_active
from pool_master.core.rules.internal_errors import Subject, contain_errors, step_of_vm
from pool_master.core.rules.outdated_hosts import outdated_alert
from pool_master.core.rules.vm_traits import Trait, operations_with
from pool_master.core.state.evacuation import Evacuation
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool, stale_key
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.suspend_images import delete_unused_memory_images
from pool_master.core.vm.hardware_identity import record_observed
from shared.protocol.codec import datetime_to_us
from shared.protocol.fields import matching_fields, struct_from
from shared.protocol.messages import (
    VTPM_STATE,
    DomainChange,
    DomainChanged,
    DomainObservation,
    DomainState,
    FreeMemoryChanged,
    HostInventory,
)
from shared.xenapi.enums import OnNormalExit, PowerState
from shared.xenapi.refs import NULL_TASK, HostRef

SIGNALS: Final = operations_with(Trait.SIGNALS)
GUEST_INITIATED: Final = (DomainChange.POWERED_OFF, DomainChange.REBOOTED)
# The causes that a host reports for a guest that stopped because the host itself was down.
UNEXPLAINED_CAUSES: Final = (HaltCause.DESTROYED, HaltCause.NOT_FOUND)


def reconcile_change(  # noqa: PLR0911 - one return per case
    pool: Pool, host: HostRef, changed: DomainChanged, context: Context
) -> list[ev.Event]:
    """Return the events for a domain change that no command of the pool caused.

    They record a halt, crash, reboot, pause or unpause, and apply the VM's `actions_after_*`
    settings. The change is ignored while the VM has an operation in flight, unless the guest
    stopped in response to a signal. An active domain that is not the VM's current one may be marked
    as stale.
    """
    observed = changed.observation
    vm = pool.vm_of_uuid(observed.vm_uuid)
    if vm is None or not _is_current_domain(vm, host, observed):
        # The next inventory reveals any leftover definition of an inactive domain.
        return (
            _reconcile_unexpected_domain(pool, host, observed, context)
            if is_domain_active(observed)
            else []
        )
    operations = pool.operations_of(vm)
    is_signalled = all(each.kind in SIGNALS for each in operations) and is_guest_exit(changed)
    if operations and (observed.state in ALIVE or not is_signalled):
        return []
    match changed.change:
        case DomainChange.POWERED_OFF:
            is_restart = vm.config.actions_after_shutdown is OnNormalExit.RESTART
            halted = _halt_event(vm, HALT_CAUSES[changed.change])
            return halt_and_restart(pool, halted, context, is_restart=is_restart)
        case DomainChange.CRASHED:
            return decide_crash(pool, vm, observed, context)
        case DomainChange.REBOOTED:
            return _reconcile_reboot(pool, vm, changed, context)
        case DomainChange.DESTROYED | DomainChange.FENCED:
            return [_halt_event(vm, halt_cause(changed.change, observed))]
        case _:
            return _reconcile_pause_state(vm, observed)


def is_guest_exit(changed: DomainChanged) -> bool:
    """Return whether the guest has powered off, has rebooted, or has ended its domain by a crash.

    A crashed domain that still exists is handled when the operation ends (recovery/crashes.py).
    """
    is_fatal_crash = changed.change is DomainChange.CRASHED and changed.observation.domid < 0
    return changed.change in GUEST_INITIATED or is_fatal_crash


def _reconcile_reboot(
    pool: Pool, vm: Vm, changed: DomainChanged, context: Context
) -> list[ev.Event]:
    """Return the events for a reboot by the guest or by its watchdog."""
    cause: list[ev.Event] = [VmWatchdogExpired(vm=vm.ref)] if changed.is_by_watchdog else []
    if changed.observation.state in ALIVE:
        return [*cause, ev.VmRebooted(vm=vm.ref)]
    # The reboot ended the domain, for example because its disks must be reset.
    is_restart = vm.config.actions_after_reboot is OnNormalExit.RESTART
    halted = _halt_event(vm, HALT_CAUSES[changed.change])
    return [*cause, *halt_and_restart(pool, halted, context, is_restart=is_restart)]


def _halt_event(vm: Vm, cause: HaltCause) -> ev.VmHalted:
    """Return the VmHalted event for a stop that the pool did not request.

    The event marks the domain's definition, which remains on the host, for removal.
    """
    return ev.VmHalted(
        vm=vm.ref, reason=describe_halt(cause), cause=cause, incarnation_left=vm.incarnation
    )


def _is_current_domain(vm: Vm, host: HostRef, observed: DomainObservation) -> bool:
    """Return whether this domain runs the VM on this host according to the event log."""
    is_alive = vm.power_state in {PowerState.RUNNING, PowerState.PAUSED}
    return is_alive and vm.resident_on == host and vm.incarnation == observed.incarnation


def _reconcile_pause_state(vm: Vm, observed: DomainObservation) -> list[ev.Event]:
    if observed.state is DomainState.PAUSED and vm.power_state is PowerState.RUNNING:
        return [ev.VmPaused(vm=vm.ref, disk_error=observed.disk_error)]
    if observed.state is DomainState.RUNNING and vm.power_state is PowerState.PAUSED:
        return [ev.VmUnpaused(vm=vm.ref)]
    return []


def _reconcile_size(pool: Pool, vm: Vm, observed: DomainObservation) -> list[ev.Event]:
    """Return the events for a change of the guest's memory or vCPU count, if any.

    A balloon keeps changing its size after the command that set its target has ended.
    """
    metrics = pool.vm_metrics.get(vm.metrics)
    if metrics is None or observed.memory_actual <= 0 or observed.vcpus <= 0:
        return []
    grown = record_growth(pool, vm, observed)
    if (metrics.memory_actual, metrics.VCPUs_number) == (observed.memory_actual, observed.vcpus):
        return grown
    return [
        *grown,
        ev.VmResourcesChanged(
            vm=vm.ref, memory_actual=observed.memory_actual, vcpus=observed.vcpus
        ),
    ]


def _reconcile_unexpected_domain(
    pool: Pool, host: HostRef, observed: DomainObservation, context: Context
) -> list[ev.Event]:
    """Return the event that marks a domain other than the VM's current one as stale.

    The result is empty if the event log does not know the VM or the incarnation, or if an operation
    in flight expects the domain on this host. It is also empty if the removal is already pending or
    delayed.
    """
    vm = pool.vm_of_uuid(observed.vm_uuid)
    if vm is None or _is_unknown(pool, observed):
        return []  # The event log does not know this domain, so it is only listed.
    for operation in pool.operations_of(vm):
        is_expected = observed.incarnation in {operation.incarnation, vm.incarnation}
        if is_expected and host in {operation.host, operation.destination, vm.resident_on}:
            return []
    return mark_stale(pool, host, observed, context)


def mark_stale(
    pool: Pool, host: HostRef, observed: DomainObservation, context: Context
) -> list[ev.Event]:
    """Return the event that marks a domain as stale, so that its host removes it.

    The result is empty if the removal is already pending, or is being delayed after a failure.
    """
    key = stale_key(host, observed.vm_uuid, observed.incarnation)
    _, not_before_us = pool.hosts[host].unremoved_domains.get(key, (0, 0))
    if key in pool.stale_domains or datetime_to_us(context.now) < not_before_us:
        return []
    return [
        ev.StaleDomainFound(host=host, vm_uuid=observed.vm_uuid, incarnation=observed.incarnation)
    ]


def _is_unknown(pool: Pool, observed: DomainObservation) -> bool:
    """Return whether the domain's VM is unknown, or its incarnation is newer than any known."""
    vm = pool.vm_of_uuid(observed.vm_uuid)
    return vm is None or observed.incarnation > vm.last_incarnation


def reconcile_inventory(
    pool: Pool, host: HostRef, inventory: HostInventory, context: Context
) -> list[ev.Event]:
    """Return the events that reconcile the pool state with a host's full inventory.

    The inventory covers the host's description, networks, domains and storage. A resident VM
    without an operation in flight is halted if its domain is missing, and a restart may be
    scheduled. Stale domains are marked for removal, missing VLANs and bonds are connected, and new
    ISO files get VDIs.

    A host that was unreachable becomes live again, and unused memory images are deleted. SRs are
    created or plugged only then, or on an agent's first inventory. A host that was disabled until
    its next boot is enabled after that boot.
    """
    events = [
        *_update_description(pool, host, inventory),
        *decide_pci_devices(pool, host, inventory.pci_devices),
        *_enable_after_boot(pool, pool.hosts[host], inventory),
    ]
    events += decide_bridges(pool, host, inventory.networks, context)
    events += _decide_hangs(pool, host, inventory)
    by_uuid = {seen.vm_uuid: seen for seen in inventory.domains}
    for ref in pool.residents_of(host):
        vm = pool.vms[ref]
        if vm.resident_on != host or pool.operations_of(vm):
            continue
        observed = by_uuid.get(vm.uuid)
        if observed is None or observed.incarnation != vm.incarnation:
            events.append(with_changes(_halt_event(vm, HaltCause.NOT_FOUND), incarnation_left=0))
        else:
            reconcile = partial(_reconcile_current_domain, pool, host, vm, observed, context)
            events += contain_errors(pool, _error_subject(pool, host, observed), reconcile)
            events += decide_agent_silence(pool, vm, observed, inventory.guest_agents)
    events = [_refine_halt_cause(pool, host, inventory, event) for event in events]
    events += restarts_of_lost_guests(pool, events, is_inventory=True)
    for observed in inventory.domains:
        known = pool.vm_of_uuid(observed.vm_uuid)
        if known is None or not _is_current_domain(known, host, observed):
            drift = partial(_reconcile_unexpected_domain, pool, host, observed, context)
            events += contain_errors(pool, _error_subject(pool, host, observed), drift)
    events += _forget_vanished_domains(pool, host, inventory)
    events += _release_images(pool, host, inventory)
    if not pool.is_reachable(host):
        events.append(ev.HostBecameLive(host=host))
        events += delete_unused_memory_images(pool, context.command_id, returned_host=host)
    # An agent that has had leases in lost records has sent its first inventory there.
    inventory = with_changes(
        inventory, is_first=inventory.is_first or not pool.hosts[host].has_been_live
    )
    is_back = inventory.is_first or not pool.is_reachable(host)
    events += decide_uplinks(pool, host, inventory, context, is_back=is_back)
    events += decide_isos(pool, host, (*inventory.storages, *inventory.libraries), context)
    events += decide_luns(pool, host, inventory, context)
    if inventory.is_first:
        events += decide_known_storage(pool, host, inventory.storages, context)
    if is_back:
        events += decide_configured_storage(pool, host, inventory.storages, context)
    return events


def _decide_hangs(pool: Pool, host: HostRef, inventory: HostInventory) -> list[ev.Event]:
    """Return the events about hung guests, including those on which an operation is stuck."""
    return [
        event
        for seen in inventory.domains
        if seen.state in ALIVE
        and (vm := pool.vm_of_uuid(seen.vm_uuid))
        and _is_current_domain(vm, host, seen)
        for event in decide_hang(vm, inventory.monitor_waits_s.get(vm.uuid))
    ]


def _forget_vanished_domains(pool: Pool, host: HostRef, inventory: HostInventory) -> list[ev.Event]:
    """Return an event for each domain that the host failed to remove, but no longer has.

    An operator or a reboot has removed such a domain.
    """
    unremoved = pool.hosts[host].unremoved_domains
    if not unremoved:
        return []
    present = {stale_key(host, x.vm_uuid, x.incarnation) for x in inventory.domains}
    vanished = (
        key.split("/") for key in unremoved if key not in present and key not in pool.stale_domains
    )
    return [
        ev.StaleDomainRemoved(host=host, vm_uuid=vm_uuid, incarnation=int(incarnation))
        for _, vm_uuid, incarnation in vanished
        # An inventory does not list TPM state.
        if int(incarnation) != VTPM_STATE
    ]


def _release_images(pool: Pool, host: HostRef, inventory: HostInventory) -> list[ev.Event]:
    """Return an event for each unknown guest of a restored pool that has stopped.

    See docs/design/event-log.md#disks-after-a-restore.
    """
    active = {x.vm_uuid for x in inventory.domains if is_domain_active(x)}
    stopped = (uuid for uuid in pool.hosts[host].guest_images if uuid not in active)
    return [GuestImagesSettled(vm_uuid=uuid) for uuid in stopped if pool.vm_of_uuid(uuid) is None]


def _error_subject(pool: Pool, host: HostRef, observed: DomainObservation) -> Subject:
    """Return a phrase for an INTERNAL_ERROR alert that names the host's report and the VM."""
    vm = pool.vm_of_uuid(observed.vm_uuid)
    step = f"processing {pool.hosts[host].name_label}'s report"
    return f"{step} of {observed.vm_uuid}" if vm is None else step_of_vm(step, vm)


def _refine_halt_cause(
    pool: Pool, ref: HostRef, inventory: HostInventory, event: ev.Event
) -> ev.Event:
    """Return the event, with a more precise cause if the guest stopped in a host outage."""
    if not isinstance(event, ev.VmHalted) or event.cause not in UNEXPLAINED_CAUSES:
        return event
    host = pool.hosts[ref]
    has_booted = _has_booted(host, inventory)
    if not has_booted and pool.is_reachable(ref):
        return event
    cause = HaltCause.HOST_REBOOTED if has_booted else HaltCause.HOST_WAS_UNREACHABLE
    return with_changes(event, reason=describe_halt(cause, host.name_label), cause=cause)


def _has_booted(host: Host, inventory: HostInventory) -> bool:
    return host.boot_id not in {"", inventory.boot_id}


def _reconcile_current_domain(
    pool: Pool, host: HostRef, vm: Vm, observed: DomainObservation, context: Context
) -> list[ev.Event]:
    if observed.state in ALIVE:
        return [
            *_reconcile_pause_state(vm, observed),
            *decide_sleep(vm, observed),
            *_reconcile_size(pool, vm, observed),
            *reconcile_disks(pool, host, vm, observed),
            *record_observed(pool, vm, observed),
        ]
    ending = DomainChanged(change=_termination_cause(observed), observation=observed)
    events = reconcile_change(pool, host, ending, context)
    return [*events, *(decide_restart_after_stop(pool, ending, events) if observed.ended else [])]


def _termination_cause(observed: DomainObservation) -> DomainChange:
    """Return how an inactive domain ended; its change report may not have arrived yet."""
    if observed.state is DomainState.CRASHED:
        return DomainChange.CRASHED
    if observed.ended is None:
        return DomainChange.POWERED_OFF
    return observed.ended if observed.ended in HALT_CAUSES else DomainChange.DESTROYED


def _enable_after_boot(pool: Pool, host: Host, inventory: HostInventory) -> list[ev.Event]:
    """Return the event that enables a rebooted host that was disabled until its next boot.

    A host that rebooted during a plain evacuation stays disabled.
    """
    is_due = host.is_disabled_until_boot and _has_booted(host, inventory)
    evacuation = pool.operations.get(pool.evacuation_of(host.ref) or NULL_TASK)
    # A host that crashed during host.evacuate stays disabled, unlike one that was to reboot or shut
    # down.
    is_evacuating = isinstance(evacuation, Evacuation) and evacuation.then is None
    return [ev.HostEnabled(host=host.ref)] if is_due and not is_evacuating else []


def _update_description(pool: Pool, ref: HostRef, inventory: HostInventory) -> list[ev.Event]:
    """Return the event that updates the host's record, if the inventory changes it.

    A change of free memory alone is ignored. Domains of unknown VMs or incarnations are added to
    `unknown_domains`.
    """
    host = pool.hosts[ref]
    metrics = pool.host_metrics[host.metrics]
    orphans = tuple(
        observed.vm_uuid for observed in inventory.domains if _is_unknown(pool, observed)
    )
    described = struct_from(
        ev.HostPropertiesChanged,
        inventory,
        host=ref,
        unknown_domains=(*inventory.unknown_domains, *orphans),
        storage_directories=configured_directories(inventory.storages),
    )
    # Free memory changes constantly, so it is ignored here. `FreeMemoryChanged` reports significant
    # changes.
    sizes = {"memory_total": metrics.memory_total, "cpu_count": metrics.cpu_count}
    known = with_changes(described, **matching_fields(ev.HostPropertiesChanged, host), **sizes)
    return [] if known == described else [described]


def decide_host_report(
    pool: Pool, host: HostRef, report: FreeMemoryChanged | HostInventory, context: Context
) -> list[ev.Event]:
    """Return the events for a host's inventory or for a change of its free memory."""
    if isinstance(report, HostInventory):
        # The loads come first, because the other events may halt their VMs.
        loads = decide_loads(pool, host, report.guest_loads, context.now)
        events = reconcile_inventory(pool, host, report, context)
        return [*loads, *events, *outdated_alert(pool, host, report, context)]
    known = pool.host_metrics[pool.hosts[host].metrics]
    has_changed = known.memory_free != report.memory_free
    return (
        [ev.HostFreeMemoryReported(host=host, memory_free=report.memory_free)]
        if has_changed
        else []
    )


def decide_host_unreachable(
    pool: Pool, host: HostRef, evidence: str, *, silence_us: int | None = None
) -> list[ev.Event]:
    """Return the event that marks a host as unreachable, without declaring it dead.

    The host may still run its guests, so its operations wait for it. The arguments are the fields
    of the event.
    """
    event = HostBecameUnreachable(host=host, evidence=evidence, silence_us=silence_us)
    return [event] if awaits_timeout(pool, host) else []


def awaits_timeout(pool: Pool, host: HostRef) -> bool:
    """Return whether the host is live, or a restored pool does not yet know that it is silent."""
    is_awaited = host in pool.unconfirmed_hosts and host in pool.hosts
    return pool.is_reachable(host) or (is_awaited and not pool.hosts[host].is_silent_since_restore)


def decide_watchdog_seen(pool: Pool, host: HostRef, *, has_watchdog: bool) -> list[ev.Event]:
    """Return the event that records a change in whether the host has a watchdog."""
    known = pool.hosts.get(host)
    if known is None or known.has_watchdog == has_watchdog:
        return []
    return [HostWatchdogChanged(host=host, has_watchdog=has_watchdog)]
