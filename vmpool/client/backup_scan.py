"""Has the pool read a backup store, so that a confirmation counts the backups that it really has."""

from contextlib import suppress
from time import monotonic
from typing import Final

from vmpool.client.alerts import describe_error
from vmpool.client.errors import ApiError, ClientError, OperationError
from vmpool.client.pool_client import PoolClient
from vmpool.client.tasks import start_task, wait_for_task

SCAN_TIMEOUT_S: Final = 120.0


def scan_store(client: PoolClient, schedule: str) -> str:
    """Update the pool's records from a schedule's store, and return why that failed, or ""."""
    deadline, task = monotonic() + SCAN_TIMEOUT_S, ""

    def enforce_deadline(share: float, remark: str = "") -> None:
        if monotonic() >= deadline:
            raise OperationError(f"the scan has not finished within {SCAN_TIMEOUT_S:.0f} s")

    try:
        task = start_task(client, "VM_backup.scan", schedule)
        wait_for_task(client, task, enforce_deadline)
    except ApiError as error:
        return describe_error(client, error).rstrip(".")
    except OperationError as error:
        with suppress(ClientError):
            client.call("task.cancel", task)
        return str(error)
    return ""
