"""Runs `vmpool doctor` and `vmpool support-bundle` on this machine for a master.

The commands run in separate processes, because they wait for other machines and read much data,
which must not delay the agent.
"""

import asyncio
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from shared.process.background import run_program_async
from shared.protocol.requests.diagnostics import (
    COLLECT_TIMEOUT_S,
    DIAGNOSTICS_TIMEOUT_S,
    CollectLogs,
    DiagnosticsResult,
    LogsCollected,
    RunDiagnostics,
)
from shared.xenapi.errors import OperationNotAllowed

VMPOOL_EXECUTABLE: Final = str(Path(sys.executable).with_name("vmpool"))
# The fraction of the master's timeout that a command may take.
_TIMEOUT_FRACTION: Final = 0.9


class Diagnostics:
    """Runs the diagnostic commands, with at most one instance of each at a time.

    Each command has its own lock, because masters wait longer for logs than for findings.
    """

    def __init__(self, program: Sequence[str] = (VMPOOL_EXECUTABLE,)) -> None:
        self._program = program
        self._doctor_lock, self._bundle_lock = asyncio.Lock(), asyncio.Lock()
        self._last_findings: DiagnosticsResult | None = None

    async def diagnose(self, _request: RunDiagnostics) -> DiagnosticsResult:
        """Run `vmpool doctor`, and return its findings.

        A request that arrives during a run shares that run's result, instead of waiting for a
        second run.

        Raises:
            OperationNotAllowed: the command has failed.
        """
        was_running = self._doctor_lock.locked()
        async with self._doctor_lock:
            if self._last_findings is None or not was_running:
                self._last_findings = None
                self._last_findings = await self._run_doctor()
            return self._last_findings

    async def _run_doctor(self) -> DiagnosticsResult:
        output = await self._run("doctor", "--json", master_timeout_s=DIAGNOSTICS_TIMEOUT_S)
        try:
            return DiagnosticsResult(
                findings=msgspec.json.decode(output, type=tuple[dict[str, str], ...])
            )
        except msgspec.MsgspecError as error:
            raise OperationNotAllowed(f"vmpool doctor: {error}") from error

    async def collect_logs(self, request: CollectLogs) -> LogsCollected:
        """Run `vmpool support-bundle`, and return its archive, from which secrets are removed.

        The archive contains the machine's status (tar.bz2) if `request.is_status`, and otherwise
        its logs (tar.gz).

        Raises:
            OperationNotAllowed: the command has failed.
        """
        with tempfile.TemporaryDirectory(prefix="vmpool-logs-") as directory:
            option, name = ("--only-logs", "logs.tar.gz")
            if request.is_status:
                option, name = ("--only-machine", "status.tar.bz2")
            file = Path(directory) / name
            arguments = ("support-bundle", option, str(file))
            async with self._bundle_lock:
                await self._run(*arguments, master_timeout_s=COLLECT_TIMEOUT_S)
            return LogsCollected(archive=file.read_bytes())

    async def _run(self, *arguments: str, master_timeout_s: float) -> str:
        """Run a `vmpool` subcommand, and return its standard output.

        The command is limited to 90 % of `master_timeout_s`. Its exit code is ignored.

        Raises:
            OperationNotAllowed: the command printed nothing to standard output, which means that it
                has failed.
        """
        result = await run_program_async(
            (*self._program, *arguments), timeout_s=_TIMEOUT_FRACTION * master_timeout_s
        )
        if not result.stdout:
            raise OperationNotAllowed(f"vmpool {arguments[0]}: {result.stderr.strip()}")
        return result.stdout
