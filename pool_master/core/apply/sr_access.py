"""Applies events about the hosts' access to SRs on shared LUNs and in Ceph."""

from collections.abc import Callable, Container, Iterable
from typing import Any

from pool_master.core.apply.applies import applies
from pool_master.core.log import sr_access_events as aev
from pool_master.core.log.events import RecordedEvent
from pool_master.core.rules.storage.sr_access import storage_losses
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.sr_access import KeyState, SrAccess
from pool_master.core.state.with_changes import with_changes
from shared.protocol.codec import datetime_from_us
from shared.protocol.sr_access import BlocklistOrder
from shared.xenapi.refs import HostRef, PbdRef, SrRef


@applies
def _(pool: Pool, event: aev.SrKeyIssued, _recorded: RecordedEvent) -> Touched:
    _create(pool, event)
    changes = {"key": event.key, "state": KeyState.VALID, "is_registering": bool(event.key)}
    touched = _touched_by_key(pool, event, KeyState.VALID)
    _update(pool, event, lambda _: changes)
    sr = pool.srs.get(SrRef(pool.uuids.get(("SR", event.sr_uuid), "")))
    if sr is not None and sr.lacks_reservations == bool(event.key):
        touched += pool.put(with_changes(sr, lacks_reservations=not event.key))
    return touched


@applies
def _(pool: Pool, event: aev.SrRegistrationEnded, _recorded: RecordedEvent) -> Touched:
    return _update(pool, event, lambda _: {"is_registering": False})


@applies
def _(pool: Pool, event: aev.SrKeyRevoked | aev.SrHostFenced, _recorded: RecordedEvent) -> Touched:
    state = KeyState.FENCED if isinstance(event, aev.SrHostFenced) else KeyState.REVOKED
    touched = _touched_by_key(pool, event, state)
    _update(pool, event, lambda _: {"state": state})
    return touched


@applies
def _(pool: Pool, event: aev.SrHostLeft, _recorded: RecordedEvent) -> Touched:
    gone, touched = _find(pool, event), _touched_by_key(pool, event, KeyState.VALID)
    _store(pool, event.sr_uuid, (x for x in pool.sr_access.get(event.sr_uuid, ()) if x is not gone))
    return touched


@applies
def _(pool: Pool, event: aev.VolumesActivated, _recorded: RecordedEvent) -> Touched:
    return _update(pool, event, lambda access: {"volumes": access.volumes | event.volumes})


@applies
def _(pool: Pool, event: aev.VolumesDeactivated | aev.VolumeFenced, _at: RecordedEvent) -> Touched:
    gone = frozenset((event.volume,) if isinstance(event, aev.VolumeFenced) else event.volumes)

    def changes(access: SrAccess) -> dict[str, Any]:
        return {
            "volumes": _without(access.volumes, gone),
            "clients": _without(access.clients, gone),
            "orders": _without(access.orders, gone),
        }

    return _update(pool, event, changes)


@applies
def _(pool: Pool, event: aev.RbdClientsRecorded, _recorded: RecordedEvent) -> Touched:
    def changes(access: SrAccess) -> dict[str, Any]:
        volumes = access.volumes | dict.fromkeys(event.clients, True)
        return {"is_in_ceph": True, "volumes": volumes, "clients": access.clients | event.clients}

    _create(pool, event)
    return _update(pool, event, changes)


@applies
def _(pool: Pool, event: aev.VolumeRevoked, _recorded: RecordedEvent) -> Touched:
    order = BlocklistOrder(volume=event.volume, serial=event.serial, clients=event.clients)

    def changes(access: SrAccess) -> dict[str, Any]:
        blocklisted = access.blocklisted | dict.fromkeys(event.clients, event.volume)
        return {"orders": access.orders | {event.volume: order}, "blocklisted": blocklisted}

    return _update(pool, event, changes)


@applies
def _(pool: Pool, event: aev.RbdClientsRetired, _recorded: RecordedEvent) -> Touched:
    gone = frozenset(event.clients)
    return _update(pool, event, lambda access: {"blocklisted": _without(access.blocklisted, gone)})


