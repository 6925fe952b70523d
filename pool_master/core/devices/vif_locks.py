"""API methods for VIF traffic filters: locking modes, addresses, VLAN trunks and the link state.

The host of a running guest applies a change to the interface immediately. If that fails, the new
setting takes effect at the next start.
"""

import ipaddress
from collections.abc import Callable, Iterable
from typing import Annotated, Any, Final

from pool_master.core.devices.operations import accept_device_operation
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.vif_operations import current_vif_operations
from pool_master.core.rules.calls import call
from pool_master.core.rules.device_operations import domain_error
from pool_master.core.rules.networks.address_conflicts import nic_change_error
from pool_master.core.rules.networks.security_groups import assert_no_trunks
from pool_master.core.rules.networks.vifs import traffic_filter
from pool_master.core.schema.datamodel import command, operation
from pool_master.core.state.network import VLAN_TAGS, Network, Vif, VifConfig
from pool_master.core.state.pool import Pool
from pool_master.core.state.with_changes import with_changes
from shared.limits.ranges import VLAN_RANGE
from shared.xenapi.enums import (
    NetworkDefaultLockingMode,
    PowerState,
    Role,
    VifLockingMode,
    VifOperation,
)
from shared.xenapi.errors import (
    InvalidIpAddressSpecified,
    NetworkIncompatibleWithTrunks,
    OtherOperationInProgress,
    VifInUse,
    VlanTagInvalid,
    VmBadPowerState,
)
from shared.xenapi.refs import PifRef, VifRef

ADDRESS_TYPE_BY_FIELD: Final = {
    "ipv4_allowed": ipaddress.IPv4Address,
    "ipv6_allowed": ipaddress.IPv6Address,
}


@call(operation, role=Role.POOL_OPERATOR)
def set_locking_mode(
    pool: Pool, context: Context, self: Vif, value: VifLockingMode
) -> list[ev.Event]:
    """Set the locking mode for this VIF. The change also applies to a running guest."""
    return _set(pool, context, self, "locking_mode", value)


@call(operation, role=Role.POOL_OPERATOR)
def set_ipv4_allowed(
    pool: Pool, context: Context, self: Vif, value: tuple[str, ...]
) -> list[ev.Event]:
    """Set the IPv4 addresses to which traffic is restricted while this VIF is locked."""
    return _set_allowed_addresses(pool, context, self, "ipv4_allowed", value)


@call(operation, role=Role.POOL_OPERATOR)
def add_ipv4_allowed(pool: Pool, context: Context, self: Vif, value: str) -> list[ev.Event]:
    """Associate an IPv4 address with this VIF."""
    return set_ipv4_allowed(pool, context, self, (*self.config.ipv4_allowed, value))


@call(operation, role=Role.POOL_OPERATOR)
def remove_ipv4_allowed(pool: Pool, context: Context, self: Vif, value: str) -> list[ev.Event]:
    """Remove an IPv4 address from this VIF."""
    remaining = tuple(address for address in self.config.ipv4_allowed if address != value)
    return _set_allowed_addresses(pool, context, self, "ipv4_allowed", remaining)


@call(operation, role=Role.POOL_OPERATOR)
def set_ipv6_allowed(
    pool: Pool, context: Context, self: Vif, value: tuple[str, ...]
) -> list[ev.Event]:
    """Set the IPv6 addresses to which traffic is restricted while this VIF is locked."""
    return _set_allowed_addresses(pool, context, self, "ipv6_allowed", value)


@call(operation, role=Role.POOL_OPERATOR)
def add_ipv6_allowed(pool: Pool, context: Context, self: Vif, value: str) -> list[ev.Event]:
    """Associate an IPv6 address with this VIF."""
    return set_ipv6_allowed(pool, context, self, (*self.config.ipv6_allowed, value))


@call(operation, role=Role.POOL_OPERATOR)
def remove_ipv6_allowed(pool: Pool, context: Context, self: Vif, value: str) -> list[ev.Event]:
    """Remove an IPv6 address from this VIF."""
    remaining = tuple(address for address in self.config.ipv6_allowed if address != value)
    return _set_allowed_addresses(pool, context, self, "ipv6_allowed", remaining)


@call(operation, role=Role.VM_ADMIN)
def set_disconnected(pool: Pool, context: Context, self: Vif, *, value: bool) -> list[ev.Event]:
    """Disconnect or connect the VIF's virtual cable. This is a vmpool extension.

    The guest keeps the device, and sees that its link is down. Unlike VIF.unplug, the setting lasts
    across starts. It is independent of the locking mode, so connecting a VIF never lifts a lock.
    """
    connected = with_changes(self.config, disconnected=False)
    if not value and (error := nic_change_error(pool, connected)):
        raise error
    setting = ev.FieldSet(object_class="VIF", ref=self.ref, field="disconnected", value=value)
    # Always involve the host, so that repeating a failed call changes the link.
    return apply_vif_change(pool, context, self, setting, is_same=False)


@call(operation, role=Role.VM_ADMIN)
def set_trunks(pool: Pool, context: Context, self: Vif, value: tuple[int, ...]) -> list[ev.Event]:
    """Set the 802.1Q VLANs to which traffic on this VIF is restricted.

    VLAN 0 stands for untagged frames. An empty set allows all VLANs. A VIF on a network that is
    itself a VLAN cannot have trunks (NETWORK_INCOMPATIBLE_WITH_TRUNKS). A VIF that is locked to its
    addresses passes no tagged frames.
    """
    requested = tuple(dict.fromkeys(value))
    check_trunks(pool, with_changes(self.config, trunks=requested))
    return _set(pool, context, self, "trunks", requested)


