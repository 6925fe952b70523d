"""The job worker's command line."""

import sys
from pathlib import Path

import pytest

from vmpool.client.errors import ApiError, ClientError, Interrupted, Unreachable, UsageError
from vmpool.client.settings import Target
from vmpool.machine.jobs import worker
from vmpool.machine.jobs.dispatcher import worker_command

SERVER = "unix:/run/master.socket"


@pytest.fixture
def jobs(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Target, str]]:
    started: list[tuple[Target, str]] = []
    monkeypatch.setattr(worker, "run_job", lambda target, job, _data: started.append((target, job)))
    return started


def test_the_worker_runs_the_job_on_its_command_line(
    jobs: list[tuple[Target, str]], tmp_path: Path
) -> None:
    command = worker_command(tmp_path)
    options = [*command[command.index(worker.__name__) + 1 :], "--server", SERVER]
    options += ["--ca-file", "ca.pem"]
    assert command[0] == sys.executable
    assert worker.main([*options, "job-1"]) == 0
    ((target, job),) = jobs
    assert (target.servers, target.ca_file, job) == ((SERVER,), "ca.pem", "job-1")


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (ApiError(["SESSION_INVALID"]), 1),
        (UsageError("no password"), 2),
        (Unreachable("no master"), 3),
        (Interrupted("stopped"), 130),
    ],
)
def test_a_worker_that_cannot_finish_its_job_logs_the_reason_and_fails(
    error: ClientError,
    code: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    def fail(*_: object) -> None:
        raise error

    monkeypatch.setattr(worker, "run_job", fail)
    assert worker.main(["--data", str(tmp_path), "--server", SERVER, "job-1"]) == code
    assert capsys.readouterr().err.startswith(f"job job-1: {error}")
