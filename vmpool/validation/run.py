"""Validates a pool: plans the checks, runs them, and returns the report (ADR 106)."""

from functools import partial
from importlib.metadata import version

from shared.backup.managed_state import OwningJob
from shared.xenapi.validation import Report, Selection
from vmpool.client.progress import Progress
from vmpool.client.settings import Target
from vmpool.validation.runner import RevocableClient, Runner


def validate(target: Target, progress: Progress, selection: Selection, job: OwningJob) -> Report:
    """Test the selected objects with real operations, and return the report.

    The overall progress and the current step go to one meter of `progress.track_task`, in the
    calling thread. Any exception in that thread, such as KeyboardInterrupt, stops all checks and
    cancels their tasks before it propagates. The caller removes the objects of `job` that remain.

    Raises:
        ClientError: The leader was lost.
    """
    with progress.track_task("Validating the pool") as meter:
        rows = Runner(partial(RevocableClient, target), job).run([], meter)
    return Report(version=version("vmpool"), checks=tuple(x for each in rows for x in each))
