"""Retries during leader changes, and the checks that maintenance operations wait for.

While a master restarts and another takes over, calls fail for several seconds.
"""

import time
from collections.abc import Callable, Container, Mapping
from typing import Any, Final

from shared.process.retry import retry
from shared.settings.ha_timeout import TIMEOUT_S_MAX
from vmpool.client.errors import ApiError, OperationError, Unreachable, is_leader_unavailable
from vmpool.client.pool_client import (
    LEADER_RETRY_DELAY_S,
    LEADER_WAIT_TIMEOUT_S,
    PoolClient,
    open_client,
)
from vmpool.client.settings import Target
from vmpool.client.tables import read_tables

POLL_INTERVAL_S: Final = 1.0
# Longer than a lease with the grace period of the longest HA timeout.
LEASE_WAIT_TIMEOUT_S: Final = TIMEOUT_S_MAX + 120.0
# The number of leader changes that one operation tolerates.
LEADER_CHANGES_MAX: Final = 5
# Long enough for the largest disks, but finite, because an unattended update must end.
TRANSFER_WAIT_TIMEOUT_S: Final = 24 * 3_600.0


def retry_on_leader_change[T](
    client: PoolClient,
    operation: Callable[[], T],
    notify: Callable[[str], object],
    *,
    changes_max: int = LEADER_CHANGES_MAX,
) -> T:
    """Return the result of `operation`, which is run again from the start after a leader change.

    Args:
        notify: Receives a message before each wait for a new leader.
        changes_max: The number of leader changes that are tolerated.

    Raises:
        ClientError: The operation failed, the leader changed too often, or no leader responded
            within LEADER_WAIT_TIMEOUT_S.
    """
    for _ in range(changes_max):
        try:
            return operation()
        except (ApiError, Unreachable) as error:
            if not is_leader_unavailable(error):
                raise
            notify(f"{error}: waiting for a leader")
            _wait_for_leader(client)
    return operation()


def _wait_for_leader(client: PoolClient) -> None:
    """Reconnect until a call succeeds. Raise the last error after LEADER_WAIT_TIMEOUT_S."""

    def reconnect() -> None:
        client.disconnect()
        client.call("pool.get_all")

    errors = (ApiError, Unreachable)
    retry(reconnect, errors, timeout_s=LEADER_WAIT_TIMEOUT_S, delay_s=LEADER_RETRY_DELAY_S)


def retry_until_success[T](
    target: Target, operation: Callable[[PoolClient], T], *, timeout_s: float, final_code: str = ""
) -> T:
    """Call `operation` in a new session every second until it succeeds, and return its result.

    `OperationError`, `ApiError` and `Unreachable` are retried.

    Raises:
        ApiError: The pool returned the error `final_code`, which is not retried.
        OperationError: The timeout expired. The message includes the last error.
    """
    errors = (OperationError, ApiError, Unreachable)

    def attempt() -> T:
        with open_client(target) as client:
            return operation(client)

    def raise_if_final(error: Exception) -> None:
        if isinstance(error, ApiError) and error.code == final_code:
            raise error

    try:
        return retry(
            attempt, errors, timeout_s=timeout_s, delay_s=POLL_INTERVAL_S, on_error=raise_if_final
        )
    except errors as error:
        raise_if_final(error)
        raise OperationError(f"timed out after {timeout_s:.0f} s: {error}") from error


def transfer_leadership(client: PoolClient, notify: Callable[[str], object], to: str = "") -> None:
    """Wait until no import or export passes through the leader, then make it step down.

    Args:
        notify: Receives a message about the transfers that are being waited for.
        to: The name of the new leader, or "" for any other master.

    Raises:
        OperationError: A transfer is still running after TRANSFER_WAIT_TIMEOUT_S.
        ApiError: No other master can become the leader.
    """
    await_transfers(lambda: _leader_transfers(client), "The leader changes", notify)
    client.call("pool.step_down_master", to)


def await_transfers(
    transfers: Callable[[], str], pending_step: str, notify: Callable[[str], object]
) -> None:
    """Poll `transfers`, which describes the running transfers, until it returns "".

    Args:
        pending_step: A clause for the delayed step in messages, such as "The leader changes".
        notify: Receives a message whenever the description changes.

    Raises:
        OperationError: A transfer is still running after TRANSFER_WAIT_TIMEOUT_S.
    """
    deadline, reported = time.monotonic() + TRANSFER_WAIT_TIMEOUT_S, ""
    while running := transfers():
        if time.monotonic() > deadline:
            raise OperationError(
                f"{pending_step} only after {running}: timed out after {TRANSFER_WAIT_TIMEOUT_S / 3_600:.0f} "
                "hours"
            )
        if running != reported:
            notify(
                f"{pending_step} after {running}; use `vmpool task cancel` to cancel the transfer"
            )
        reported = running
        time.sleep(POLL_INTERVAL_S)


def _leader_transfers(client: PoolClient) -> str:
    """Describe the imports and exports that pass through the leader; "" if there are none."""
    masters = client.call("pool.get_masters").values()
    return next((each["transfers"] for each in masters if each["transfers"]), "")


def storage_tasks_on(hosts: Container[str], client: PoolClient) -> str:
    """Return the comma-separated names of the SR tasks, such as exports, that run on the hosts.

    `hosts` has their references. The result is "" if there are no such tasks. A task without a
    name is listed by its UUID.
    """
    srs = read_tables(client, {"sr": ["current_operations"]})["sr"].values()
    tasks = client.call("task.get_all_records")
    sr_tasks = (tasks.get(task, {}) for sr in srs for task in sr["current_operations"])
    on_host = (task for task in sr_tasks if task.get("resident_on", "") in hosts)
    return ", ".join(sorted({task["name_label"] or task["uuid"] for task in on_host}))


def assert_log_replicated(masters: Mapping[str, Mapping[str, Any]]) -> None:
    """Check that each master that should store the event log has a complete replica.

    Args:
        masters: Entries of the result of `pool.get_masters`.

    Raises:
        OperationError: A log store is behind or its state is unknown, so no other master may be
            stopped.
    """
    states = {name: each.get("log_store_state") for name, each in sorted(masters.items())}
    if behind := [name for name, state in states.items() if state == "behind"]:
        raise OperationError(f"the log store on {', '.join(behind)} is incomplete")
    if "unknown" in states.values():
        raise OperationError("the NATS servers do not report which log stores are complete")


def assert_in_service(host: str, client: PoolClient) -> None:
    """Check that a host is enabled, and that its VMs have returned after maintenance.

    Args:
        host: The host's reference.

    Raises:
        OperationError: The host is still disabled, or VMs have yet to return.
    """
    record = client.call("host.get_record", host)
    if not record["enabled"]:
        raise OperationError(f"{record['name_label']} is not back in service")
    if left := [client.call("VM.get_name_label", vm) for vm in record["failback_VMs"]]:
        raise OperationError(f"{', '.join(left)} have not yet returned to {record['name_label']}")
