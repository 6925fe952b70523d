"""The attempts of a validation's job."""

from contextlib import nullcontext
from typing import Any

import pytest

from shared.xenapi.jobs import JobStatus, ValidationJob
from shared.xenapi.validation import Report
from tests.unit.vmpool.cli.xe.fake_pool import TARGET
from vmpool.client.errors import OperationError
from vmpool.validation import job


class CleanPool:
    """A pool without objects of a validation, which records the steps of the job."""

    def __init__(self) -> None:
        self.steps: set[str] = set()

    def call(self, method: str, *_parameters: Any) -> dict[str, str]:
        """Record an API call."""
        self.steps.add(method)
        return {}

    def validate(self, *_arguments: Any) -> Report:
        """Record a run of the checks."""
        self.steps.add("checks")
        return Report(version="1")


@pytest.mark.parametrize(("interruptions", "is_run"), [(2, True), (3, False)])
def test_after_three_interruptions_a_validation_only_cleans_up(
    monkeypatch: pytest.MonkeyPatch, interruptions: int, *, is_run: bool
) -> None:
    pool = CleanPool()
    monkeypatch.setattr(job, "open_client", lambda _target: nullcontext(pool))
    monkeypatch.setattr(job, "validate", pool.validate)
    queued = ValidationJob(
        id="x", name="x", lane="x", status=JobStatus.RUNNING, task="x", attempts=interruptions
    )
    with nullcontext() if is_run else pytest.raises(OperationError, match="interrupted 3 times"):
        job.run_validation_job(TARGET, queued)
    assert {"pool.begin_validation", "pool.get_validation_objects"} <= pool.steps
    assert ("checks" in pool.steps) is is_run
