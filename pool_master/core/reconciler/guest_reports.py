"""Turns hosts' reports about guests into metrics, NVRAM updates and alerts.

The reports update VM_guest_metrics and VM.NVRAM. A report counts only if the event log places that
VM on the reporting host. If it names an incarnation, that must be the current one. A report that
changes nothing is not logged.
"""

import re
from collections.abc import Mapping
from typing import Final, assert_never

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.live_events import (
    VmFellAsleep,
    VmGuestAgentResponsive,
    VmGuestAgentUnresponsive,
    VmResponsive,
    VmUnresponsive,
    VmWokeUp,
)
from pool_master.core.rules.alerts import active_alerts, resolve
from pool_master.core.rules.hardware.virtual_hardware import lacks_certificates
from pool_master.core.rules.hung_guests import is_hung
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.arguments import Adoption
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.alerts import catalog
from shared.protocol.guest_limits import MONITOR_WAIT_S_MAX, sanitize
from shared.protocol.messages import (
    DomainObservation,
    DomainState,
    EfiVariablesChanged,
    GuestChanged,
    GuestInfo,
    GuestsThawed,
    StorageStalled,
)
from shared.xenapi.enums import MessageClass
from shared.xenapi.refs import HostRef, VifRef
from shared.xenapi.virtual_hardware import EFI_VARIABLES, UPDATE_CERTIFICATES

NAMES_LISTED_MAX: Final = 20


def decide_guest_report(
    pool: Pool,
    host: HostRef,
    report: GuestChanged | EfiVariablesChanged | StorageStalled,
    context: Context,
) -> list[ev.Event]:
    """Return the events that record a guest's agent data or UEFI variables.

    A report of stalled or recovered storage gives an alert instead. The result is empty if the VM
    does not reside on `host`, or if the values are unchanged or belong to another incarnation. A
    host also reports the UEFI variables of a domain that it is adopting, which may be halted.
    """
    vm = pool.vm_of_uuid(report.vm_uuid)
    if vm and isinstance(report, EfiVariablesChanged) and _is_adopting(pool, vm, host, report):
        return _record_efi_variables(vm, report.variables)
    if vm is None or vm.resident_on != host:
        return []
    if isinstance(report, StorageStalled):
        return _record_stall(pool, vm, ", ".join(report.mounts), context)
    if vm.incarnation != report.incarnation:
        return []
    match report:
        case GuestChanged(guest=guest):
            # The host sanitizes the guest's strings too, but it may be compromised.
            return _record_guest_info(pool, vm, sanitize(guest))
        case EfiVariablesChanged(variables=variables):
            return _record_efi_variables(vm, variables)
    assert_never(report)


def _is_adopting(pool: Pool, vm: Vm, host: HostRef, report: EfiVariablesChanged) -> bool:
    return any(
        isinstance(x.arguments, Adoption) and (x.host, x.incarnation) == (host, report.incarnation)
        for x in pool.operations_of(vm)
    )


def decide_agent_silence(
    pool: Pool, vm: Vm, observed: DomainObservation, guest_agents: Mapping[str, bool]
) -> list[ev.Event]:
    """Return the event that records the beginning or the end of a guest agent's silence.

    `observed` is the VM's current domain, and `guest_agents` is from the same inventory. A silence
    counts only if the guest is running, and its agent has responded since the VM was started.
    """
    is_responding = guest_agents.get(vm.uuid)
    if is_responding is None or observed.state is not DomainState.RUNNING:
        return []
    if is_responding:
        return [VmGuestAgentResponsive(vm=vm.ref)] if vm.is_agent_unresponsive else []
    metrics = pool.vm_guest_metrics.get(vm.guest_metrics)
    has_responded = metrics is not None and metrics.PV_drivers_detected
    return (
        [VmGuestAgentUnresponsive(vm=vm.ref)]
        if has_responded and not vm.is_agent_unresponsive
        else []
    )


def decide_hang(vm: Vm, wait_s: int | None) -> list[ev.Event]:
    """Return the event that records that the VM's current QEMU has stopped or resumed responding.

    `wait_s` is the age of its open request, if any. A short wait changes nothing, because a
    restarted libvirtd counts from zero.
    """
    if is_hung(vm):
        return [VmResponsive(vm=vm.ref)] if wait_s is None else []
    return [VmUnresponsive(vm=vm.ref)] if (wait_s or 0) >= MONITOR_WAIT_S_MAX else []


def decide_sleep(vm: Vm, observed: DomainObservation) -> list[ev.Event]:
    """Return the event that records that the VM's current guest has fallen asleep or has woken.

    Only inventories are compared, so a guest cannot flood the event log by sleeping repeatedly.
    """
    if observed.is_asleep == (vm.sleeping_incarnation == vm.incarnation > 0):
        return []
    return [VmFellAsleep(vm=vm.ref) if observed.is_asleep else VmWokeUp(vm=vm.ref)]


