"""Serves the masters' requests for console logs, and limits the size of these logs."""

import asyncio
import time
from typing import Final

from host_agent.shell.ports.hypervisor import Hypervisor
from host_agent.shell.qemu.console_logs import ConsoleLogs
from shared.protocol.requests.console_log import (
    ConsoleLogTail,
    ReadConsoleLog,
    SweepConsoleLogs,
    UnusedConsoleLogs,
)

TRIM_INTERVAL_S: Final = 5.0


class ConsoleLogService:
    """Runs the blocking operations of `ConsoleLogs` in threads."""

    def __init__(self, logs: ConsoleLogs, hypervisor: Hypervisor) -> None:
        self._logs = logs
        self._hypervisor = hypervisor

    async def read(self, request: ReadConsoleLog) -> ConsoleLogTail:
        """Return the end of a VM's output on this host."""
        return await asyncio.to_thread(self._logs.read, request.vm_uuid, request.owner)

    async def sweep(self, request: SweepConsoleLogs) -> UnusedConsoleLogs:
        """Delete obsolete and surplus logs, and list the other logs that no domain uses.

        Raises:
            HypervisorUnavailable: the domains cannot be listed.
        """
        active = {seen.vm_uuid for seen in await self._hypervisor.inventory()}
        owners = await asyncio.to_thread(
            self._logs.sweep, request.obsolete, active=active, now_s=time.time()
        )
        return UnusedConsoleLogs(owners=owners)

    async def trim_periodically(self) -> None:
        """Trim the logs every TRIM_INTERVAL_S, until cancelled."""
        while True:
            await asyncio.sleep(TRIM_INTERVAL_S)
            await asyncio.to_thread(self._logs.trim)
