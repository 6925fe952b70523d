"""Drift: host state on which running guests depend, and that is no longer as desired.

These structures travel with the leader's poll of the frame filter.

See docs/design/host-health.md#drift.
"""

from enum import StrEnum
from typing import Final

from msgspec import Struct

from shared.protocol.devices import ConnectNetwork

DETAIL_CHARACTERS_MAX: Final = 500


class Item(StrEnum):
    """A kind of host state. docs/reference/host-state.md describes each."""

    BRIDGE = "bridge"
    UPLINK = "uplink"
    LIBVIRT_FIREWALL = "libvirt_firewall"
    DNSMASQ = "dnsmasq"
    IP_FORWARDING = "ip_forwarding"
    BRIDGE_FORWARDING = "bridge_forwarding"
    MIGRATION_FIREWALL = "migration_firewall"
    FRAME_FILTER = "frame_filter"
    VIF_LOCK = "vif_lock"
    NIC_LIMIT = "nic_limit"
    TAP = "tap"
    CPU_LIMIT = "cpu_limit"


class PoolBridges(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The bridges of a host's guests that the pool has created, and that the host may repair."""

    internal: tuple[str, ...] = ()
    connections: tuple[ConnectNetwork, ...] = ()


class Drift(Struct, frozen=True, kw_only=True):
    """The drift of one item on one host.

    Attributes:
        item: The value of an `Item`. A leader ignores the items that it does not know.
        vms: The UUIDs of the affected VMs.
        detail: The causes, for people.
    """

    item: str
    vms: tuple[str, ...]
    detail: str