@applies
def _(pool: Pool, event: aev.SrMetadataLocked, _recorded: RecordedEvent) -> Touched:
    return _update(pool, event, lambda _: {"holds_lock": True, "frees": event.frees})


@applies
def _(pool: Pool, event: aev.SrMetadataUnlocked, _recorded: RecordedEvent) -> Touched:
    return _update(pool, event, lambda _: {"holds_lock": False, "frees": ()})


def reset_access_since(
    pool: Pool, host: HostRef, recorded: RecordedEvent, *, sr_uuids: Container[str]
) -> None:
    """Record that the host has lost or regained these SRs now, or may have."""
    now = datetime_from_us(recorded.time_us)
    for pbd in (pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("host.PBDs", host)):
        if pbd.SR in pool.srs and pool.srs[pbd.SR].uuid in sr_uuids:
            pool.put(with_changes(pbd, access_since=now))


def reset_working_access(pool: Pool, host: HostRef, recorded: RecordedEvent) -> None:
    """Record that the pool may have missed an outage of the SRs that the host can access.

    The SRs that it has lost keep their time, because the host itself checks them before it acts.
    """
    lost = [condition.subject for condition in storage_losses(pool, host)]
    srs = (pool.srs.get(pool.pbds[PbdRef(x)].SR) for x in pool.linked_refs("host.PBDs", host))
    working = {sr.uuid for sr in srs if sr is not None and sr.uuid not in lost}
    reset_access_since(pool, host, recorded, sr_uuids=working)


def forget_sr_access(pool: Pool, sr_uuid: str) -> None:
    """Delete the records of an SR that leaves the pool, except those of hosts that can do harm.

    The retained records protect the disks if the SR is introduced again.
    """
    _store(pool, sr_uuid, (x for x in pool.sr_access.get(sr_uuid, ()) if x.can_do_harm))


def forget_host_access(pool: Pool, host: HostRef) -> None:
    """Delete the records of a removed host, except those that must still be fenced."""
    for sr_uuid, records in list(pool.sr_access.items()):
        _store(pool, sr_uuid, (x for x in records if x.host != host or x.can_do_harm))


def _create(pool: Pool, event: aev.SrKeyIssued | aev.RbdClientsRecorded) -> None:
    if _find(pool, event) is None:
        new = SrAccess(sr_uuid=event.sr_uuid, host=event.host, boot_id=event.boot_id)
        _store(pool, event.sr_uuid, (*pool.sr_access.get(event.sr_uuid, ()), new))


def _without[T](entries: dict[str, T], gone: Container[str]) -> dict[str, T]:
    return {key: value for key, value in entries.items() if key not in gone}


def _find(
    pool: Pool, event: aev.AccessChange | aev.SrKeyIssued | aev.SrHostLeft
) -> SrAccess | None:
    records = pool.sr_access.get(event.sr_uuid, ())
    return next((x for x in records if (x.host, x.boot_id) == (event.host, event.boot_id)), None)


def _touched_by_key(
    pool: Pool, event: aev.AccessChange | aev.SrKeyIssued | aev.SrHostLeft, state: KeyState
) -> Touched:
    """Return the host if this new state of its key changes its `conditions`."""
    old = _find(pool, event)
    is_changed = old is not None and old.state is not state and event.host in pool.hosts
    return [("host", event.host)] if is_changed else []


def _update(
    pool: Pool,
    event: aev.AccessChange | aev.SrKeyIssued,
    changes: Callable[[SrAccess], dict[str, Any]],
) -> Touched:
    """Change the fields of the event's record, if that record exists. No API object changes."""
    if (old := _find(pool, event)) is not None:
        new = with_changes(old, **changes(old))
        _store(pool, old.sr_uuid, (new if x is old else x for x in pool.sr_access[old.sr_uuid]))
    return []


def _store(pool: Pool, sr_uuid: str, records: Iterable[SrAccess]) -> None:
    if stored := tuple(x for x in records if not x.is_in_ceph or x.volumes or x.blocklisted):
        pool.sr_access[sr_uuid] = stored
    else:
        pool.sr_access.pop(sr_uuid, None)
