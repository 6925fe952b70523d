"""Clients fall back to the calls that a leader with release 0.2.0 knows."""

from unittest.mock import Mock

from vmpool.backup.jobs.task_progress import TaskProgress
from vmpool.client.errors import ApiError
from vmpool.client.hardware_version import latest_hardware_version


def test_the_latest_hardware_version_is_that_of_the_release() -> None:
    client = Mock(call=Mock(side_effect=ApiError(["MESSAGE_METHOD_UNKNOWN"])))
    assert latest_hardware_version(client) == "2"


def test_a_backup_reports_its_progress_without_bytes() -> None:
    call = Mock(side_effect=[ApiError(["MESSAGE_PARAMETER_COUNT_MISMATCH"]), ""])
    TaskProgress(Mock(call=call), "task").advance("disk", 0.5, 1_024)
    call.assert_called_with("task.set_progress", "task", 0.5)
