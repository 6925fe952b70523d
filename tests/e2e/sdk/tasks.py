"""Waits for tasks through the XenAPI SDK."""

from typing import Any

from tests.support.pool import until


def ended(xenapi: Any, task: str) -> dict[str, Any]:
    """Wait for the end of a task and give its record."""

    def finished() -> dict[str, Any] | None:
        record: dict[str, Any] = xenapi.task.get_record(task)
        return None if record["status"] in {"pending", "cancelling"} else record

    record = until(finished, what="the task ends")
    assert record is not None
    return record
