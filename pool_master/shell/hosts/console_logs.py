"""Collects a VM's console log from the hosts, and has the logs of destroyed VMs deleted."""

import asyncio
from contextlib import suppress
from typing import Final

from pool_master.core.devices.console_log import format_console_log, obsolete_logs
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.log.writer import Writer
from shared.process.periodic_jobs import periodic
from shared.protocol.requests.console_log import (
    CONSOLE_LOG,
    ConsoleLogTail,
    ReadConsoleLog,
    SweepConsoleLogs,
    UnusedConsoleLogs,
)
from shared.xenapi.errors import CannotContactHost

# Short, because clients read the log before they open a console.
READ_TIMEOUT_S: Final = 3.0
SWEEP_INTERVAL_S: Final = 60.0


async def fetch_console_log(hosts: HostQueries, pool: Pool, vm: Vm) -> str:
    """Return the VM's output on all hosts that keep console logs, as plain text."""
    request = ReadConsoleLog(vm_uuid=vm.uuid, owner=vm.ref)

    async def read(host: Host) -> tuple[Host, ConsoleLogTail | None]:
        with suppress(CannotContactHost):
            if pool.is_reachable(host.ref):
                return host, await hosts.query(host, request, ConsoleLogTail, READ_TIMEOUT_S)
        return host, None

    return format_console_log(vm, await asyncio.gather(*map(read, _hosts_with_logs(pool))))


@periodic("console log cleanup", every_s=SWEEP_INTERVAL_S)
async def sweep_console_logs(writer: Writer, hosts: HostQueries) -> None:
    """Have each reachable host delete the console logs of VMs that no longer exist."""

    async def sweep(host: Host) -> None:
        with suppress(CannotContactHost):
            unused = await hosts.query(host, SweepConsoleLogs(), UnusedConsoleLogs)
            if obsolete := obsolete_logs(writer.pool, unused.owners):
                await hosts.query(host, SweepConsoleLogs(obsolete=obsolete), UnusedConsoleLogs)

    pool = writer.pool
    await asyncio.gather(*(sweep(x) for x in _hosts_with_logs(pool) if pool.is_reachable(x.ref)))


def _hosts_with_logs(pool: Pool) -> list[Host]:
    return [host for host in pool.hosts.values() if CONSOLE_LOG in host.capabilities]
