"""Collects the reports of a host's cleanups."""

import anyio

from host_agent.shell.ports.cleanups import Cleanups
from shared.protocol.cleanups import Cleanup, CleanupChanged


async def reports_within(
    cleanups: Cleanups, seconds: float = 3_600.0
) -> list[tuple[Cleanup, bool]]:
    """Run the cleanups for a time, and return each report's cleanup and whether it was overdue."""
    reports = []

    async def report(changed: CleanupChanged) -> None:
        reports.append((changed.cleanup, changed.is_overdue))

    with anyio.move_on_after(seconds):
        await cleanups.run(report)
    return reports
