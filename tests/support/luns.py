"""Builders for pools whose hosts can use shared LUNs."""

from typing import Any, Final

from pool_master.core.log import events as ev
from pool_master.core.state.with_changes import with_changes
from shared.protocol.messages import HostInventory
from shared.storage.sr_types import HBA_CAPABILITY, ISCSI_CAPABILITY
from tests.support.facts import HOST, a_pool, host_described, inventory

SCSI_ID: Final = "36001405aaaaaaaaaaaaaaaaaaaaaaaaa"
TARGET_IQN: Final = "iqn.2003-01.org.example:san"
ISCSI: Final = {"target": "192.0.2.50", "targetIQN": TARGET_IQN, "SCSIid": SCSI_ID}
CAPABILITIES: Final = ("hvm", HBA_CAPABILITY, ISCSI_CAPABILITY)


def initiator(number: int) -> str:
    """Return the iSCSI initiator name of the host with this number."""
    return f"iqn.1993-08.org.debian:01:{number}"


def a_san_pool(hosts: int = 2) -> list[ev.Event]:
    """Return the events for a pool whose hosts support shared LUNs."""
    return [*a_pool(hosts), *(san_host(number) for number in range(1, hosts + 1))]


def san_host(number: int, **changes: Any) -> ev.HostPropertiesChanged:
    """Return the event that describes a host with support for shared LUNs."""
    described = host_described(number, capabilities=CAPABILITIES)
    return with_changes(described, **{"iscsi_iqn": initiator(number), **changes})


def san_inventory(number: int, **changes: Any) -> HostInventory:
    """Return the inventory of a host. Its defaults match `san_host`."""
    values: dict[str, Any] = {"capabilities": CAPABILITIES, "iscsi_iqn": initiator(number)}
    return inventory(number, **{**values, **changes})


def sr_create(config: dict[str, Any], sr_type: str = "lvmoiscsi") -> tuple[Any, ...]:
    """Return the parameters with which Xen Orchestra creates an SR through the first host."""
    return (HOST, config, "0", "san", "", sr_type, "user", True, {})