@call(operation, role=Role.VM_ADMIN)
def add_trunks(
    pool: Pool, context: Context, self: Vif, value: Annotated[int, VLAN_RANGE]
) -> list[ev.Event]:
    """Associate an 802.1Q VLAN with this VIF."""
    return set_trunks(pool, context, self, (*self.config.trunks, value))


@call(operation, role=Role.VM_ADMIN)
def remove_trunks(
    pool: Pool, context: Context, self: Vif, value: Annotated[int, VLAN_RANGE]
) -> list[ev.Event]:
    """Remove an 802.1Q VLAN from this VIF."""
    remaining = tuple(vlan for vlan in self.config.trunks if vlan != value)
    return _set(pool, context, self, "trunks", remaining)


@call(command, of="network", role=Role.POOL_OPERATOR)
def set_default_locking_mode(
    pool: Pool, network: Network, value: NetworkDefaultLockingMode
) -> list[ev.Event]:
    """Set the default locking mode for VIFs attached to this network: unlocked or disabled.

    All VMs whose VIFs use this default must be halted.
    """
    if value is network.config.default_locking_mode:
        return []
    for ref in pool.linked_refs("network.VIFs", network.ref):
        vif = pool.vifs[VifRef(ref)]
        uses_default = vif.config.locking_mode is VifLockingMode.NETWORK_DEFAULT
        vm = pool.vms[vif.config.VM]
        if uses_default and (vm.power_state is not PowerState.HALTED or vm.current_operations):
            raise VifInUse(network.ref, vif.ref)
    return [
        ev.FieldSet(
            object_class="network", ref=network.ref, field="default_locking_mode", value=value
        )
    ]


def check_trunks(pool: Pool, config: VifConfig) -> None:
    """Validate the VLAN trunks of a VIF.

    Raises:
        VlanTagInvalid: a tag is out of range.
        NetworkIncompatibleWithTrunks: the VIF's network is itself a VLAN, so its frames have no
            tags.
        OperationNotAllowed: the VIF has security groups.
    """
    assert_no_trunks(config)
    for vlan in config.trunks:
        if vlan not in VLAN_TAGS:
            raise VlanTagInvalid(str(vlan))
    pifs = (pool.pifs[PifRef(ref)] for ref in pool.linked_refs("network.PIFs", config.network))
    if config.trunks and any(pif.VLAN >= 0 for pif in pifs):
        raise NetworkIncompatibleWithTrunks(config.network)


def check_addresses(config: VifConfig) -> None:
    """Raise InvalidIpAddressSpecified unless all allowed IP addresses of a VIF are valid."""
    for field, kind in ADDRESS_TYPE_BY_FIELD.items():
        for address in getattr(config, field):
            if not _is_address(address, kind):
                raise InvalidIpAddressSpecified(field)


def _is_address(text: str, kind: Callable[[str], object]) -> bool:
    """Return whether `kind` can parse `text` as an IP address without a zone.

    A zone, as in fe80::1%eth0, has a meaning only inside the guest.
    """
    try:
        kind(text)
    except ValueError:
        return False
    return "%" not in text


def _set_allowed_addresses(
    pool: Pool, context: Context, vif: Vif, field: str, value: Iterable[str]
) -> list[ev.Event]:
    requested = tuple(dict.fromkeys(value))
    check_addresses(with_changes(vif.config, **{field: requested}))
    return _set(pool, context, vif, field, requested)


def _set(pool: Pool, context: Context, vif: Vif, field: str, value: Any) -> list[ev.Event]:
    """Return the events that set a VIF field, and update the guest's filter if that changes."""
    setting = ev.FieldSet(object_class="VIF", ref=vif.ref, field=field, value=value)
    network = pool.networks[vif.config.network].config
    is_same = traffic_filter(network, vif.config) == traffic_filter(
        network, with_changes(vif.config, **{field: value})
    )
    return apply_vif_change(pool, context, vif, setting, is_same=is_same)


def apply_vif_change(
    pool: Pool, context: Context, vif: Vif, *settings: ev.Event, is_same: bool
) -> list[ev.Event]:
    """Return the events that change a VIF and, if necessary, its running guest's interface.

    The task succeeds immediately if no host is involved. Otherwise a plug operation is accepted,
    which updates the existing interface.

    Args:
        settings: the events that change the VIF's record.
        is_same: the change does not affect the interface, so no host is involved.

    Raises:
        OtherOperationInProgress, VmBadPowerState, HostOffline: the VIF cannot be changed now.
    """
    vm = pool.vms[vif.config.VM]
    if current := current_vif_operations(pool, vif):
        raise OtherOperationInProgress("VIF", vif.ref, current)
    if is_same or vm.power_state is PowerState.HALTED:
        if vm.current_operations and not is_same:
            raise OtherOperationInProgress("VM", vm.ref, vm.current_operations)
        return [*settings, ev.TaskSucceeded(task=context.task)]
    if vm.power_state is not PowerState.RUNNING:
        # A suspended guest resumes with the interfaces that it had.
        expected = (PowerState.HALTED, PowerState.RUNNING)
        raise VmBadPowerState(vm.ref, expected=expected, actual=vm.power_state)
    if error := domain_error(pool, vm):
        raise error
    if not vif.currently_attached:
        return [*settings, ev.TaskSucceeded(task=context.task)]
    mac = vif.config.MAC.lower()
    # Plug the VIF again, which makes the host update the existing interface.
    plugged = accept_device_operation(
        vm, vif.ref, VifOperation.PLUG, context, object_class="VIF", name=mac
    )
    return [*settings, plugged]
