"""Events of networks, under the rules of events.py."""

from pool_master.core.schema.event import Event
from pool_master.core.state.network import MTU_DEFAULT, NetworkConfig, Uplink, VifConfig
from shared.xenapi.enums import BondMode
from shared.xenapi.refs import BondRef, HostRef, NetworkRef, PifRef, VifRef, VlanRef


class NetworkCreated(Event, frozen=True, kw_only=True):
    """A network was created; which hosts have it is recorded by PIFs."""

    network: NetworkRef
    uuid: str
    config: NetworkConfig


class NetworkDestroyed(Event, frozen=True, kw_only=True):
    """The network was destroyed, with its VIFs."""

    network: NetworkRef


class NetworkUplinkSet(Event, frozen=True, kw_only=True):
    """Each host connects the network by this, those that join too; None: no further host does."""

    network: NetworkRef
    uplink: Uplink | None = None


class PifIntroduced(Event, frozen=True, kw_only=True):
    """A host has the network's bridge, with these properties; recorded again when they change.

    With `is_attached` false the host has yet to make it.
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


class PifUnplugged(Event, frozen=True, kw_only=True):
    """The host no longer has the bridge."""

    pif: PifRef


class PifForgotten(Event, frozen=True, kw_only=True):
    """The host has removed the bridge, which it had made for the pool."""

    pif: PifRef


class VlanCreated(Event, frozen=True, kw_only=True):
    """A PIF is one by a tag on another PIF of its host."""

    vlan: VlanRef
    uuid: str
    tagged_PIF: PifRef
    untagged_PIF: PifRef
    tag: int


class BondCreated(Event, frozen=True, kw_only=True):
    """A PIF is one of several others of its host, `members`."""

    bond: BondRef
    uuid: str
    pif: PifRef
    members: tuple[PifRef, ...]
    mode: BondMode


class VifCreated(Event, frozen=True, kw_only=True):
    """A VM was given a network interface, from its next start on."""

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
    """The running guest has the interface."""

    vif: VifRef


class VifUnplugged(Event, frozen=True, kw_only=True):
    """The running guest no longer has the interface."""

    vif: VifRef
