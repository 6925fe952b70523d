"""The program that answers one of a master's questions about a host's machine.

The agent runs it with its data directory and the request as arguments. It prints the response as
JSON, without secrets. Agents start it by the name of this module, also after an update has replaced
the package, so the name and the arguments must not change.

See docs/design/monitoring.md#reports-of-hosts.
"""

import os
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from shared.process.programs import run_program
from shared.protocol.requests.diagnostics import (
    LINE_CHARACTERS_MAX,
    LOG_CHARACTERS_MAX,
    LOG_LINES_MAX,
    DiagnosticsResult,
    PackageStatus,
    ReadPackageStatus,
    ReadServiceLog,
    RunDiagnostics,
    ServiceLog,
)
from vmpool.cli.log.redaction import Redactor
from vmpool.client.settings import MACHINE_DIRECTORY, is_up_directory

JOURNAL_TIMEOUT_S: Final = 20.0
# The agent's lease renewals and the guests come first.
NICENESS: Final = 10
# `vmpool up` gives each host the directory POOL/HOST, with this data directory below it.
_AGENT_DATA: Final = "var/lib/vmpool/agent"
_TRIAL_FINDING: Final = {
    "level": "warning",
    "text": "this host belongs to a trial pool (`vmpool up`), so it has no installation to check",
    "advice": "for production, install the package, and run `vmpool pool init`",
}

Request = RunDiagnostics | ReadPackageStatus | ReadServiceLog


def respond(request: Request, data: Path) -> DiagnosticsResult | PackageStatus | ServiceLog:
    """Return the response to a request, for the host whose agent has the data directory `data`."""
    trial_host = _trial_host_directory(data)
    redactor = Redactor([MACHINE_DIRECTORY, *([trial_host.parent] if trial_host else [])])
    if isinstance(request, ReadServiceLog):
        service = request.service
        log = _read_trial_log(trial_host, service) if trial_host else _read_journal(service)
        return ServiceLog(text=_redact_log(log.text, redactor), error=redactor.text(log.error))
    if isinstance(request, ReadPackageStatus):
        from vmpool.machine.doctor.updates import package_status

        status = package_status()
        return replace(status, error=redactor.text(status.error))
    if trial_host:
        return DiagnosticsResult(findings=(_TRIAL_FINDING,))
    from vmpool.machine.doctor.examination import examine

    findings = ({key: redactor.text(x) for key, x in asdict(each).items()} for each in examine())
    return DiagnosticsResult(findings=tuple(findings))


def _trial_host_directory(data: Path) -> Path | None:
    """Return the directory of a host of `vmpool up`, or None for any other host."""
    host = Path(str(data).removesuffix(_AGENT_DATA))
    return host if host != data and host.name and is_up_directory(host.parent) else None


def _read_journal(service: str) -> ServiceLog:
    options = ("--no-pager", "--quiet", "--utc", "--no-hostname", "--output=short-iso")
    argv = ("journalctl", *options, f"--lines={LOG_LINES_MAX}", f"--unit={service}")
    done = run_program(argv, timeout_s=JOURNAL_TIMEOUT_S, errors="replace")
    if done.returncode:
        return ServiceLog(error=f"journalctl failed: {done.stderr.strip()}")
    return ServiceLog(text=done.stdout)


def _read_trial_log(host: Path, service: str) -> ServiceLog:
    logs = host.parent / "logs"
    if service != "vmpool-agent":
        return ServiceLog(
            error=f"a host of `vmpool up` has only an agent; the pool's other logs are in {logs}"
        )
    try:
        with (logs / f"{host.name}.log").open("rb") as file:
            # One more character than the limit, so that the incomplete first line is dropped.
            file.seek(max(0, file.seek(0, os.SEEK_END) - LOG_CHARACTERS_MAX - 1))
            return ServiceLog(text=file.read(LOG_CHARACTERS_MAX + 1).decode("ascii", "replace"))
    except OSError as error:
        return ServiceLog(error=str(error))


def _redact_log(text: str, redactor: Redactor) -> str:
    """Return the end of a log without secrets.

    The text is cut only between lines and words, because a part of a secret is not recognized. Long
    lines are cut before the search for secrets, whose duration grows faster than their length.
    """
    if len(text) > LOG_CHARACTERS_MAX:
        text = text[-LOG_CHARACTERS_MAX:].partition("\n")[2]
    return redactor.text("\n".join(map(_shorten, text.split("\n"))))


def _shorten(line: str) -> str:
    if len(line) <= LINE_CHARACTERS_MAX:
        return line
    # Close a quoted value, so that all of its words still count as the value of its key.
    return line[:LINE_CHARACTERS_MAX].rpartition(" ")[0] + ' …"'


if __name__ == "__main__":
    os.nice(NICENESS)
    response = respond(msgspec.json.decode(sys.argv[2], type=Request), Path(sys.argv[1]))
    sys.stdout.buffer.write(msgspec.json.encode(response))
