"""The table of all host state on which running guests depend. The agent and `doctor` share it."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

from host_agent.shell.drift import guest_checks, network_checks, ports
from host_agent.shell.drift.faults import Fault
from host_agent.shell.drift.snapshot import READ_ERRORS, Snapshot, process_uuid
from shared.protocol.requests.drift import Item
from shared.xenapi.errors import InvalidValue

# The items of one owner are repaired in this order.
HOST_CHECKS: Final = {
    Item.FRAME_FILTER: network_checks.check_frame_filter,
    Item.MIGRATION_FIREWALL: network_checks.check_migration_firewall,
    Item.BRIDGE_FORWARDING: network_checks.check_bridge_forwarding,
}
BRIDGE_CHECKS: Final = {
    Item.BRIDGE: network_checks.check_bridge,
    Item.UPLINK: network_checks.check_uplink,
    Item.LIBVIRT_FIREWALL: network_checks.check_libvirt_firewall,
    Item.DNSMASQ: network_checks.check_dnsmasq,
    Item.IP_FORWARDING: network_checks.check_ip_forwarding,
}
GUEST_CHECKS: Final = {
    Item.VIF_LOCK: guest_checks.check_vif_locks,
    Item.NIC_LIMIT: guest_checks.check_nic_limits,
    Item.TAP: ports.check_taps,
    Item.CPU_LIMIT: guest_checks.check_cpu_limits,
}


class Owner(NamedTuple):
    """The guest or the bridge to which some state belongs. With neither, it is the host's."""

    vm_uuid: str = ""
    bridge: str = ""


class Finding(NamedTuple):
    """The faults of one item of one owner, and the UUIDs of the affected VMs."""

    owner: Owner
    item: Item
    vms: Sequence[str]
    faults: Sequence[Fault]


def find_drift(host: Snapshot, only: Owner | None = None) -> list[Finding]:
    """Run all checks, or `only` those of one owner. State that cannot be read counts as a fault.

    Raises:
        OSError: The directory of libvirt's status files cannot be read.
    """
    findings = []
    for owner, item, vms, check in _checks(host):
        try:
            faults = [*check()] if only in (None, owner) else []
        except (*READ_ERRORS, InvalidValue) as error:
            faults = [Fault(f"the item {item} cannot be checked: {error}")]
        if faults:
            findings.append(Finding(owner, item, vms, faults))
    for domain, why in host.unreadable.items():
        if (vm := process_uuid(domain)) and only in (None, Owner(vm)):
            text = f"libvirt's status file cannot be read, so no NIC or limit is checked: {why}"
            findings.append(Finding(Owner(vm), Item.TAP, (vm,), [Fault(text)]))
    return findings


def _checks(
    host: Snapshot,
) -> Iterator[tuple[Owner, Item, Sequence[str], Callable[[], Iterable[Fault]]]]:
    connected = [vm for bridge in host.bridges for vm in bridge.vms]
    arriving = [x.uuid for x in host.guests if x.is_arriving]
    for item, check_host in HOST_CHECKS.items():
        vms = arriving if item is Item.MIGRATION_FIREWALL else connected
        yield Owner(), item, vms, partial(check_host, host)
    for bridge in host.bridges:
        for item, check_bridge in BRIDGE_CHECKS.items():
            yield Owner(bridge=bridge.name), item, bridge.vms, partial(check_bridge, host, bridge)
    for guest in host.guests:
        for item, check_guest in GUEST_CHECKS.items():
            yield Owner(guest.uuid), item, (guest.uuid,), partial(check_guest, host, guest)
