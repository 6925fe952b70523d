"""Applies events about the PCI devices that hosts report and that VMs use."""

from pool_master.core.apply.applies import applies
from pool_master.core.log import pci_events as pev
from pool_master.core.log.events import RecordedEvent
from pool_master.core.rules.hardware.pci import (
    present_functions,
    requested_addresses,
    requested_groups,
)
from pool_master.core.state.host import Host
from pool_master.core.state.pci import Pci, PciGroup
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.hardware.pci import PciDevice
from shared.xenapi.refs import (
    NULL_PCI_GROUP,
    HostRef,
    PciRef,
    derive,
    derive_ref,
)


@applies
def _(
    pool: Pool, event: pev.HostPciDevicesChanged, _recorded: RecordedEvent, host: Host
) -> Touched:
    """Update the host's PCI records. Different hardware at an address gets another record."""
    at_address: dict[str, list[Pci]] = {}
    for ref in pool.linked_refs("host.PCIs", host.ref):
        pci = pool.pcis[PciRef(ref)]
        at_address.setdefault(pci.device.address, []).append(pci)
    reported = dict.fromkeys(event.removed) | {x.address: x for x in event.changed}
    touched: Touched = []
    for address, device in reported.items():
        known = sorted(at_address.get(address, ()), key=lambda x: not x.is_present)
        same = next((x for x in known if device and device.is_same_as(x.device)), None)
        for gone in (x for x in known if x.is_present and x is not same):
            touched += _put_pci(pool, with_changes(gone, is_present=False, dependencies=()))
        if device is not None:
            touched += pool.put(_reported_pci(host.ref, device, same))
    present = present_functions(pool, host.ref)
    for pci in present.values():
        siblings = tuple(present[x].ref for x in pci.device.siblings if x in present)
        if siblings != pci.dependencies:
            touched += pool.put(with_changes(pci, dependencies=siblings))
    return touched


def _reported_pci(host: HostRef, device: PciDevice, known: Pci | None) -> Pci:
    if known is not None:
        device = with_changes(device, serial=device.serial or known.device.serial)
        return with_changes(known, device=device, is_present=True)
    identity = "/".join((host, *device.identity, device.serial))
    ref = PciRef(derive_ref(identity, "PCI"))
    return Pci(ref=ref, uuid=derive(identity, "PCI"), host=host, device=device)


def _put_pci(pool: Pool, pci: Pci) -> Touched:
    """Store a PCI record, or delete it if its function is missing and not released."""
    is_needed = pci.is_present or pci.passthrough_enabled
    return pool.put(pci) if is_needed else pool.drop("PCI", pci.ref)


@applies
def _(pool: Pool, event: pev.PciPassthroughSet, _recorded: RecordedEvent, pci: Pci) -> Touched:
    return _put_pci(pool, with_changes(pci, passthrough_enabled=event.is_enabled))


@applies
def _(pool: Pool, event: pev.PciGroupCreated, _recorded: RecordedEvent) -> Touched:
    return pool.put(PciGroup(ref=event.group, uuid=event.uuid, config=event.config))


@applies
def _(pool: Pool, event: pev.PciGroupDestroyed, _recorded: RecordedEvent) -> Touched:
    touched = pool.drop("PCI_group", event.group)
    for ref in pool.linked_refs("PCI_group.PCIs", event.group):
        touched += pool.put(with_changes(pool.pcis[PciRef(ref)], PCI_group=NULL_PCI_GROUP))
    return touched


def update_attached_pcis(pool: Pool, vm: Vm) -> tuple[Vm, Touched]:
    """Give the VM exactly the PCI functions of its domain and of its operations in flight (I45).

    The caller must store the returned VM. The second result is the changed PCI records.
    """
    claims = (*vm.pci_claims, *(x for each in pool.operations_of(vm) for x in each.pci_claims))
    held = tuple(dict.fromkeys(ref for x in claims for ref in x.functions if ref in pool.pcis))
    touched: Touched = []
    for pci in filter(None, map(pool.pcis.get, dict.fromkeys((*vm.attached_PCIs, *held)))):
        if (pci.ref in held) != (vm.ref in pci.attached_VMs):
            others = tuple(x for x in pci.attached_VMs if x != vm.ref)
            users = (*others, vm.ref) if pci.ref in held else others
            touched += pool.put(with_changes(pci, attached_VMs=users))
    return with_changes(vm, attached_PCIs=held), touched


def without_withdrawn_claims(vm: Vm) -> Vm:
    """Return the VM without the `last_pci_claims` that its settings no longer request."""
    requests = (*requested_addresses(vm.config), *requested_groups(vm.config))
    claims = tuple(x for x in vm.last_pci_claims if x.request in requests)
    return with_changes(vm, last_pci_claims=claims)
