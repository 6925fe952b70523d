"""Messages by which the leader and the hosts keep the frame filter current.

The leader polls each host with `SyncFrameFilter`. The response lists the host's addresses, and the
leader distributes the addresses of all hosts in a `FilterPolicy`. None of this is in the log.
The same poll collects the host's drift (docs/design/host-health.md#drift).

See docs/design/access-control.md#the-frame-filter.
"""

from typing import Final

from msgspec import Struct

from shared.protocol.guest_networks import GuestNic
from shared.protocol.requests.drift import Drift, PoolBridges

# The capability of a host that runs the frame filter.
FRAME_FILTER: Final = "frame-filter"


class Attachment(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An interface on which a host has IP addresses.

    `addresses` are in CIDR notation. `bridge` is the interface's name if it is a bridge, and `vlan`
    is the tag of its frames on the wire, or -1.
    """

    addresses: tuple[str, ...]
    macs: tuple[str, ...] = ()
    bridge: str = ""
    vlan: int = -1


class FilterPolicy(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The pool-wide input of each host's frame filter.

    Attributes:
        hosts: The attachments of each host, by uuid. None means that the leader has no current
            report, and that the receiver keeps the attachments that it knows.
        servers: Names or addresses of the hosts, masters and storage servers that are in use.
        offline: Names or addresses of the hosts and masters that are not running. A guest that
            answers for one of them is never taken for that machine.
        unplugged: Names or addresses of the storage servers that no host uses. They stay protected,
            but a new server is protected only from its first use on.
        exempt: The interfaces whose frames are not filtered.
        allowed: Pairs of an interface and a protected IP address that it may claim.
        guest_bridges: The bridges that the pool has created for guests.
        is_complete: All live hosts run the filter, so each can recognize a guest that is a server.
    """

    hosts: dict[str, tuple[Attachment, ...] | None] = {}
    servers: tuple[str, ...] = ()
    offline: tuple[str, ...] = ()
    unplugged: tuple[str, ...] = ()
    exempt: tuple[GuestNic, ...] = ()
    allowed: tuple[tuple[GuestNic, str], ...] = ()
    guest_bridges: tuple[str, ...] = ()
    is_complete: bool = False


class SyncFrameFilter(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The leader's poll. `policy` is omitted if the host has reported `digest` before.

    `acknowledged` lists the addresses in `serving_vms` of the last report. From now on, only the
    policy decides which guest may claim them. `recorded_lapses` acknowledges its `lapses`.
    """

    digest: str = ""
    policy: FilterPolicy | None = None
    acknowledged: tuple[str, ...] = ()
    pool_bridges: PoolBridges = PoolBridges()
    recorded_lapses: tuple[str, ...] = ()


class FilterReport(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A host's response.

    Attributes:
        digest: The digest of the policy that the host has.
        attachments: The host's interfaces in networks that other hosts can share.
        servers: The IP addresses of the storage servers and NATS servers that the host uses.
        serving_vms: The addresses of servers that are guests of the host, each with the VM's uuid.
        unrepaired: All drift that the host cannot repair, or None if the agent does not know it.
        lapses: The lapses of protection that no leader has acknowledged yet, by a random ID.
    """

    digest: str = ""
    attachments: tuple[Attachment, ...] = ()
    servers: tuple[str, ...] = ()
    serving_vms: dict[str, str] = {}
    unrepaired: tuple[Drift, ...] | None = None
    lapses: dict[str, Drift] = {}
