"""The records of networks, VIFs, PIFs, VLANs and bonds, with the fields of XenAPI's classes.

A network is a bridge that has the same name on every host, and a PIF records that a host has that
bridge. Bridges with a physical uplink are configured on the hosts, except for networks with an
`Uplink`, for which each agent creates the bridge. A network without PIFs is internal: the host that
runs its VMs creates the bridge.

The conventions for records in vm.py apply.
"""

from datetime import datetime
from typing import Annotated, Final

from msgspec import Struct

from pool_master.core.schema.datamodel import (
    EMPTY_MAP,
    NO_ENTRIES,
    StringMap,
    constructor,
    inert,
    runtime,
    rw,
)
from shared.backup.managed_state import OwningJob
from shared.hardware.key_rules import VIF_QOS_PARAMETERS
from shared.limits.ranges import MTU_RANGE, VLAN_RANGE
from shared.protocol.codec import EPOCH
from shared.xenapi.enums import (
    BondMode,
    IpConfigurationMode,
    NetworkDefaultLockingMode,
    NetworkOperation,
    NetworkPurpose,
    Role,
    VifLockingMode,
)
from shared.xenapi.refs import (
    NULL,
    BondRef,
    ForeignRef,
    HostRef,
    NetworkRef,
    PifMetricsRef,
    PifRef,
    VifRef,
    VlanRef,
    VmRef,
)
from shared.xenapi.virtual_hardware import MTU_DEFAULT

# The reverse links from a PIF to the VLANs on top of it, and to the VLAN that created it.
VLANS_ON: Final = "PIF.VLAN_slave_of"
VLAN_OF: Final = "PIF.VLAN_master_of"
# 4095 is reserved.
VLAN_TAGS: Final = range(int(VLAN_RANGE.minimum), VLAN_RANGE.maximum + 1)
# The reverse links from a PIF to the bond of which it is a member, and to the bond that created it.
BOND_WITH: Final = "PIF.bond_slave_of"
BOND_OF: Final = "PIF.bond_master_of"


