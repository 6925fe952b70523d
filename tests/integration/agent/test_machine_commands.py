"""Commands that a master requests on a host's machine, which run alongside the agent."""

import asyncio
import os
from pathlib import Path

import pytest

from host_agent.shell.diagnostics import Diagnostics
from shared.protocol.requests.diagnostics import CollectLogs, RunDiagnostics
from shared.xenapi.errors import OperationNotAllowed


def commands_of(collect: str) -> Diagnostics:
    """Return that of a machine where nothing is wrong, and `collect` collects the logs."""
    program = f'case $1 in doctor) echo "[]" ;; *) {collect} ;; esac'
    return Diagnostics(("bash", "-c", program, "vmpool"))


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
    commands = Diagnostics(("bash", "-c", f'echo run >>"{runs}"; echo "[]"', "vmpool"))
    one, other = await asyncio.gather(*(commands.diagnose(RunDiagnostics()) for _ in range(2)))
    assert one is other
    await commands.diagnose(RunDiagnostics())
    assert runs.read_text() == "run\nrun\n"


async def test_incomplete_logs_are_not_returned() -> None:
    commands = commands_of('echo half >"$3"; echo "the disk is full" >&2; exit 1')
    with pytest.raises(OperationNotAllowed, match="the disk is full"):
        await commands.collect_logs(CollectLogs())
