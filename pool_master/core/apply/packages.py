"""Applies the event about a machine's packages."""

from pool_master.core.apply.applies import applies
from pool_master.core.log.events import RecordedEvent
from pool_master.core.log.package_events import MachinePackagesChanged
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.with_changes import with_changes


@applies
def _(pool: Pool, event: MachinePackagesChanged, _recorded: RecordedEvent) -> Touched:
    for record in list(pool.pools.values()):
        members = {uuid: x for uuid, x in record.packages.items() if uuid in record.machines}
        pool.put(with_changes(record, packages=members | {event.machine: event.packages}))
    host = pool.host_of_uuid(event.machine)
    return [("host", host.ref)] if host else []
