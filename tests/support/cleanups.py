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


async def next_report(cleanups: Cleanups) -> tuple[str, bool]:
    """Run the cleanups until one is reported, and return its kind and whether it is overdue."""
    reports = []

    async def report(changed: CleanupChanged) -> None:
        reports.append((changed.cleanup.kind, changed.is_overdue))
        scope.cancel()
        await anyio.sleep_forever()

    with anyio.fail_after(120), anyio.CancelScope() as scope:
        await cleanups.run(report)
    return reports[0]
