"""Events about networks and network interfaces. The rules in events.py apply."""

from pool_master.core.schema.event import Event
from pool_master.core.state.network import NetworkConfig, Uplink, VifConfig
from pool_master.core.state.security_group import SecurityGroupConfig
from shared.backup.managed_state import OwningJob
from shared.xenapi.enums import BondMode
from shared.xenapi.refs import (
    BondRef,
    HostRef,
    NetworkRef,
    PifRef,
    SecurityGroupRef,
    VifRef,
    VlanRef,
)
from shared.xenapi.virtual_hardware import MTU_DEFAULT


class NetworkCreated(Event, frozen=True, kw_only=True):
    """A network was created. PIFs record which hosts have it."""

    network: NetworkRef
    uuid: str
    config: NetworkConfig
    job: OwningJob | None = None


class NetworkDestroyed(Event, frozen=True, kw_only=True):
    """The network was destroyed, with its VIFs."""

    network: NetworkRef


class NetworkDeletionRequested(Event, frozen=True, kw_only=True):
    """The network has lost its uplink, and is destroyed when all hosts have removed their PIFs."""

    network: NetworkRef


class NetworkMadePrivate(Event, frozen=True, kw_only=True):
    """The new network spans all hosts, in an encrypted tunnel with this VXLAN ID."""

    network: NetworkRef
    tunnel_id: int


class HostTunnelKeyRecorded(Event, frozen=True, kw_only=True):
    """The host takes part in private networks with this public key, and this number."""

    host: HostRef
    key: str
    number: int


class SecurityGroupCreated(Event, frozen=True, kw_only=True):
    """A security group was created."""

    group: SecurityGroupRef
    uuid: str
    config: SecurityGroupConfig


class SecurityGroupDestroyed(Event, frozen=True, kw_only=True):
    """The security group was destroyed."""

    group: SecurityGroupRef


class NetworkUplinkSet(Event, frozen=True, kw_only=True):
    """The network's uplink was set. Every host, including future ones, connects through it.

    If `uplink` is None, no further host connects the network.
    """

    network: NetworkRef
    uplink: Uplink | None = None


class PifIntroduced(Event, frozen=True, kw_only=True):
    """A PIF, which is a network's bridge on a host, was added or its properties changed.

    If `is_attached` is false, the host has yet to create the bridge. With `has_lost_uplink`, the
    bridge lacks the uplink that `device`, `physical` and `VLAN` describe.
    """

    pif: PifRef
    uuid: str
    host: HostRef
    network: NetworkRef
    device: str
    MAC: str = ""
    MTU: int = MTU_DEFAULT
    physical: bool = False
    libvirt_network: str = ""
    carrier: bool = True
    speed: int = 0
    duplex: bool = False
    VLAN: int = -1
    is_attached: bool = True
    IP: str = ""
    netmask: str = ""
    has_lost_uplink: bool = False


class PifUplinkForgotten(Event, frozen=True, kw_only=True):
    """An operator has accepted that the PIF's bridge no longer has an uplink."""

    pif: PifRef


class PifUnplugged(Event, frozen=True, kw_only=True):
    """The PIF's bridge no longer exists on its host."""

    pif: PifRef


class PifForgotten(Event, frozen=True, kw_only=True):
    """The host removed a bridge that it had created for the pool, and the PIF was deleted."""

    pif: PifRef


class VlanCreated(Event, frozen=True, kw_only=True):
    """A VLAN was created: `untagged_PIF` carries the traffic with `tag` on `tagged_PIF`."""

    vlan: VlanRef
    uuid: str
    tagged_PIF: PifRef
    untagged_PIF: PifRef
    tag: int


class BondCreated(Event, frozen=True, kw_only=True):
    """A bond was created: `pif` combines the PIFs `members` of the same host."""

    bond: BondRef
    uuid: str
    pif: PifRef
    members: tuple[PifRef, ...]
    mode: BondMode


class VifCreated(Event, frozen=True, kw_only=True):
    """A network interface was added to a VM, effective from its next start."""

    vif: VifRef
    uuid: str
    config: VifConfig
    is_mac_generated: bool = False


class VifDestroyed(Event, frozen=True, kw_only=True):
    """The VIF was destroyed."""

    vif: VifRef


class VifMoved(Event, frozen=True, kw_only=True):
    """The VIF was moved to another network."""

    vif: VifRef
    network: NetworkRef


class VifPlugged(Event, frozen=True, kw_only=True):
    """The VIF was attached to the running guest."""

    vif: VifRef


class VifUnplugged(Event, frozen=True, kw_only=True):
    """The VIF was detached from the running guest."""

    vif: VifRef
