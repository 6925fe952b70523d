"""Readiness probes: checks whether VMs that others depend on accept connections.

The hosts perform the probes, and core/vm/readiness.py decides which VMs to probe.
"""

import asyncio
from typing import Final

from pool_master.core.log.context import Context
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.vm.readiness import decide_readiness, port_probe_for, vms_awaiting_readiness
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.log.writer import Proposal, Writer
from shared.process.periodic_jobs import periodic
from shared.protocol.requests.metrics import PortProbeResult
from shared.xenapi.errors import CannotContactHost, XenApiError

LABEL: Final = "readiness probes"
CONCURRENT_PROBES_MAX: Final = 16


@periodic(LABEL, every_s=2.0, expected=(XenApiError,))
async def probe_readiness(writer: Writer, hosts: HostQueries) -> None:
    """Probe the readiness port of each recently started VM that other VMs are waiting for.

    VMs that accept a connection are recorded as ready in the event log. An alert is raised for
    those that are overdue.
    """
    vms, slots = (
        vms_awaiting_readiness(writer.pool, _context(writer)),
        asyncio.Semaphore(CONCURRENT_PROBES_MAX),
    )
    if not vms:
        return
    ready: list[Vm] = []

    async def probe(vm: Vm) -> None:
        async with slots:
            if await _is_port_open(hosts, writer.pool, vm):
                ready.append(vm)

    async with asyncio.TaskGroup() as group:
        for vm in vms:
            group.create_task(probe(vm))
    context = _context(writer)
    if decide_readiness(writer.pool, context, ready):
        await writer.submit(
            Proposal.from_context(context, lambda pool: decide_readiness(pool, context, ready))
        )


async def _is_port_open(hosts: HostQueries, pool: Pool, vm: Vm) -> bool:
    """Return whether the VM's host can connect to its readiness port; False if unknown."""
    host = pool.hosts.get(vm.resident_on)
    if host is None or (request := port_probe_for(pool, vm)) is None:
        return False
    try:
        return (await hosts.query(host, request, PortProbeResult)).is_open
    except CannotContactHost:
        return False


def _context(writer: Writer) -> Context:
    return writer.context(f"answers/{writer.term}/{writer.tail.position}", LABEL)
