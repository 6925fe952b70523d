"""Commands that a master requests on a host's machine, which run alongside the agent."""

import asyncio
import os
from pathlib import Path

import pytest

from host_agent.shell import diagnostics
from host_agent.shell.diagnostics import Diagnostics
from shared.protocol.requests.diagnostics import (
    CollectLogs,
    ReadPackageStatus,
    ReadServiceLog,
    RunDiagnostics,
)
from shared.xenapi.errors import OperationNotAllowed


def commands_of(collect: str) -> Diagnostics:
    """Return that of a machine where nothing is wrong, and `collect` collects the logs."""
    program = ("bash", "-c", collect, "vmpool")
    return Diagnostics(Path(), program=program, report_program=("bash", "-c", "echo {}"))


async def test_a_host_reports_its_problems_during_a_log_download(
    tmp_path: Path,
) -> None:
    gate = tmp_path / "gate"
    os.mkfifo(gate)
    commands = commands_of(f'read -r said <"{gate}"; echo "$said" >"$3"; echo "$3"')
    async with asyncio.TaskGroup() as group:
        logs = group.create_task(commands.collect_logs(CollectLogs()))
        await asyncio.sleep(0)
        assert (await commands.diagnose(RunDiagnostics())).findings == ()
        assert not logs.done()
        await asyncio.to_thread(gate.write_text, "logs\n")
    assert logs.result().archive == b"logs\n"


async def test_concurrent_requests_share_the_result_of_one_check(
    tmp_path: Path,
) -> None:
    runs = tmp_path / "runs"
    commands = Diagnostics(Path(), report_program=("bash", "-c", f'echo run >>"{runs}"; echo {{}}'))
    one, other = await asyncio.gather(*(commands.diagnose(RunDiagnostics()) for _ in range(2)))
    assert one is other
    await commands.diagnose(RunDiagnostics())
    assert runs.read_text() == "run\nrun\n"


@pytest.mark.parametrize(
    ("script", "timeout_s", "why"),
    [("exec sleep 600", 0.1, "no result within"), ("echo hunter2 >&2", 600, "internal error")],
)
async def test_a_report_that_hangs_or_crashes_is_answered_without_its_output(
    monkeypatch: pytest.MonkeyPatch, script: str, timeout_s: float, why: str
) -> None:
    monkeypatch.setattr(diagnostics, "DIAGNOSTICS_TIMEOUT_S", timeout_s)
    commands = Diagnostics(Path(), report_program=("bash", "-c", script))
    (finding,) = (await commands.diagnose(RunDiagnostics())).findings
    status = await commands.read_package_status(ReadPackageStatus())
    log = await commands.read_service_log(ReadServiceLog(service="libvirtd"))
    assert (finding["level"], status.reboot_reasons) == ("error", None)
    assert all(why in x and "hunter2" not in x for x in (finding["text"], status.error, log.error))


async def test_a_master_cannot_read_the_log_of_any_other_service() -> None:
    assert (await commands_of("").read_service_log(ReadServiceLog(service="ssh"))).error


async def test_incomplete_logs_are_not_returned() -> None:
    commands = commands_of('echo half >"$3"; echo "the disk is full" >&2; exit 1')
    with pytest.raises(OperationNotAllowed, match="the disk is full"):
        await commands.collect_logs(CollectLogs())
