"""Applies the events about the generations of SRs (I62)."""

from typing import Any

from pool_master.core.apply.applies import applies
from pool_master.core.apply.plugging import touched_by_disk
from pool_master.core.apply.restore import mark_unverified
from pool_master.core.log import generation_events as ev
from pool_master.core.log.events import RecordedEvent
from pool_master.core.rules.storage.generations import generation_of
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.storage import PendingComparison, Sr
from pool_master.core.state.with_changes import with_changes
from shared.protocol.codec import datetime_from_us
from shared.xenapi.refs import VdiRef


@applies
def _(pool: Pool, event: ev.SrGenerationsAdvanced, _recorded: RecordedEvent) -> Touched:
    for uuid, (number, time_s) in event.generations.items():
        issued_at = datetime_from_us(time_s * 1_000_000)
        old = generation_of(pool, uuid)
        pool.sr_generations[uuid] = with_changes(old, number=number, issued_at=issued_at)
    return []


@applies
def _(pool: Pool, event: ev.SrRollbackDetected, _recorded: RecordedEvent, sr: Sr) -> Touched:
    return _revise(pool, with_changes(sr, rollback=event.rollback))


@applies
def _(pool: Pool, _event: ev.SrRollbackEnded, _recorded: RecordedEvent, sr: Sr) -> Touched:
    return _revise(pool, with_changes(sr, rollback=None))


@applies
def _(pool: Pool, _event: ev.SrRollbackAccepted, recorded: RecordedEvent, sr: Sr) -> Touched:
    """Continue from the older generation, and compare the SR with its records as after a restore."""
    if sr.rollback is None:
        return []
    for ref in pool.linked_refs("SR.VDIs", sr.ref):
        mark_unverified(pool, pool.vdis[VdiRef(ref)])
    comparison = PendingComparison(
        due=datetime_from_us(recorded.time_us),
        is_storage_older=True,
        is_awaited=sr.comparison is not None and sr.comparison.is_awaited,
    )
    return _revise(
        pool,
        with_changes(sr, rollback=None, comparison=comparison),
        number=sr.rollback.number,
        issued_at=sr.rollback.issued_at,
        abandoned=generation_of(pool, sr.uuid).next_number,
    )


def _revise(pool: Pool, sr: Sr, **changes: Any) -> Touched:
    """Store an SR whose rollback has begun or ended, with the `changes` to its generation."""
    old = generation_of(pool, sr.uuid)
    pool.sr_generations[sr.uuid] = with_changes(old, revision=old.revision + 1, **changes)
    disks = (VdiRef(ref) for ref in pool.linked_refs("SR.VDIs", sr.ref))
    return [*pool.put(sr), *(x for ref in disks for x in touched_by_disk(pool, ref))]
