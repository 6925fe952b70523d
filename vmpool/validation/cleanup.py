"""Removes everything that validations have created in the pool.

A dead worker leaves operations in flight, which can still create a disk or start a guest. Any
deletion can hang on a stalled SR, or fail on a dead host.

The cleanup therefore works in rounds. Each round asks the pool what is left, cancels the tasks of
earlier workers, and begins the next step for each object without waiting for it. After repeated
failures, an object is left for a later cleanup, so that it does not delay the others.

Safety: only objects that the pool has recorded as a validation's are deleted (I36). A VM is
destroyed without its disks, so a disk that a user has attached to it is never deleted.
"""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from vmpool.client.alerts import describe_error
from vmpool.client.errors import ApiError, ignore_deleted, is_leader_unavailable
from vmpool.client.pool_client import PoolClient
from vmpool.client.tasks import start_task

TIMEOUT_S: Final = 180.0
POLL_INTERVAL_S: Final = 0.5
# The number of failed steps after which an object is left for a later cleanup.
FAILURES_MAX: Final = 4
RETRY_DELAY_S: Final = 2.0
_NOUNS: Final = {"VM": "VM", "VDI": "disk", "network": "network", "task": "operation"}


def remove_validation_objects(client: PoolClient) -> list[tuple[str, str]]:
    """Remove the objects of all validations, and return (name, reason) for each that remains.

    Raises:
        ClientError: The leader was lost.
    """
    cleanup, deadline = _Cleanup(client), time.monotonic() + TIMEOUT_S
    while cleanup.advance() and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S)
    return cleanup.describe_leftovers()


class _Cleanup:
    """The state of one cleanup between its rounds."""

    def __init__(self, client: PoolClient) -> None:
        self._client = client
        # By object: the task of its current step, its number of failed steps, and its last error
        # with the time of the next attempt.
        self._steps: dict[str, str] = {}
        self._failures = Counter[str]()
        self._errors: dict[str, ApiError] = {}
        self._retry_at: dict[str, float] = {}

    def advance(self) -> bool:
        """Run one round, and return whether another round can achieve something."""
        for ref, task in [*self._steps.items()]:
            with self._recording_failure(ref):
                self._finish_step(ref, task)
        objects = self._objects()
        tasks = [ref for ref, name in objects.items() if name == "task"]
        for task in tasks:
            # Many operations cannot be cancelled. They end by themselves.
            with self._recording_failure(task):
                self._client.call("task.cancel", task)
        idle = [ref for ref in objects if ref not in self._steps and ref not in tasks]
        due = [ref for ref in idle if self._failures[ref] < FAILURES_MAX]
        has_begun = [self._begin_step(objects[ref], ref) for ref in due]
        return bool(tasks or self._steps or any(has_begun))

    def _objects(self) -> dict[str, str]:
        """Return the class of each remaining object, without the tasks of this cleanup."""
        found = self._client.call("pool.get_validation_objects")
        return {ref: name for ref, name in found.items() if ref not in self._steps.values()}

    def _begin_step(self, class_name: str, ref: str) -> bool:
        """Power off or destroy an object. Return False if it must wait for the removal of a VM."""
        if time.monotonic() < self._retry_at.get(ref, 0.0):
            return True
        with self._recording_failure(ref):
            record = self._client.call(f"{class_name}.get_record", ref)
            if class_name != "VM" and (record.get("VBDs") or record.get("VIFs")):
                return False
            if record.get("blocked_operations"):
                self._client.call("VM.set_blocked_operations", ref, {})
            is_up = record.get("power_state", "Halted") != "Halted" and not record["is_a_snapshot"]
            method = "VM.hard_shutdown" if is_up else f"{class_name}.destroy"
            self._steps[ref] = start_task(self._client, method, ref)
        return True

    def _finish_step(self, ref: str, task: str) -> None:
        """Forget the object's step if it has ended, and raise its ApiError if it has failed."""
        del self._steps[ref]
        record = self._client.call("task.get_record", task)
        if record["status"] in {"pending", "cancelling"}:
            self._steps[ref] = task
            return
        self._client.call("task.destroy", task)
        if record["status"] != "success":
            raise ApiError(list(record["error_info"]))

    @contextmanager
    def _recording_failure(self, ref: str) -> Iterator[None]:
        try:
            yield
        except ApiError as error:
            if is_leader_unavailable(error):
                raise
            self._failures[ref] += 1
            self._errors[ref], self._retry_at[ref] = error, time.monotonic() + RETRY_DELAY_S

    def describe_leftovers(self) -> list[tuple[str, str]]:
        """Return the name of each remaining object, and the reason why it remains."""
        leftovers = []
        for ref, class_name in self._objects().items():
            if ref in self._steps or class_name == "task":
                reason = f"it is still busy after {TIMEOUT_S:.0f} s"
            elif error := self._errors.get(ref):
                reason = describe_error(self._client, error)
            else:
                reason = "a VM that could not be removed still uses it"
            with ignore_deleted(ref):
                name = self._client.call(f"{class_name}.get_name_label", ref)
                leftovers.append((f"{_NOUNS[class_name]} {name}", reason))
        return leftovers
