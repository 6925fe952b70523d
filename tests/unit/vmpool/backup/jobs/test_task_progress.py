"""Progress reports of jobs that run without a terminal."""

import pytest

from vmpool.backup.jobs.task_progress import StepProgress
from vmpool.client.progress import BackgroundProgress, Notice


def test_each_transfer_counts_as_one_step_and_the_total_stays_below_one() -> None:
    reports: list[tuple[float, int]] = []
    progress = StepProgress(lambda *x: reports.append(x), steps=2)
    for description in ("Copying", "Sending"):
        with progress.track_transfer(description) as on_transfer:
            on_transfer(50, 100)
            on_transfer(100, 100)
    assert reports == [(0.25, 50), (0.5, 100), (0.75, 150), (0.99, 200)]


def test_a_job_logs_warnings_and_status_changes_without_control_characters(
    capsys: pytest.CaptureFixture[str],
) -> None:
    progress = BackgroundProgress()
    progress.notify("web: 1 GiB", Notice.RESULT)
    progress.notify("skipped\x1b[2J", Notice.WARNING)
    with progress.track_task("Starting") as meter:
        for status in ("", "waiting", "waiting"):
            meter(0.0, status)
    output = capsys.readouterr()
    warning, status = output.err.splitlines()
    assert warning.startswith("skipped")
    assert "\x1b" not in warning
    assert (output.out, status) == ("", "Starting: waiting")
