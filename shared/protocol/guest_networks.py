"""Messages about the security groups and the private networks of a host's guests.

A host fetches its `NetworkPolicy` from the leader, one request at a time, so it never replaces a
policy with an older one. It does so before it gives a guest a NIC that needs the policy, and when
the leader tells it of a change.

See docs/design/access-control.md#security-groups.
"""

import re
from typing import Final

from msgspec import Struct

# The capabilities of hosts whose kernel and programs have passed the agent's test.
SECURITY_GROUPS: Final = "security-groups"
PRIVATE_NETWORKS: Final = "private-networks"
# The most connections that follow a migrating guest.
COPIED_CONNECTIONS_MAX: Final = 32_768
# WireGuard over IPv6 adds 80 bytes to a frame, and VXLAN with its Ethernet header 50.
PRIVATE_MTU_DEFAULT: Final = 1_370
# vmpool's package only suggests this one, which recommends a kernel.
INSTALL_WIREGUARD: Final = (
    "run `apt-get install --no-install-recommends wireguard-tools`, and restart its agent"
)
TUNNEL_PORT: Final = 7463
TUNNEL_IDS: Final = range(1, 1 << 24)


def private_bridge(tunnel_id: int) -> str:
    """Return the name of a private network's bridge on every host."""
    return f"private{tunnel_id:06x}"


def is_tunnel_key(text: str) -> bool:
    """Return whether a text is a WireGuard key."""
    return bool(re.fullmatch(r"[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=", text))


class GuestNic(Struct, frozen=True, order=True):
    """A network interface of a domain. A MAC address is unique only within one VM."""

    vm_uuid: str
    mac: str


class FilteredNic(Struct, frozen=True):
    """A NIC with security groups, which it names by the digests of their rules."""

    nic: GuestNic
    groups: tuple[str, ...]


class MeshPeer(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Another host in the WireGuard mesh.

    Attributes:
        number: Identifies the host inside the mesh.
        key: Its public key.
        address: Its name or address in the management network.
        is_expected: It has not reported that it reaches no other host.
    """

    name: str
    number: int
    key: str
    address: str
    is_live: bool = False
    is_expected: bool = False


class Mesh(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The private networks, as the MTU by tunnel ID. `number` is the host's own, or 0."""

    networks: dict[int, int] = {}
    number: int = 0
    peers: tuple[MeshPeer, ...] = ()


class NetworkPolicy(Struct, frozen=True, kw_only=True):
    """What one host enforces. `connections_max` applies to each of the `nics`."""

    nics: tuple[FilteredNic, ...] = ()
    connections_max: int = 0
    mesh: Mesh = Mesh()


class Connection(Struct, frozen=True, array_like=True):
    """A tracked TCP or UDP connection of the NIC `mac`. `source` has opened it.

    `tcp_state` is the kernel's number for the state, or 0 for UDP.
    """

    mac: str
    is_incoming: bool
    source: str
    source_port: int
    destination: str
    destination_port: int
    tcp_state: int
    timeout_s: int


class AdoptConnections(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The connections of a guest that has migrated, which the leader passes on to its new host.

    `error` says why the source could not read all of them. The response is such a text too.
    """

    vm_uuid: str
    connections: tuple[Connection, ...] = ()
    error: str = ""


class PolicyRequest(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A host's request for its policy.

    Attributes:
        known_groups: The digests of the groups whose rules the host has.
        tunnel_key: The host's public key, once the pool has a private network.
        limited: The NICs that have reached their connection limit since the last request.
    """

    known_groups: tuple[str, ...] = ()
    tunnel_key: str = ""
    limited: tuple[GuestNic, ...] = ()


class PolicyResponse(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The leader's response.

    Attributes:
        digest: Identifies `policy`.
        groups: The rules of groups that the host lacks, by digest. Many need several requests.
        vms: The UUIDs of the VMs that the policy covers. Other guests keep the groups that they have.
    """

    term: int
    digest: str
    policy: NetworkPolicy
    groups: dict[str, tuple[str, ...]] = {}
    vms: tuple[str, ...] = ()


class RefreshPolicy(Struct, frozen=True, tag=True):
    """Tells a host to fetch its policy. The response is the digest of the policy in force."""


class ReadFilters(Struct, frozen=True, tag=True):
    """Asks for the `FilterReading` of each filtered NIC of a guest, by MAC address."""

    vm_uuid: str


class FilterReading(Struct, frozen=True):
    """The groups that are in force for a NIC, and the number of packets that they have dropped."""

    groups: tuple[str, ...]
    dropped: int = 0
