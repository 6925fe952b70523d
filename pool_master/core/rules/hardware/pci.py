"""PCI passthrough: the devices that a VM requests, and those that a host can give it.

Problem: a device can serve only one guest, and a guest must never get hardware that was not meant
for it.

Mechanism: the unit of assignment is a `Card`. A VM's settings request cards by address or by group.
`claim_devices` chooses them, and the event that accepts the boot records the choice. From then on
`PCI.attached_VMs` names the VM, until it has neither a domain nor an operation with that card.

Safety: the choice is in the event log before any host sees it, so concurrent starts and later
leaders find the card taken (I45). A release applies to one piece of hardware. A requested address
stays bound to the hardware of the VM's first start with it.

A card consists of the functions that cards and IOMMU groups connect, without bridges. A virtual
function belongs to none. Requests are strings in protected settings (I37), because clients write
them so. Clones and imports lose their addresses. A report logs only the functions that have
changed.

See docs/design/guests.md#pci-devices.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import count
from typing import Final, NamedTuple

from pool_master.core.rules.scheduling.affinity import allowed_hosts
from pool_master.core.rules.scheduling.reservations import reserved_vms
from pool_master.core.rules.scheduling.scheduler import DeviceDemand, FreeDevices
from pool_master.core.state.derived import Index, cached
from pool_master.core.state.pci import Pci, PciClaim
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm, VmConfig
from shared.hardware.pci import PciAssignment
from shared.settings.definitions import PCI_ADDRESSES, PCI_GROUPS
from shared.xenapi.errors import (
    InvalidValue,
    PciDeviceInUse,
    PciDeviceMissing,
    PciDeviceUnavailable,
    VmRequiresPciGroup,
    XenApiError,
)
from shared.xenapi.refs import (
    NULL_HOST,
    NULL_PCI_GROUP,
    REF_PREFIX,
    HostRef,
    PciGroupRef,
    PciRef,
    VmRef,
)

# The obstacles in PCI_DEVICE_UNAVAILABLE that the pool adds to those of hosts (`PciObstacle`).
NOT_RELEASED: Final = "not_released"
AMBIGUOUS_ADDRESS: Final = "ambiguous_address"
VM_IS_MIGRATING: Final = "vm_is_migrating"

_RELEASED_BY_HOST: Final = Index[Pci]("pcis", lambda x: _is_offered(x) and x.host)
_RELEASED_BY_ADDRESS: Final = Index[Pci]("pcis", lambda x: _is_offered(x) and x.device.address)
_PRESENT: Final = Index[Pci]("pcis", lambda x: x.is_present and (x.host, x.device.address))


def _is_offered(pci: Pci) -> bool:
    return pci.passthrough_enabled and pci.is_present and pci.device.obstacle is None


class Card(NamedTuple):
    """Released functions that go to a guest together, in the order of their addresses.

    These are the functions of a physical card and its IOMMU groups, or one virtual function.
    """

    functions: tuple[Pci, ...]
    group: PciGroupRef
    users: tuple[VmRef, ...]

    def is_free_for(self, vm: VmRef) -> bool:
        """Return whether no other VM has the card."""
        return all(user == vm for user in self.users)


def claim_devices(
    pool: Pool, vm: Vm, host: HostRef, *, is_alone: bool = False
) -> tuple[PciClaim, ...]:
    """Choose the devices for the VM's next boot on the host. `is_alone` ignores other VMs.

    Raises:
        XenApiError: a requested device is missing, unavailable or in use on this host.
    """
    if not requests_devices(vm.config):
        return ()
    chosen: list[tuple[str, Card]] = []
    for address in requested_addresses(vm.config):
        card = _card_at(pool, vm, host, address)
        # Nothing reserves another host's card at this address, so no plan may count on it.
        if is_alone and vm.resident_on not in (NULL_HOST, host):
            raise PciDeviceUnavailable(address, AMBIGUOUS_ADDRESS, "")
        if not (is_alone or card.is_free_for(vm.ref)):
            raise _in_use_error(vm, card, address)
        if all(card != other for _, other in chosen):
            chosen.append((address, card))
    for uuid in requested_groups(vm.config):
        taken = [card for _, card in chosen]
        cards = [x for x in _cards_in(pool, host, _group_ref(pool, uuid)) if x not in taken]
        if not cards:
            raise VmRequiresPciGroup(vm.ref, _group_ref(pool, uuid))
        if not (free := [x for x in cards if is_alone or x.is_free_for(vm.ref)]):
            raise _in_use_error(vm, cards[0], cards[0].functions[0].device.address)
        last = [x.functions[0] for x in vm.last_pci_claims if x.request == uuid]
        used_before = (x for ref in last for x in free if x.functions[0].ref == ref)
        chosen.append((uuid, next(used_before, free[0])))
    if pool.restarts and not is_alone:
        _assert_reservations_kept(pool, vm, host, [card for _, card in chosen])
    return _claims(vm, host, chosen)


def pci_error(pool: Pool, vm: Vm, host: HostRef, *, is_alone: bool = False) -> XenApiError | None:
    """Return the error of `claim_devices`, or None if the host has the VM's devices."""
    try:
        claim_devices(pool, vm, host, is_alone=is_alone)
    except XenApiError as error:
        return error
    return None


