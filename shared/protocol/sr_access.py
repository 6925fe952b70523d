"""The messages with which a host asks the leader for access to an SR on a shared LUN (ADR 92).

A request states everything that the host holds and wants in one SR. It replaces all earlier
requests, so a lost message needs no recovery. The response is the leader's command: the key that
the host may register, the keys that it must preempt, and the requests that are granted.
"""

from typing import Final

from msgspec import Struct

# The volume of the storage heartbeat. All hosts write to it, each to its own slot.
HEARTBEAT_VOLUME: Final = "heartbeat"
# With this key of `device_config` set to "true", the first host that attaches an SR preempts the
# keys of another pool.
CLEAR_KEYS: Final = "clear_keys"
# The limits on the volumes and on the keys in one request.
VOLUMES_MAX: Final = 20_000
KEYS_MAX: Final = 1_024


class LunKeys(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The SCSI-3 persistent reservation of a LUN, as a host has read it.

    Attributes:
        is_supported: The LUN implements persistent reservations.
        is_reserved: The LUN has a reservation of type 7, so only registered hosts can write.
        keys: The distinct registered keys.
    """

    is_supported: bool = True
    is_reserved: bool = False
    keys: tuple[int, ...] = ()


class SrRequest(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A host's complete state and requests for one SR.

    Attributes:
        term: The term of the leader to which the request is addressed.
        journal: The ID of the agent's command journal.
        epoch: The number of times that the agent has started with this journal.
        serial: The number of the request in this run of the agent. The leader ignores a request
            that another has overtaken.
        lun: The reservation, or None if the host cannot read it.
        revoked: The `SrResponse.revoked` that the host had received before it read `lun`.
        active: The volumes that are or may be mapped, each with whether it may be written.
        claims: The volumes that the host waits for, in groups that are granted as a whole.
        holds_lock: An LVM process on the host may be changing the metadata.
        wants_lock: The host waits for the metadata lock.
        frees: The volumes that the host removes or shrinks under that lock.
        is_leaving: The host has unregistered its key, and detaches the SR.
    """

    sr_uuid: str
    term: int
    journal: str
    epoch: int
    serial: int
    lun: LunKeys | None = None
    revoked: tuple[int, ...] = ()
    active: dict[str, bool] = {}
    claims: tuple[dict[str, bool], ...] = ()
    holds_lock: bool = False
    wants_lock: bool = False
    frees: tuple[str, ...] = ()
    is_leaving: bool = False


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
        preempt: The keys that the host must preempt.
        revoked: The keys for whose removal the leader needs a proof.
        stale: The volumes that the host must deactivate before it gets a new key.
        claims: The decision on each group of `SrRequest.claims`.
        lock: The decision on the metadata lock, if the host wants it.
        is_unknown: The pool has no such SR.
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
