"""A cleanup that fails or hangs is reported once, and so is its end."""

from pathlib import Path

import anyio

from host_agent.shell.incoming_migration.firewall import MigrationPorts
from host_agent.shell.ports.cleanups import OVERDUE_AFTER_S, Cleanups
from host_agent.shell.transfers.staging_files import StagingFiles
from shared.protocol.cleanups import Cleanup, CleanupKind
from tests.support.cleanups import next_report, reports_within
from vmpool.simulator.world.virtual_time import virtual

THAW = Cleanup(kind=CleanupKind.THAW, vm_uuid="a")
OTHER = Cleanup(kind=CleanupKind.THAW, vm_uuid="b")


@virtual
async def test_a_step_is_retried_until_it_succeeds_while_another_hangs() -> None:
    cleanups, works_at = Cleanups(), anyio.current_time() + 5 * OVERDUE_AFTER_S

    async def step() -> None:
        if anyio.current_time() < works_at:
            raise OSError("busy")

    cleanups.retry(OTHER, anyio.sleep_forever)
    cleanups.retry(THAW, step)
    assert await reports_within(cleanups) == [(OTHER, True), (THAW, True), (THAW, False)]


@virtual
async def test_a_short_failure_is_not_reported() -> None:
    cleanups = Cleanups()
    for cleanup in (THAW, OTHER):
        with cleanups.attempt(cleanup):
            raise OSError("busy")
    with cleanups.attempt(THAW):
        pass
    assert await reports_within(cleanups) == [(OTHER, True)]


@virtual
async def test_a_step_that_is_queued_during_the_last_attempt_still_runs() -> None:
    cleanups = Cleanups()

    async def step() -> None:
        cleanups.retry(THAW, anyio.sleep_forever)

    cleanups.retry(THAW, step)
    assert await reports_within(cleanups) == [(THAW, True)]


async def test_the_migration_ports_are_closed_when_nftables_works_again(tmp_path: Path) -> None:
    cleanups, rules = Cleanups(), tmp_path / "missing/rules"
    await MigrationPorts(("sh", "-c", f"cat >{rules}"), cleanups=cleanups).apply_rules()
    rules.parent.mkdir()
    assert await next_report(cleanups) == ("migration_firewall", False)
    assert rules.read_text()


@virtual
async def test_a_new_agent_reports_only_the_first_success_of_a_routine_step() -> None:
    """The previous agent may have reported the step, and was restarted after the repair."""
    cleanups, firewall = Cleanups(), Cleanup(kind=CleanupKind.MIGRATION_FIREWALL)
    for expected in ([(firewall, False)], []):
        with cleanups.attempt(firewall):
            pass
        assert await reports_within(cleanups) == expected


async def test_a_staging_directory_that_cannot_be_deleted_is_reported(tmp_path: Path) -> None:
    cleanups = Cleanups()
    async with StagingFiles(tmp_path, "host", cleanups=cleanups).create(None, reserve=0) as file:
        file.path.parent.symlink_to(file.path.parent.rename(tmp_path / "moved"))
    assert await next_report(cleanups) == ("delete_staging", True)