def _card_at(pool: Pool, vm: Vm, host: HostRef, address: str) -> Card:
    """Return the card that an address in the VM's settings means on this host, or raise."""
    pci = next(iter(_PRESENT.find(pool, (host, address))), None)
    bound = next((x for x in vm.last_pci_claims if x.request == address), None)
    if pci is None or (bound and not (bound.host == host and bound.device.is_same_as(pci.device))):
        model = f"{bound.device.vendor_id}:{bound.device.device_id}" if bound else ""
        raise PciDeviceMissing(address, model)
    if (card := _cards(pool, host).get(address)) is None:
        raise obstacle_error(pci) or PciDeviceUnavailable(address, NOT_RELEASED, "")
    if bound is None and not _is_intended_host(pool, vm, host, address):
        raise PciDeviceUnavailable(address, AMBIGUOUS_ADDRESS, "")
    return card


def _is_intended_host(pool: Pool, vm: Vm, host: HostRef, address: str) -> bool:
    """Return whether an unbound address may mean this host's device.

    An address names no host. It means the device of the VM's `affinity` if that host has released
    one. Otherwise all released devices at that address must be of the same model.
    """
    allowed, found = allowed_hosts(vm), _RELEASED_BY_ADDRESS.find(pool, address)
    found = [x for x in found if allowed is None or pool.hosts[x.host].uuid in allowed]
    if any(x.host == vm.config.affinity for x in found):
        return host == vm.config.affinity
    return all(x.device.identity == found[0].device.identity for x in found)


def obstacle_error(pci: Pci) -> XenApiError | None:
    """Return the error for the obstacle that the host reports for a function, if any."""
    device = pci.device
    if device.obstacle is None:
        return None
    return PciDeviceUnavailable(device.address, device.obstacle, device.obstacle_user)


def _in_use_error(vm: Vm, card: Card, address: str) -> XenApiError:
    return PciDeviceInUse(address, next(user for user in card.users if user != vm.ref))


def _assert_reservations_kept(pool: Pool, vm: Vm, host: HostRef, chosen: list[Card]) -> None:
    """Raise if the `chosen` cards leave too few for the restarts that have reserved the host."""
    grouped = [card for card in chosen if card.group != NULL_PCI_GROUP and not card.users]
    left = Counter(_free_counts(pool, host))
    left.subtract(card.group for card in grouped)
    for other in reserved_vms(pool, host) if grouped else ():
        left.subtract(dict(device_demand(pool, other)) if other.ref != vm.ref else {})
        for card in (x for x in grouped if left[x.group] < 0):
            raise PciDeviceInUse(card.functions[0].device.address, other.ref)


def _claims(vm: Vm, host: HostRef, chosen: Sequence[tuple[str, Card]]) -> tuple[PciClaim, ...]:
    """Return the claims for (request, card) pairs. Each request keeps its number of the last boot."""
    earlier = list(vm.last_pci_claims)
    unused = (n for n in count() if all(n != x.number for x in vm.last_pci_claims))
    claims = []
    for request, card in chosen:
        if old := next((x for x in earlier if x.request == request), None):
            earlier.remove(old)
        named = next((x for x in card.functions if x.device.address == request), card.functions[0])
        claims.append(
            PciClaim(
                request=request,
                number=old.number if old else next(unused),
                host=host,
                device=named.device,
                functions=tuple(x.ref for x in card.functions),
            )
        )
    return tuple(claims)


def pci_assignments(pool: Pool, claims: Iterable[PciClaim]) -> tuple[PciAssignment, ...]:
    """Return the claims in the form that is sent to their host."""
    return tuple(
        PciAssignment(number=x.number, functions=tuple(pool.pcis[y].device for y in x.functions))
        for x in claims
    )


def claims_of(
    pool: Pool, host: HostRef, assignments: Iterable[PciAssignment]
) -> tuple[PciClaim, ...]:
    """Return the claims for a domain's devices. The requests are unknown, so they are addresses."""
    present = present_functions(pool, host)
    return tuple(
        PciClaim(
            request=functions[0].device.address,
            number=each.number,
            host=host,
            device=functions[0].device,
            functions=tuple(x.ref for x in functions),
        )
        for each in assignments
        if (functions := [present[x.address] for x in each.functions if x.address in present])
    )


# --- A VM's requests


def requests_devices(config: VmConfig) -> bool:
    """Return whether the settings request any PCI device."""
    keys = config.other_config
    return bool(config.PCI_bus or keys.get(PCI_ADDRESSES.key) or keys.get(PCI_GROUPS.key))