def decide_thaw_alert(
    pool: Pool, host: HostRef, report: GuestsThawed, context: Context
) -> list[ev.Event]:
    """Return the alert that a host has resumed guests that self-fencing had frozen.

    Freezing does not change a VM's power state, so only this alert reveals it. The alert names only
    VMs that reside on `host`. The result is empty if there are none.
    """
    found = (pool.vm_of_uuid(vm_uuid) for vm_uuid in report.vm_uuids)
    names = sorted(vm.config.name_label or vm.uuid for vm in found if vm and vm.resident_on == host)
    if not names:
        return []
    listed = ", ".join(names[:NAMES_LISTED_MAX])
    if len(names) > NAMES_LISTED_MAX:
        listed += f" and {len(names) - NAMES_LISTED_MAX} more"
    text = (
        f"{pool.hosts[host].name_label} had no lease for longer than the HA timeout. It froze these"
        f" VMs for {report.frozen_s:.0f} s, and has resumed them: {listed}."
    )
    return [
        new_alert_event(
            context.command_id,
            catalog.HA_GUESTS_RESUMED,
            text,
            cls=MessageClass.HOST,
            obj_uuid=pool.hosts[host].uuid,
        )
    ]


def _record_stall(pool: Pool, vm: Vm, mounts: str, context: Context) -> list[ev.Event]:
    """Return the alert that `mounts` do not respond or, if empty, that they have recovered.

    Each report has all stalled mounts, so it resolves the earlier alerts.
    """
    earlier = [x for x in active_alerts(pool, catalog.VM_STORAGE_STALLED) if x.obj_uuid == vm.uuid]
    if not (earlier or mounts):
        return []
    text = (
        f"is waiting for its storage: {mounts} does not respond"
        if mounts
        else "can access its storage again"
    )
    alert = new_alert_event(
        context.command_id,
        catalog.VM_STORAGE_STALLED if mounts else catalog.VM_STORAGE_RECOVERED,
        f"{vm.config.name_label or vm.uuid} {text}.",
        cls=MessageClass.VM,
        obj_uuid=vm.uuid,
        about=mounts,
    )
    return [*resolve(earlier), alert]


def _record_efi_variables(vm: Vm, variables: str) -> list[ev.Event]:
    """Return the events that store changed UEFI variables for the next start on any host.

    A scheduled certificate update is complete only when the variables contain the certificates.
    """
    if vm.config.NVRAM.get(EFI_VARIABLES) == variables:
        return []
    events: list[ev.Event] = [
        ev.MapKeySet(
            object_class="VM", ref=vm.ref, field="NVRAM", key=EFI_VARIABLES, value=variables
        )
    ]
    if UPDATE_CERTIFICATES in vm.config.NVRAM and not lacks_certificates(variables):
        events.append(
            ev.MapKeyRemoved(object_class="VM", ref=vm.ref, field="NVRAM", key=UPDATE_CERTIFICATES)
        )
    return events


def _record_guest_info(pool: Pool, vm: Vm, guest: GuestInfo) -> list[ev.Event]:
    """Return the event for a change in the guest agent's liveness or data, if any."""
    event = ev.VmGuestInfoReported(
        vm=vm.ref,
        live=guest.is_live,
        os_version=_os_version(guest),
        networks=_networks(pool, vm, guest),
        other={"host_name": guest.hostname} if guest.hostname else {},
        drivers=_pv_drivers_version(guest.agent_version),
    )
    known = pool.vm_guest_metrics.get(vm.guest_metrics)
    if known is not None:
        was = (known.live, known.os_version, known.networks, known.other, known.PV_drivers_version)
        if was == (event.live, event.os_version, event.networks, event.other, event.drivers):
            return []
    return [event]


def _pv_drivers_version(version: str) -> dict[str, str]:
    """Return the guest agent's version in the format of xapi's PV_drivers_version.

    Guests bring their own drivers, so the agent is the only component with a version. The result is
    empty if `version` contains no number.
    """
    numbers = re.findall(r"\d+", version)
    keys = ("major", "minor", "micro", "build")
    # Xen Orchestra shows all four.
    return dict(zip(keys, (*numbers, "0", "0", "0"), strict=False)) if numbers else {}


def _os_version(guest: GuestInfo) -> dict[str, str]:
    """Return the guest's operating system information with xapi's keys."""
    system = guest.system
    major, _, minor = system.get("version-id", "").partition(".")
    values = {
        "name": system.get("pretty-name") or system.get("name", ""),
        "distro": system.get("id", ""),
        "major": major,
        "minor": minor,
        "uname": system.get("kernel-release", ""),
    }
    return {key: value for key, value in values.items() if value}


def _networks(pool: Pool, vm: Vm, guest: GuestInfo) -> dict[str, str]:
    """Return the guest's IP addresses with xapi's keys.

    For VIF 0, `0/ip` is the first IPv4 address, and `0/ipv4/N` and `0/ipv6/N` list all addresses.
    """
    addresses: dict[str, str] = {}
    for ref in pool.linked_refs("VM.VIFs", vm.ref):
        vif = pool.vifs[VifRef(ref)]
        counts = {"ipv4": 0, "ipv6": 0}
        for address in guest.addresses.get(vif.config.MAC.lower(), ()):
            family = "ipv6" if ":" in address else "ipv4"
            addresses[f"{vif.config.device}/{family}/{counts[family]}"] = address
            counts[family] += 1
        if first := addresses.get(f"{vif.config.device}/ipv4/0"):
            addresses[f"{vif.config.device}/ip"] = first
    return addresses
