"""network, VIF and PIF: their records, and the fields of XenAPI's classes.

Rules: as in vm.py. A network is a bridge of the same name on every host that has it; a PIF records that a host has it.
Bridges with an uplink belong to the hosts, but for those of a network with an `Uplink`: each host makes its own. A network
that no host has is internal: the host that runs its VMs creates the bridge.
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
from shared.protocol.codec import EPOCH
from shared.protocol.key_rules import VIF_QOS_PARAMETERS
from shared.protocol.ranges import MTU_RANGE, VLAN_RANGE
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

MTU_DEFAULT: Final = 1500
# The kinds of links from a PIF to the VLANs on it, and to that by which it is one itself.
VLANS_ON: Final = "PIF.VLAN_slave_of"
VLAN_OF: Final = "PIF.VLAN_master_of"
# 4095 is reserved.
TAGS: Final = range(VLAN_RANGE.minimum, VLAN_RANGE.maximum + 1)
# From a PIF to the bond that it is part of, and to that by which it is one itself.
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
        constructor(
            "nbd: backup programs may read snapshots by NBD from hosts in this network",
            role=Role.POOL_ADMIN,
        ),
    ] = (NetworkPurpose.NBD,)
    default_locking_mode: Annotated[
        NetworkDefaultLockingMode,
        runtime("for VIFs with locking_mode network_default: whether anything passes"),
    ] = NetworkDefaultLockingMode.UNLOCKED


class Uplink(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """By what each host connects a network.

    It is the VLAN `tag` on the interface by which the host has the network `trunk`, or the bond `device` of its interfaces
    `members`.
    """

    trunk: NetworkRef = NetworkRef(NULL)
    tag: int = -1
    device: str = ""
    members: tuple[str, ...] = ()
    mode: BondMode = BondMode.ACTIVE_BACKUP


class Network(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """network: what VIFs connect to. Hosts that have the trunk of its `uplink` connect it."""

    ref: NetworkRef
    config: NetworkConfig
    uplink: Uplink | None = None
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    job: Annotated[
        str, runtime("vmpool's own: the job that has created it and will delete it; else empty")
    ] = ""


class VifConfig(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The user's settings of a VIF: given at create, some of them changed by setters."""

    device: Annotated[str, constructor("order in which VIF backends are created by xapi")]
    network: Annotated[NetworkRef, constructor("virtual network to which this vif is connected")]
    VM: Annotated[VmRef, constructor("virtual machine to which this vif is connected")]
    MAC: Annotated[str, constructor("ethernet MAC address, as exposed to guest")] = ""
    MTU: Annotated[int, constructor("MTU in octets; the network's counts", range=MTU_RANGE)] = (
        MTU_DEFAULT
    )
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES
    qos_algorithm_type: Annotated[str, rw("QoS algorithm to use; stored only")] = ""
    qos_algorithm_params: Annotated[
        StringMap, rw("parameters of it; stored only", keys=VIF_QOS_PARAMETERS)
    ] = NO_ENTRIES
    locking_mode: Annotated[
        VifLockingMode,
        constructor(
            "unlocked: all passes; locked: only what is allowed; disabled: nothing",
            role=Role.POOL_OPERATOR,
        ),
    ] = VifLockingMode.NETWORK_DEFAULT
    ipv4_allowed: Annotated[
        tuple[str, ...],
        constructor("the IPv4 addresses that a locked VIF may have", role=Role.POOL_OPERATOR),
    ] = ()
    ipv6_allowed: Annotated[
        tuple[str, ...],
        constructor("the IPv6 addresses that a locked VIF may have", role=Role.POOL_OPERATOR),
    ] = ()
    trunks: Annotated[
        tuple[int, ...],
        constructor(
            "the VLANs whose frames pass, 0 for those without a tag; empty: all", range=VLAN_RANGE
        ),
    ] = ()
    frame_filter_exempt: Annotated[
        bool,
        rw(
            "vmpool's own: the guest may use the addresses of hosts, masters and storage servers",
            role=Role.POOL_OPERATOR,
        ),
    ] = False
    frame_filter_allowed: Annotated[
        tuple[str, ...],
        rw(
            "vmpool's own: the IP addresses of hosts, masters or storage servers that the guest may use",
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
    """PIF: a network's bridge on a host. `libvirt_network` names the libvirt network with that bridge, if any."""

    ref: PifRef
    libvirt_network: str = ""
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
    currently_attached: Annotated[bool, runtime("true if the host has the bridge now")] = True
    metrics: Annotated[PifMetricsRef, runtime("metrics associated with this PIF")] = PifMetricsRef(
        NULL
    )
    IP: Annotated[str, runtime("the host's IPv4 address there")] = ""
    netmask: Annotated[str, runtime("the netmask of that address")] = ""
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


class Vlan(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """VLAN: a network that a host has by a tag on another PIF. Only those that the pool has made."""

    ref: VlanRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    tagged_PIF: Annotated[PifRef, constructor("interface on which traffic is tagged")]
    untagged_PIF: Annotated[PifRef, runtime("interface on which traffic is untagged")]
    tag: Annotated[int, constructor("VLAN tag in use")] = -1
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


class Bond(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """Bond: interfaces of a host that connect a network as one. Only those that the pool has made."""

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
    """PIF_metrics: the link of a PIF's uplink. A bridge without one connects only guests, and always has its carrier."""

    ref: PifMetricsRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    carrier: Annotated[bool, runtime("report if the PIF got a carrier or not")] = True
    speed: Annotated[int, runtime("speed of the link in Mbit/s; 0: not known")] = 0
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