def requested_addresses(config: VmConfig) -> tuple[str, ...]:
    """Return the distinct addresses in `PCI_bus` and `other_config:pci`, in their full form."""
    in_field = PCI_ADDRESSES.values.read(config.PCI_bus)
    return tuple(dict.fromkeys((*in_field, *PCI_ADDRESSES.value_in(config.other_config))))


def requested_groups(config: VmConfig) -> tuple[str, ...]:
    """Return the UUID of a PCI group for each device that the settings request from one."""
    return PCI_GROUPS.value_in(config.other_config)


def validate_requests(pool: Pool, config: VmConfig, old: VmConfig | None = None) -> None:
    """Check the PCI settings of a new VM, or those that differ from its `old` settings.

    Raises:
        InvalidValue: an address is malformed, or a group does not exist.
    """
    before = _request_texts(old) if old else {}
    for name, text in _request_texts(config).items():
        if not text or text == before.get(name):
            continue
        is_groups = name == f"other_config:{PCI_GROUPS.key}"
        problem = (PCI_GROUPS if is_groups else PCI_ADDRESSES).validation_error(text)
        for uuid in requested_groups(config) if is_groups and not problem else ():
            if _group_ref(pool, uuid) not in pool.pci_groups:
                problem = f"the pool has no PCI group {uuid}"
        if problem:
            raise InvalidValue(name, f"{text} ({problem})")


def have_same_requests(config: VmConfig, other: VmConfig) -> bool:
    """Return whether the PCI settings of two configurations are equal."""
    return _request_texts(config) == _request_texts(other)


def _request_texts(config: VmConfig) -> dict[str, str]:
    return {
        "PCI_bus": config.PCI_bus,
        f"other_config:{PCI_ADDRESSES.key}": config.other_config.get(PCI_ADDRESSES.key, ""),
        f"other_config:{PCI_GROUPS.key}": config.other_config.get(PCI_GROUPS.key, ""),
    }


def device_demand(pool: Pool, vm: Vm) -> DeviceDemand:
    """Return the number of devices that the VM requests from each group."""
    if not (uuids := requested_groups(vm.config)):
        return ()
    return tuple(sorted(Counter(_group_ref(pool, uuid) for uuid in uuids).items()))


def _group_ref(pool: Pool, uuid: str) -> PciGroupRef:
    """Return the reference of a group. For an unknown group, no object has that reference."""
    return PciGroupRef(pool.uuids.get(("PCI_group", uuid), REF_PREFIX + uuid))


# --- A host's cards


@cached
def _cards(pool: Pool, host: HostRef) -> dict[str, Card]:
    """Return the host's usable cards, by the address of each of their functions."""
    released = {x.device.address: x for x in _RELEASED_BY_HOST.find(pool, host)}
    cards = {}
    for address, pci in sorted(released.items()):
        addresses = sorted((address, *pci.device.siblings))
        if all(each in released for each in addresses):
            functions = tuple(released[each] for each in addresses)
            has_one_group = all(x.PCI_group == pci.PCI_group for x in functions)
            users = tuple(dict.fromkeys(vm for x in functions for vm in x.attached_VMs))
            group = pci.PCI_group if has_one_group else NULL_PCI_GROUP
            cards[address] = Card(functions, group, users)
    return cards


@cached
def _grouped_cards(pool: Pool, host: HostRef) -> dict[PciGroupRef, list[Card]]:
    groups: dict[PciGroupRef, list[Card]] = {}
    for address, card in _cards(pool, host).items():
        if card.group != NULL_PCI_GROUP and address == card.functions[0].device.address:
            groups.setdefault(card.group, []).append(card)
    return groups


def _cards_in(pool: Pool, host: HostRef, group: PciGroupRef) -> list[Card]:
    return _grouped_cards(pool, host).get(group, [])


@cached
def _free_counts(pool: Pool, host: HostRef) -> dict[PciGroupRef, int]:
    groups = _grouped_cards(pool, host).items()
    return {group: sum(not card.users for card in cards) for group, cards in groups}


@cached
def free_devices(pool: Pool) -> FreeDevices:
    """Return the number of cards that no VM has, by group and host."""
    free: dict[PciGroupRef, dict[HostRef, int]] = {}
    for host in _RELEASED_BY_HOST.keys(pool) if pool.pci_groups else ():
        for group, number in _free_counts(pool, host).items():
            free.setdefault(group, {})[host] = number
    return free


def hosts_with_devices(pool: Pool, group: PciGroupRef, number: int) -> list[HostRef]:
    """Return the hosts with at least this number of usable cards of the group, free or not."""
    return [x for x in _RELEASED_BY_HOST.keys(pool) if len(_cards_in(pool, x, group)) >= number]


def present_functions(pool: Pool, host: HostRef) -> dict[str, Pci]:
    """Return the functions that the host last reported, by address."""
    found = (pool.pcis[PciRef(ref)] for ref in pool.linked_refs("host.PCIs", host))
    return {pci.device.address: pci for pci in found if pci.is_present}
