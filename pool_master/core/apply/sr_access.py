"""Applies events about the hosts' access to SRs on shared LUNs."""

from collections.abc import Callable, Iterable
from typing import Any

from pool_master.core.apply.applies import applies, applies_placement_neutral
from pool_master.core.log import sr_access_events as aev
from pool_master.core.log.events import RecordedEvent
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.sr_access import KeyState, SrAccess
from pool_master.core.state.with_changes import with_changes
from shared.xenapi.refs import HostRef, SrRef


@applies
def _(pool: Pool, event: aev.SrKeyIssued, _recorded: RecordedEvent) -> Touched:
    if _find(pool, event) is None:
        new = SrAccess(sr_uuid=event.sr_uuid, host=event.host, boot_id=event.boot_id)
        _store(pool, event.sr_uuid, (*pool.sr_access.get(event.sr_uuid, ()), new))
    changes = {"key": event.key, "state": KeyState.VALID, "is_registering": bool(event.key)}
    touched = _touched_by_key(pool, event, KeyState.VALID)
    _update(pool, event, lambda _: changes)
    sr = pool.srs.get(SrRef(pool.uuids.get(("SR", event.sr_uuid), "")))
    if sr is not None and sr.lacks_reservations == bool(event.key):
        touched += pool.put(with_changes(sr, lacks_reservations=not event.key))
    return touched


@applies_placement_neutral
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


@applies_placement_neutral
def _(pool: Pool, event: aev.VolumesActivated, _recorded: RecordedEvent) -> Touched:
    return _update(pool, event, lambda access: {"volumes": access.volumes | event.volumes})


@applies_placement_neutral
def _(pool: Pool, event: aev.VolumesDeactivated, _recorded: RecordedEvent) -> Touched:
    gone = frozenset(event.volumes)

    def changes(access: SrAccess) -> dict[str, Any]:
        return {"volumes": {x: mode for x, mode in access.volumes.items() if x not in gone}}

    return _update(pool, event, changes)


@applies_placement_neutral
def _(pool: Pool, event: aev.SrMetadataLocked, _recorded: RecordedEvent) -> Touched:
    return _update(pool, event, lambda _: {"holds_lock": True, "frees": event.frees})


@applies_placement_neutral
def _(pool: Pool, event: aev.SrMetadataUnlocked, _recorded: RecordedEvent) -> Touched:
    return _update(pool, event, lambda _: {"holds_lock": False, "frees": ()})


def forget_sr_access(pool: Pool, sr_uuid: str) -> None:
    """Delete the records of an SR that leaves the pool, except those of hosts that can do harm.

    The retained records protect the disks if the SR is introduced again.
    """
    _store(pool, sr_uuid, (x for x in pool.sr_access.get(sr_uuid, ()) if x.can_do_harm))


def forget_host_access(pool: Pool, host: HostRef) -> None:
    """Delete the records of a removed host, except those that must still be fenced."""
    for sr_uuid, records in list(pool.sr_access.items()):
        _store(pool, sr_uuid, (x for x in records if x.host != host or x.can_do_harm))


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
    if stored := tuple(records):
        pool.sr_access[sr_uuid] = stored
    else:
        pool.sr_access.pop(sr_uuid, None)
