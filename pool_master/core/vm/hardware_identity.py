"""Records a VM's machine type and device addresses in `VM.platform`.

The addresses follow the running domain, because they are those that the guest knows. The machine
type is recorded once, and stays even if a host had to use another one.

See docs/design/migration.md#cpu-features-and-machine-types and
docs/design/guests.md#device-addresses.
"""

from collections.abc import Mapping, Sequence

from pool_master.core.apply.transaction import Draft
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.copying.derivation import renew_generation_id
from pool_master.core.rules.device_addresses import (
    first_version_addresses,
    merge_observed,
    record_addresses,
    set_platform_key,
)
from pool_master.core.rules.hardware.compatibility import pinned_machine_type
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import NO_GENERATION_ID, Vm
from pool_master.core.state.with_changes import with_changes
from shared.alerts import catalog
from shared.hardware.machine_types import parse_machine_type
from shared.protocol.messages import DomainObservation
from shared.protocol.requests.found_domains import HARDWARE
from shared.xenapi.enums import MessageClass
from shared.xenapi.refs import HostRef
from shared.xenapi.virtual_hardware import (
    DEVICE_ADDRESSES,
    MACHINE,
    MACHINE_TYPE,
    has_version_2_devices,
)


def record_after_command(
    pool: Pool,
    host: HostRef,
    observed: DomainObservation | None,
    events: Sequence[ev.Event],
    context: Context,
) -> list[ev.Event]:
    """Return the events that record the hardware of the domain in a command's result.

    `events` are the other events for that result. If they start the VM with another machine type
    than its own, an alert is raised.
    """
    if observed is None or not events or not observed.cpu_flags.get(MACHINE):
        return []
    draft = Draft(pool, context)
    draft.add(*events)
    vm = draft.pool.vm_of_uuid(observed.vm_uuid)
    if vm is None or (vm.resident_on, vm.incarnation) != (host, observed.incarnation):
        return []
    recorded = record_observed(draft.pool, vm, observed)
    if any(isinstance(event, ev.VmStarted) and event.vm == vm.ref for event in events):
        recorded += _substitution_alert(pool, vm, observed, context)
    return recorded


def record_observed(pool: Pool, vm: Vm, observed: DomainObservation) -> list[ev.Event]:
    """Return the events that record the hardware of the VM's current domain, if it has changed."""
    if not (machine := observed.cpu_flags.get(MACHINE, "")):
        return []
    if not observed.addresses:
        return _pin(vm, machine)
    return [*_pin(vm, machine), *record_addresses(vm, merge_observed(pool, vm, observed.addresses))]


def record_existing_vm(pool: Pool, vm: Vm, booted: Mapping[str, str]) -> list[ev.Event]:
    """Return the events that record the hardware that a VM without a record has had so far.

    `booted` is the `last_boot_CPU_flags` of its last boot, or {} if that is unknown. The addresses
    of a template without VIFs are not recorded: its guest expects the address of a first NIC.
    """
    platform, machine = vm.config.platform, booted.get(MACHINE, "")
    if DEVICE_ADDRESSES in platform or has_version_2_devices(platform) or platform.get(HARDWARE):
        return []
    if pool.linked_refs("VM.VIFs", vm.ref):
        is_known = bool(machine) or any(x.hypervisor == "qemu" for x in pool.hosts.values())
    else:
        is_known = bool(machine) and (vm.is_a_snapshot or not vm.config.is_a_template)
    addresses = first_version_addresses(pool, vm) if is_known else {}
    return [*_pin(vm, machine), *record_addresses(vm, addresses)]


def complete_upgrade(
    pool: Pool, vm: Vm, events: Sequence[ev.Event], context: Context
) -> list[ev.Event]:
    """Return the events that must follow `events` if these raise the VM's hardware version.

    The result records the VM's old addresses, because the new devices of a Q35 machine would
    otherwise move its NICs, and gives the VM a generation ID if it has none.
    """
    platform = vm.config.platform
    for event in events:
        if isinstance(event, ev.FieldSet) and event.field == "platform":
            platform = event.value
        elif isinstance(event, ev.MapKeySet) and event.field == "platform":
            platform = {**platform, event.key: event.value}
    if has_version_2_devices(vm.config.platform) or not has_version_2_devices(platform):
        return []
    added = [] if DEVICE_ADDRESSES in platform else record_existing_vm(pool, vm, {})
    if vm.config.generation_id == NO_GENERATION_ID:
        upgraded = with_changes(vm, config=with_changes(vm.config, platform=platform))
        added += renew_generation_id(upgraded, context.command_id)
    return added


def _pin(vm: Vm, machine: str) -> list[ev.Event]:
    """Return the event that pins a machine type, unless the VM has one that applies."""
    booted = parse_machine_type(machine)
    pinned = parse_machine_type(vm.config.platform.get(MACHINE_TYPE, ""))
    if booted is None or vm.config.platform.get(HARDWARE) or pinned_machine_type(vm.config):
        return []
    if pinned is not None and pinned.chipset == booted.chipset:
        return []  # The VM's chipset was changed, but only its next domain will have the new one.
    return set_platform_key(vm, MACHINE_TYPE, machine)


def _substitution_alert(
    pool: Pool, vm: Vm, observed: DomainObservation, context: Context
) -> list[ev.Event]:
    pinned, booted = pinned_machine_type(vm.config), parse_machine_type(observed.cpu_flags[MACHINE])
    if pinned is None or booted is None or booted == pinned:
        return []
    key = HARDWARE if vm.config.platform.get(HARDWARE) else MACHINE_TYPE
    text = (
        f"{vm.config.name_label or vm.uuid} was started with the machine type {booted}, because "
        f"{pool.hosts[vm.resident_on].name_label} does not offer {pinned}. The guest may detect new "
        f"hardware. To keep {booted}, set it in the VM's platform:{key}."
    )
    identity, cls = f"{context.command_id}/{vm.uuid}/machine-type", MessageClass.VM
    return [
        new_alert_event(
            identity,
            catalog.VM_MACHINE_TYPE_UNAVAILABLE,
            text,
            cls=cls,
            obj_uuid=vm.uuid,
        )
    ]
