"""VIF.configure_ipv4 and VIF.configure_ipv6, which set an interface's address in the guest.

XenServer implements them with its guest drivers, but QEMU's guest agent has no such command. vmpool
therefore supports only the mode None, in which the guest configures its own addresses. The other
modes fail with XenAPI's errors.
"""

import ipaddress

from pool_master.core.log import events as ev
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import command
from pool_master.core.state.network import Vif
from shared.xenapi.enums import IpConfigurationMode, Role
from shared.xenapi.errors import (
    InvalidCidrAddressSpecified,
    InvalidIpAddressSpecified,
    InvalidValue,
    VmLacksFeature,
)


@call(command, role=Role.VM_OPERATOR)
def configure_ipv4(
    self: Vif, mode: IpConfigurationMode, address: str = "", gateway: str = ""
) -> list[ev.Event]:
    """Configure IPv4 settings for this virtual interface.

    Only the mode None is supported, in which the guest configures itself.
    """
    return _configure(self, mode, address, gateway, version=4)


@call(command, role=Role.VM_OPERATOR)
def configure_ipv6(
    self: Vif, mode: IpConfigurationMode, address: str = "", gateway: str = ""
) -> list[ev.Event]:
    """Configure IPv6 settings for this virtual interface.

    Only the mode None is supported, in which the guest configures itself.
    """
    return _configure(self, mode, address, gateway, version=6)


def _configure(
    vif: Vif, mode: IpConfigurationMode, address: str, gateway: str, *, version: int
) -> list[ev.Event]:
    """Return no events for the mode None, and reject all other modes. `version` is 4 or 6.

    Raises:
        InvalidValue: the mode is DHCP.
        InvalidCidrAddressSpecified, InvalidIpAddressSpecified: the address or gateway is malformed.
        VmLacksFeature: the static configuration is valid, but unsupported.
    """
    if mode is IpConfigurationMode.NONE:
        return []
    if mode is IpConfigurationMode.DHCP:
        raise InvalidValue("mode", mode)
    if "/" not in address or not _is_address(address, version):
        raise InvalidCidrAddressSpecified(f"ipv{version}_address")
    if gateway and ("/" in gateway or not _is_address(gateway, version)):
        raise InvalidIpAddressSpecified(f"ipv{version}_gateway")
    raise VmLacksFeature(vif.config.VM)


def _is_address(text: str, version: int) -> bool:
    try:
        return ipaddress.ip_interface(text).version == version
    except ValueError:
        return False
