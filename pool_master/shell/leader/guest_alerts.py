"""The leader's periodic checks for full file systems and duplicate IP addresses in guests.

core/vm/guest_alerts.py decides on the alerts.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.state.derived import cached
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.vm.guest_alerts import decide_address_alerts, decide_filesystem_alerts
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.log.writer import Proposal, Writer
from shared.process.periodic_jobs import periodic
from shared.protocol.filesystems import Filesystem, filesystems_in
from shared.protocol.requests.metrics import ReadMetrics
from shared.xenapi.errors import CannotContactHost, XenApiError
from shared.xenapi.refs import HostRef, VmRef

FILESYSTEM_LABEL: Final = "file system alerts"
ADDRESS_LABEL: Final = "duplicate address alerts"
CHECK_INTERVAL_S: Final = 15.0
_QUERY: Final = ReadMetrics(has_host=False, is_latest=True, only_filesystems=True)


@periodic(ADDRESS_LABEL, every_s=CHECK_INTERVAL_S, expected=(XenApiError,))
async def check_addresses(writer: Writer) -> None:
    """Raise or end the alerts about VMs that report the same IP address."""
    await _submit(writer, ADDRESS_LABEL, decide_address_alerts)


@periodic(FILESYSTEM_LABEL, every_s=CHECK_INTERVAL_S, expected=(XenApiError,))
async def check_filesystems(writer: Writer, queries: HostQueries) -> None:
    """Fetch the file system usage from hosts with guest agents, and raise or end the alerts."""
    pool = writer.pool
    hosts = [host for host in pool.hosts.values() if _has_guest_agents(pool, host.ref)]
    results = await asyncio.gather(*(_fetch_usage(writer, queries, host) for host in hosts))
    usage = {ref: found for result in results for ref, found in result.items()}
    await _submit(
        writer,
        FILESYSTEM_LABEL,
        lambda pool, context: decide_filesystem_alerts(pool, context, usage),
    )


@cached
def _has_guest_agents(pool: Pool, host: HostRef) -> bool:
    vms = (pool.vms[ref] for ref in pool.residents_of(host))
    reports = (pool.vm_guest_metrics.get(vm.guest_metrics) for vm in vms)
    return pool.is_reachable(host) and any(x is not None and x.live for x in reports)


async def _fetch_usage(
    writer: Writer, queries: HostQueries, host: Host
) -> dict[VmRef, tuple[Filesystem, ...]]:
    """Return the file systems of the VMs that reside on `host`; empty if it does not respond."""
    try:
        table = await queries.read_metrics(host, _QUERY)
    except CannotContactHost:
        return {}
    by_vm: dict[str, dict[str, float]] = {}
    for row in table.rows[-1:]:
        for column, value in zip(table.columns, row.values, strict=True):
            if value is not None:
                by_vm.setdefault(column.vm_uuid, {})[column.name] = value
    vms = filter(None, map(writer.pool.vm_of_uuid, by_vm))
    return {vm.ref: filesystems_in(by_vm[vm.uuid]) for vm in vms if vm.resident_on == host.ref}


async def _submit(
    writer: Writer, label: str, decide: Callable[[Pool, Context], list[Event]]
) -> None:
    """Write the events that `decide` returns, if there are any."""
    context = writer.context(f"{label}/{writer.term}/{writer.tail.position}", label)
    if decide(writer.pool, context):
        await writer.submit(Proposal.from_context(context, lambda pool: decide(pool, context)))
