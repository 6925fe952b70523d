"""Applies events about crash dumps."""

from pool_master.core.apply.applies import applies
from pool_master.core.log.events import RecordedEvent
from pool_master.core.log.storage_events import CrashdumpCreated, CrashdumpFailed
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.storage import Crashdump, Vdi
from pool_master.core.state.with_changes import with_changes
from shared.xenapi.refs import NULL_VM


@applies
def _(pool: Pool, event: CrashdumpCreated, _recorded: RecordedEvent, vdi: Vdi) -> Touched:
    if event.vm not in pool.vms:
        return []
    # The dump's VDI becomes an ordinary disk.
    pool.put(with_changes(vdi, image_of=NULL_VM))
    return pool.put(Crashdump(ref=event.crashdump, uuid=event.uuid, VM=event.vm, VDI=event.vdi))


@applies
def _(pool: Pool, event: CrashdumpFailed, _recorded: RecordedEvent) -> Touched:
    return [("VM", event.vm)] if event.vm in pool.vms else []
