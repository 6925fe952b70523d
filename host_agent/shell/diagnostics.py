"""Answers a master's requests for this machine's findings, package updates and logs.

The work runs in separate processes, because it waits for other machines and reads much data, which
must not delay the agent.

The processes have a low priority, and equal requests share one. A call fails after 40 s, and a
request for logs only selects one of six services.

See docs/design/monitoring.md#reports-of-hosts.
"""

import asyncio
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
import structlog

from shared.process.background import run_program_async
from shared.process.own_python import PYTHON_COMMAND
from shared.protocol.requests.diagnostics import (
    COLLECT_TIMEOUT_S,
    DIAGNOSTICS_TIMEOUT_S,
    SERVICES,
    CollectLogs,
    DiagnosticsResult,
    LogsCollected,
    PackageStatus,
    ReadPackageStatus,
    ReadServiceLog,
    RunDiagnostics,
    ServiceLog,
)
from shared.xenapi.errors import OperationNotAllowed

T = TypeVar("T")

VMPOOL_EXECUTABLE: Final = str(Path(sys.executable).with_name("vmpool"))
REPORT_COMMAND: Final = (*PYTHON_COMMAND, "-m", "vmpool.cli.log.host_report")
# The fraction of the master's timeout that a command may take.
_TIMEOUT_FRACTION: Final = 0.9

log = structlog.get_logger(__name__)


class Diagnostics:
    """Runs the diagnostic commands, with at most one instance of each at a time.

    Each command has its own lock, so that the logs can be read while the checks hang.
    """

    def __init__(
        self,
        data: Path,
        *,
        program: Sequence[str] = (VMPOOL_EXECUTABLE,),
        report_program: Sequence[str] = REPORT_COMMAND,
    ) -> None:
        self._program, self._report_command = program, (*report_program, str(data))
        self._locks = defaultdict[object, asyncio.Lock](asyncio.Lock)
        self._bundle_lock = asyncio.Lock()
        # The responses of the last runs, by request.
        self._responses: dict[object, Any] = {}

    async def diagnose(self, request: RunDiagnostics) -> DiagnosticsResult:
        """Return the findings of `vmpool doctor`, or one that reports its failure."""

        def failure(why: str) -> DiagnosticsResult:
            text, advice = f"the checks failed: {why}", "run `vmpool doctor` on the machine itself"
            return DiagnosticsResult(findings=({"level": "error", "text": text, "advice": advice},))

        return await self._report(request, DiagnosticsResult, failure)

    async def read_package_status(self, request: ReadPackageStatus) -> PackageStatus:
        """Return the pending package updates, and the reasons for a reboot."""
        return await self._report(request, PackageStatus, lambda why: PackageStatus(error=why))

    async def read_service_log(self, request: ReadServiceLog) -> ServiceLog:
        """Return the end of a service's log."""
        if request.service not in SERVICES:
            return ServiceLog(error="the host does not know this service")
        return await self._report(request, ServiceLog, lambda why: ServiceLog(error=why))

    async def _report(self, request: object, kind: type[T], failure: Callable[[str], T]) -> T:
        """Run the report program, and return its response, or `failure` of the reason.

        A request that arrives during a run shares that run's result, instead of waiting for a
        second run.
        """
        was_running = self._locks[request].locked()
        async with self._locks[request]:
            if request not in self._responses or not was_running:
                self._responses.pop(request, None)
                argv = (*self._report_command, msgspec.json.encode(request).decode())
                timeout_s = _TIMEOUT_FRACTION * DIAGNOSTICS_TIMEOUT_S
                done = await run_program_async(argv, timeout_s=timeout_s)
                try:
                    self._responses[request] = msgspec.json.decode(done.stdout, type=kind)
                except msgspec.DecodeError:
                    # Secrets have not been removed from the error output, so it is only logged.
                    log.warning("diagnostics.failed", request=str(request), why=done.stderr)
                    self._responses[request] = failure(
                        f"no result within {timeout_s:.0f} seconds"
                        if done.stderr == "timed out"
                        else "internal error, see the log of vmpool-agent"
                    )
            response: T = self._responses[request]
            return response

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
            argv = (*self._program, "support-bundle", option, str(file))
            async with self._bundle_lock:
                done = await run_program_async(
                    argv, timeout_s=_TIMEOUT_FRACTION * COLLECT_TIMEOUT_S
                )
            if not done.stdout:
                raise OperationNotAllowed(f"vmpool support-bundle: {done.stderr.strip()}")
            return LogsCollected(archive=file.read_bytes())
