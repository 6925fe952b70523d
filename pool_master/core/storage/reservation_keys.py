"""Decides which keys of a LUN's persistent reservation are valid, and which must be preempted.

A key has 64 bits. The upper half identifies the pool, the SR and the host. The lower half is the
event sequence at which the key was issued, so that a host never gets a key twice.

Safety (I41, I42): a key that the event log does not record as valid can write to volumes that the
log considers free. Nothing is granted while such a key is on the LUN. The key is preempted, unless
it may belong to a live host whose record was lost in a restore of the log.
"""

from typing import Final, NamedTuple

from pool_master.core.rules.storage.sr_access import access_of, is_current_boot
from pool_master.core.state.pool import Pool
from pool_master.core.state.sr_access import KeyState
from pool_master.core.state.storage import Pbd
from shared.protocol.codec import EPOCH
from shared.storage.luns import Reservation
from shared.xenapi.enums import StorageOperation
from shared.xenapi.refs import HostRef, PbdRef, SrRef, derive

_SERIAL_BITS: Final = 32
# Keys stay below 2**63, so that clients can read them as signed numbers.
_HOST_MASK: Final = 0x7FFF_FFFF


class KeyCheck(NamedTuple):
    """The result of comparing a LUN's keys with the event log.

    Attributes:
        preempt: the keys to preempt.
        has_strays: some of these keys were never revoked, or are back after their preemption.
        unreported: the hosts that can write, although the log does not know their volumes.
    """

    preempt: tuple[int, ...]
    has_strays: bool
    unreported: tuple[HostRef, ...]


def new_key(pool: Pool, sr_uuid: str, host: HostRef) -> int:
    """Return the key to issue to a host with the next event."""
    serial = pool.sequence % ((1 << _SERIAL_BITS) - 1) + 1
    return _host_number(pool, sr_uuid, pool.hosts[host].uuid) << _SERIAL_BITS | serial


def keys_of_host(pool: Pool, sr_uuid: str, host: HostRef, lun: Reservation) -> list[int]:
    """Return the keys on the LUN that this pool has issued to the host."""
    number = _host_number(pool, sr_uuid, pool.hosts[host].uuid)
    return [key for key in lun.keys if key >> _SERIAL_BITS == number]


def revoked_keys(pool: Pool, sr_uuid: str) -> tuple[int, ...]:
    """Return the revoked keys of an SR whose preemption would be final."""
    records = pool.sr_access.get(sr_uuid, ())
    return tuple(x.key for x in records if x.is_preemptible and x.state is KeyState.REVOKED)


def belongs_to_others(pool: Pool, sr_uuid: str, lun: Reservation) -> bool:
    """Return whether the LUN has keys, and this pool has issued none of them for the SR.

    Another SR, pool or cluster then uses the LUN, or has taken it over.
    """
    recorded = frozenset(x.key for x in pool.sr_access.get(sr_uuid, ()))
    if not lun.keys or not recorded.isdisjoint(lun.keys):
        return False
    uuids = (*(host.uuid for host in pool.hosts.values()), *pool.record.forgotten_hosts)
    numbers = frozenset(_host_number(pool, sr_uuid, uuid) for uuid in uuids)
    return all(key >> _SERIAL_BITS not in numbers for key in lun.keys)


def check_keys(pool: Pool, sr_uuid: str, lun: Reservation) -> KeyCheck:
    """Compare the keys that a host has read with the keys in the log.

    A key that was issued after the reading is not in `lun`, so a valid key is never preempted.
    """
    records = pool.sr_access.get(sr_uuid, ())
    unknown = [pbd for pbd in _pbds_of(pool, sr_uuid) if all(x.host != pbd.host for x in records)]
    if not lun.is_supported:
        attached = (pbd.host for pbd in unknown if pbd.currently_attached)
        return KeyCheck((), False, tuple(x for x in attached if not _is_off(pool, x)))
    users = (pbd.host for pbd in unknown if _may_be_in_use(pbd) and not pool.is_lost(pbd.host))
    spared = {x: keys_of_host(pool, sr_uuid, x, lun) for x in users}
    # A preemption during a registration could later be mistaken for a final one.
    kept = frozenset(x.key for x in records if x.state is KeyState.VALID or x.is_registering)
    kept = kept.union(*spared.values())
    preempt = tuple(key for key in lun.keys if key not in kept)
    revoked = revoked_keys(pool, sr_uuid)
    has_strays = any(key not in revoked for key in preempt)
    return KeyCheck(preempt, has_strays, tuple(host for host, keys in spared.items() if keys))


def _may_be_in_use(pbd: Pbd) -> bool:
    """Return whether a host without a record may be using the SR.

    A restored pool plugs the PBDs of a host that has booted since the backup, and may have guests.
    """
    is_due = pbd.plug_due != EPOCH and not (pbd.plug_failures or pbd.plug_obstacle)
    return pbd.currently_attached or is_due


def must_keep_key(pool: Pool, sr_uuid: str, host: HostRef, lun: Reservation) -> bool:
    """Return whether a host that detaches the SR must leave its key on the LUN.

    The reservation ends with its last key, and a fenced host could then write again.
    """
    own = access_of(pool, sr_uuid, host)
    records = pool.sr_access.get(sr_uuid, ())
    valid = frozenset(x.key for x in records if x.state is KeyState.VALID)
    is_last = own is not None and [key for key in lun.keys if key in valid] == [own.key]
    is_needed = any(x.state is not KeyState.VALID for x in records)
    return is_last and is_needed and not is_being_destroyed(pool, sr_uuid)


def is_being_destroyed(pool: Pool, sr_uuid: str) -> bool:
    """Return whether SR.destroy is running, which proves that no other host can write to the LUN."""
    sr = pool.srs.get(SrRef(pool.uuids.get(("SR", sr_uuid), "")))
    return sr is not None and StorageOperation.DESTROY in sr.current_operations.values()


def connected_hosts(pool: Pool, sr_uuid: str) -> list[HostRef]:
    """Return the hosts that have not left the SR, have not booted since, and may have power."""
    records = (x for x in pool.sr_access.get(sr_uuid, ()) if not x.is_in_ceph)
    return [x.host for x in records if is_current_boot(pool, x) and not _is_off(pool, x.host)]


def _is_off(pool: Pool, host: HostRef) -> bool:
    """Return whether the host was declared dead on more evidence than missing heartbeats."""
    return not pool.may_run_guests(host) and pool.hosts[host].presumed_dead_at == EPOCH


def _pbds_of(pool: Pool, sr_uuid: str) -> list[Pbd]:
    refs = pool.linked_refs("SR.PBDs", pool.uuids.get(("SR", sr_uuid), ""))
    return [pool.pbds[PbdRef(ref)] for ref in refs]


def _host_number(pool: Pool, sr_uuid: str, host_uuid: str) -> int:
    return int(derive(pool.record.uuid, f"key/{sr_uuid}/{host_uuid}")[:8], 16) & _HOST_MASK