class NetworkConfig(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The user's settings of a network."""

    name_label: Annotated[str, rw("a human-readable name")] = ""
    name_description: Annotated[str, rw("a notes field")] = ""
    MTU: Annotated[int, rw("MTU in octets", range=MTU_RANGE)] = MTU_DEFAULT
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES
    bridge: Annotated[str, constructor("name of the bridge on every host that has the network")] = (
        ""
    )
    managed: Annotated[bool, constructor("true if the bridge is managed by the pool")] = True
    tags: Annotated[tuple[str, ...], rw("user-specified tags for categorization purposes")] = ()
    purpose: Annotated[
        tuple[NetworkPurpose, ...],
        runtime(
            "nbd: backup tools may read snapshots over NBD from hosts in this network",
            role=Role.POOL_ADMIN,
        ),
    ] = (NetworkPurpose.NBD,)
    default_locking_mode: Annotated[
        NetworkDefaultLockingMode,
        runtime("whether VIFs with locking_mode network_default may send and receive traffic"),
    ] = NetworkDefaultLockingMode.UNLOCKED
    default_security_groups: Annotated[
        tuple[str, ...],
        constructor("vmpool extension: the names of the security groups for new and moved VIFs"),
    ] = ()


class Uplink(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """How each host connects a network to the physical network: through a VLAN or a bond.

    A VLAN has the `tag`, on the interface that connects the network `trunk`. A bond is named
    `device`, and combines the interfaces `members` in the given `mode`.
    """

    trunk: NetworkRef = NetworkRef(NULL)
    tag: int = -1
    device: str = ""
    members: tuple[str, ...] = ()
    mode: BondMode = BondMode.ACTIVE_BACKUP


class Network(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """network: a virtual network to which VIFs connect.

    If its `uplink` is a VLAN, every host that has the trunk network connects this network too.
    A private network has a `tunnel_id`, which is its VXLAN ID.
    """

    ref: NetworkRef
    config: NetworkConfig
    uplink: Uplink | None = None
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    job: OwningJob | None = None
    tunnel_id: int = 0
    is_being_deleted: Annotated[
        bool, runtime("vmpool extension: network.uninstall waits for hosts to remove their PIFs")
    ] = False


class VifConfig(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The user's settings of a VIF. They are passed to `create`, and some have setters."""

    device: Annotated[str, constructor("order in which VIF backends are created by xapi")]
    network: Annotated[NetworkRef, constructor("virtual network to which this vif is connected")]
    VM: Annotated[VmRef, constructor("virtual machine to which this vif is connected")]
    MAC: Annotated[str, constructor("ethernet MAC address, as exposed to guest")] = ""
    MTU: Annotated[
        int,
        constructor(
            "MTU in octets; stored only, because the network's MTU is used", range=MTU_RANGE
        ),
    ] = MTU_DEFAULT
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES
    qos_algorithm_type: Annotated[
        str, rw("ratelimit: limit the traffic that the guest sends; other values are stored only")
    ] = ""
    qos_algorithm_params: Annotated[
        StringMap,
        rw("kbps is the rate limit, or 0; other keys are stored only", keys=VIF_QOS_PARAMETERS),
    ] = NO_ENTRIES
    qos_self_imposed: Annotated[
        bool, constructor("vmpool extension: a vm-admin has set the rate limit, and may change it")
    ] = False
    locking_mode: Annotated[
        VifLockingMode,
        constructor(
            "unlocked: all traffic passes; locked: only the allowed addresses; disabled: no "
            "traffic",
            role=Role.POOL_OPERATOR,
        ),
    ] = VifLockingMode.NETWORK_DEFAULT
    ipv4_allowed: Annotated[
        tuple[str, ...],
        constructor("the IPv4 addresses that a locked VIF may use", role=Role.POOL_OPERATOR),
    ] = ()
    ipv6_allowed: Annotated[
        tuple[str, ...],
        constructor("the IPv6 addresses that a locked VIF may use", role=Role.POOL_OPERATOR),
    ] = ()
    trunks: Annotated[
        tuple[int, ...],
        constructor(
            "the allowed VLANs, with 0 for untagged frames; empty allows all", range=VLAN_RANGE
        ),
    ] = ()
    security_groups: Annotated[
        tuple[str, ...],
        constructor(
            "vmpool extension: the names of the groups whose rules allow traffic; empty allows all",
            role=Role.POOL_OPERATOR,
        ),
    ] = ()
    disconnected: Annotated[
        bool,
        constructor("vmpool extension: the link is down, as if the cable were unplugged"),
    ] = False
    frame_filter_exempt: Annotated[
        bool,
        rw(
            "vmpool extension: the guest may use the addresses of hosts, masters and storage servers",
            role=Role.POOL_OPERATOR,
        ),
    ] = False
    frame_filter_allowed: Annotated[
        tuple[str, ...],
        rw(
            "vmpool extension: the IP addresses of hosts, masters or storage servers that the guest may use",
            role=Role.POOL_OPERATOR,
        ),
    ] = ()


class Vif(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """VIF: a virtual network interface of a VM."""

    ref: VifRef
    config: VifConfig
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    MAC_autogenerated: Annotated[bool, runtime("true if the MAC was generated")] = False
    currently_attached: Annotated[bool, constructor("is the device currently attached")] = False


class Pif(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """PIF: a network's bridge on a host.

    Attributes:
        libvirt_network: the name of the libvirt network with that bridge, if any.
        has_vanished: the host has lost the bridge, although the pool has not unplugged the PIF.
        has_lost_uplink: the bridge exists, but lacks the uplink that the PIF describes.
    """

    ref: PifRef
    libvirt_network: str = ""
    has_vanished: bool = False
    has_lost_uplink: bool = False
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    device: Annotated[str, constructor("machine-readable name of the interface, eth0 for example")]
    network: Annotated[NetworkRef, constructor("virtual network to which this pif is connected")]
    host: Annotated[HostRef, constructor("physical machine to which this pif is connected")]
    MAC: Annotated[str, constructor("ethernet MAC address of the interface")] = ""
    MTU: Annotated[int, constructor("MTU in octets")] = MTU_DEFAULT
    VLAN: Annotated[
        int, constructor("VLAN tag for all traffic passing through this interface")
    ] = -1
    physical: Annotated[bool, runtime("true if this represents a physical network interface")] = (
        False
    )
    currently_attached: Annotated[
        bool, runtime("true if the bridge currently exists on the host")
    ] = True
    metrics: Annotated[PifMetricsRef, runtime("metrics associated with this PIF")] = PifMetricsRef(
        NULL
    )
    IP: Annotated[str, runtime("the host's IPv4 address on this network")] = ""
    netmask: Annotated[str, runtime("the netmask of that address")] = ""
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


class Vlan(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """VLAN: a tagged interface on top of another PIF. Only VLANs that the pool created are listed."""

    ref: VlanRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    tagged_PIF: Annotated[PifRef, constructor("interface on which traffic is tagged")]
    untagged_PIF: Annotated[PifRef, runtime("interface on which traffic is untagged")]
    tag: Annotated[int, constructor("VLAN tag in use")] = -1
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


class Bond(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """Bond: several NICs of a host that act as one. Only bonds that the pool created are listed."""

    ref: BondRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    master: Annotated[PifRef, constructor("the bonded interface")]
    slaves: Annotated[tuple[PifRef, ...], runtime("the interfaces which are part of this bond")]
    mode: Annotated[BondMode, runtime("the algorithm used to distribute traffic")]
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


INERT_BOND_FIELDS: Final = (
    inert("properties", StringMap, EMPTY_MAP),
    inert("links_up", int, 0),
    inert("auto_update_mac", bool, False),
)


class PifMetrics(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """PIF_metrics: the link state of a PIF's uplink.

    A bridge without an uplink connects only guests, and always reports a carrier.
    """

    ref: PifMetricsRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    carrier: Annotated[bool, runtime("true if the PIF has a carrier")] = True
    speed: Annotated[int, runtime("speed of the link in Mbit/s; 0 if unknown")] = 0
    duplex: Annotated[bool, runtime("full duplex capability of the link")] = False
    last_updated: Annotated[datetime, runtime("time of the last change")] = EPOCH
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


INERT_PIF_METRICS_FIELDS: Final = (
    inert("io_read_kbs", float, 0.0),
    inert("io_write_kbs", float, 0.0),
    inert("vendor_id", str, ""),
    inert("vendor_name", str, ""),
    inert("device_id", str, ""),
    inert("device_name", str, ""),
    inert("pci_bus_path", str, ""),
)


INERT_NETWORK_FIELDS: Final = (
    inert("allowed_operations", tuple[NetworkOperation, ...], ()),
    inert("current_operations", dict[str, NetworkOperation], EMPTY_MAP),
    inert("blobs", StringMap, EMPTY_MAP),
    inert("assigned_ips", dict[VifRef, str], EMPTY_MAP),
)

INERT_VIF_FIELDS: Final = (
    inert("status_code", int, 0),
    inert("status_detail", str, ""),
    inert("runtime_properties", StringMap, EMPTY_MAP),
    inert("qos_supported_algorithms", tuple[str, ...], ()),
    inert("metrics", ForeignRef, NULL),
    inert("ipv4_configuration_mode", IpConfigurationMode, IpConfigurationMode.NONE),
    inert("ipv4_addresses", tuple[str, ...], ()),
    inert("ipv4_gateway", str, ""),
    inert("ipv6_configuration_mode", IpConfigurationMode, IpConfigurationMode.NONE),
    inert("ipv6_addresses", tuple[str, ...], ()),
    inert("ipv6_gateway", str, ""),
)

INERT_PIF_FIELDS: Final = (
    inert("ip_configuration_mode", IpConfigurationMode, IpConfigurationMode.NONE),
    inert("gateway", str, ""),
    inert("DNS", str, ""),
    inert("disallow_unplug", bool, False),
    inert("tunnel_access_PIF_of", tuple[ForeignRef, ...], ()),
    inert("tunnel_transport_PIF_of", tuple[ForeignRef, ...], ()),
    inert("ipv6_configuration_mode", IpConfigurationMode, IpConfigurationMode.NONE),
    inert("IPv6", tuple[str, ...], ()),
    inert("ipv6_gateway", str, ""),
    inert("primary_address_type", str, "IPv4"),
    inert("managed", bool, False, is_constructor=True),
    inert("properties", StringMap, EMPTY_MAP),
    inert("capabilities", tuple[str, ...], ()),
    inert("igmp_snooping_status", str, "unknown"),
    inert("sriov_physical_PIF_of", tuple[ForeignRef, ...], ()),
    inert("sriov_logical_PIF_of", tuple[ForeignRef, ...], ()),
    inert("PCI", ForeignRef, NULL),
)
