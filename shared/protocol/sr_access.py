"""The messages with which a host asks the leader for access to an SR on a shared LUN.

A request states everything that the host holds and wants in one SR. It replaces all earlier
requests, so a lost message needs no recovery. The response is the leader's command: the key that
the host may register, the keys that it must preempt, and the requests that are granted.

For an SR in Ceph, the addresses of RBD clients take the place of keys
(docs/design/leases-and-fencing.md#ceph).

See docs/design/leases-and-fencing.md#shared-luns.
"""

import re
from itertools import chain
from typing import Final

from msgspec import Struct

from shared.storage.luns import Reservation

# The volume of the storage heartbeat. All hosts write to it, each to its own slot.
HEARTBEAT_VOLUME: Final = "heartbeat"
HEARTBEAT_VOLUME_SIZE: Final = 4 << 20
# The limits on the volumes and on the keys in one request.
VOLUMES_MAX: Final = 20_000
KEYS_MAX: Final = 1_024
# LVM's limit for the name of a volume.
NAME_CHARACTERS_MAX: Final = 127
# The number of a host's newest RBD clients that the log retains for one volume.
CLIENTS_PER_VOLUME_MAX: Final = 64
# IP:PORT/NONCE. In a blocklist, the nonce 0 would match every client at that address.
_CLIENT: Final = re.compile(r"([0-9.]{7,15}|\[[0-9a-f:.]{2,45}\]):[0-9]{1,5}/[1-9][0-9]{0,9}")


def is_client(address: str) -> bool:
    """Return whether the address identifies a single Ceph client, and not a whole machine."""
    return _CLIENT.fullmatch(address) is not None


def ip_of(client: str) -> str:
    """Return the IP address in a Ceph client's address."""
    return client.rpartition(":")[0]


def merge_clients(earlier: tuple[str, ...], current: tuple[str, ...]) -> tuple[str, ...]:
    """Return both lists of a volume's clients. Above the limit, the earlier ones are dropped first."""
    return (*(x for x in earlier if x not in current), *current)[-CLIENTS_PER_VOLUME_MAX:]


class BlocklistOrder(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The leader's order to blocklist these clients of an image. `serial` is unique to the order."""

    volume: str
    serial: int
    clients: tuple[str, ...] = ()


class BlocklistResult(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The report that the OSDs enforce an order, with the clients that the image had afterwards."""

    order: BlocklistOrder
    owners: tuple[str, ...] = ()
    watchers: tuple[str, ...] = ()


class SrRequest(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A host's complete state and requests for one SR.

    Attributes:
        term: The term of the leader to which the request is addressed.
        journal: The ID of the agent's command journal.
        epoch: The number of times that the agent has started with this journal.
        serial: The number of the request in this run of the agent. The leader ignores a request
            that another has overtaken.
        key: The key that this run of the agent has last seen registered for the host, or 0.
        lun: The reservation, or None if the host cannot read it.
        preempted: The keys that the host has successfully preempted before it read `lun`.
        active: The volumes that are or may be mapped, each with whether it may be written.
        claims: The volumes that the host waits for, in groups that are granted as a whole.
        holds_lock: An LVM process on the host may be changing the metadata.
        wants_lock: The host waits for the metadata lock.
        frees: The volumes that the host removes or resizes under that lock.
        may_fence: The change that waits for the lock justifies the fencing of a dead host.
        is_leaving: The host detaches the SR, and wants to unregister its key.
        clients: The addresses of the host's RBD clients, by volume.
        blocklisted: The results of the orders that the host has executed.
        retired: The blocklist entries whose lifetime the host has shortened.
    """

    sr_uuid: str
    term: int
    journal: str = ""
    epoch: int = 0
    serial: int = 0
    key: int = 0
    lun: Reservation | None = None
    preempted: tuple[int, ...] = ()
    active: dict[str, bool] = {}
    claims: tuple[dict[str, bool], ...] = ()
    holds_lock: bool = False
    wants_lock: bool = False
    frees: tuple[str, ...] = ()
    may_fence: bool = True
    is_leaving: bool = False
    clients: dict[str, tuple[str, ...]] = {}
    blocklisted: tuple[BlocklistResult, ...] = ()
    retired: tuple[str, ...] = ()

    @property
    def is_within_limits(self) -> bool:
        """Whether the numbers of keys and volumes, the names and the clients are acceptable."""
        found = chain.from_iterable((*x.owners, *x.watchers) for x in self.blocklisted)
        clients = [*chain.from_iterable(self.clients.values()), *found, *self.retired]
        count = len(clients) + len(self.clients) + len(self.blocklisted)
        if count > VOLUMES_MAX or not all(map(is_client, clients)):
            return False
        names = [self.sr_uuid, *self.active, *self.frees, *chain.from_iterable(self.claims)]
        keys = len(self.preempted) + (len(self.lun.keys) if self.lun else 0)
        is_small = len(names) + len(self.claims) <= VOLUMES_MAX and keys <= KEYS_MAX
        return is_small and all(0 < len(name) <= NAME_CHARACTERS_MAX for name in names)


class Verdict(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The leader's decision on a claim, on the metadata lock, or on the use of the SR.

    Attributes:
        error: The XenAPI error that describes the obstacle, or () for a grant.
        is_final: The obstacle will not end soon, so the host does not wait.
    """

    error: tuple[str, ...] = ()
    is_final: bool = False


class SrResponse(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The leader's response, sent after the event log has recorded its consequences.

    Attributes:
        term: The leader's term.
        access: Whether the host may use the SR, or None if the leader has ignored the request.
        key: The key that the host must have registered on all its paths, or 0 if it may register
            none.
        preempt: The keys on the LUN that the host must preempt.
        revoked: The keys that the host must preempt even if they are absent, as a proof.
        stale: The volumes that the host must deactivate before it gets a new key.
        claims: The decision on each group of `SrRequest.claims`.
        lock: The decision on the metadata lock, if the host wants it.
        is_unknown: The pool has no PBD that connects the host to this SR.
        blocklist: The orders that the host must execute.
        renew: The RBD clients that must stay on the blocklist.
        retire: Those among them that have ended, each with its entry's remaining lifetime in seconds.
    """

    term: int
    access: Verdict | None = None
    key: int = 0
    preempt: tuple[int, ...] = ()
    revoked: tuple[int, ...] = ()
    stale: tuple[str, ...] = ()
    claims: tuple[Verdict, ...] = ()
    lock: Verdict | None = None
    is_unknown: bool = False
    blocklist: tuple[BlocklistOrder, ...] = ()
    renew: tuple[str, ...] = ()
    retire: dict[str, int] = {}
