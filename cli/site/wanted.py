"""What people want of the replicas that a pool has of others' VMs: a failover to one, or a test failover.

Rules: the request is in the replica's `failover_request`, so the next leader's machine continues
it. Each request is carried out once, under a task. A failure raises an alert and is not retried.
"""

import time
from collections.abc import Iterator
from typing import Any, Final

from cli.backup.verify import Signs
from cli.backup.work import TaskTerminal
from cli.site.failover import failover_from
from cli.site.test_failover import boot_replica
from client.errors import CliError, Failed, Interrupted
from client.output.progress import carry_out
from client.pool_client import PoolClient
from client.reports import why
from shared.protocol.ranges import DELAY_RANGE
from shared.xenapi.vm_keys import REPLICA_OF, SITE_WANTED
from shared.xenapi.work import (
    FAILOVER_WAIT_S_MAX,
    PLANNED_FAILOVER,
    TEST_FAILOVER,
    UNPLANNED_FAILOVER,
    FailoverWork,
)

FAILED: Final = "SITE_WORK_FAILED"
STEPS: Final = 4

Record = dict[str, Any]


def in_order_of_start(found: list[tuple[str, Record]]) -> Iterator[tuple[str, Record]]:
    """Yield VMs as after a power failure: lower numbers first, negative ones last, and each number after a while.

    All delays together last at most FAILOVER_WAIT_S_MAX.
    """
    before: Record | None = None
    wait_left_s = FAILOVER_WAIT_S_MAX
    for ref, record in sorted(found, key=lambda x: (int(x[1]["order"]) < 0, int(x[1]["order"]))):
        if before is not None and before["order"] != record["order"]:
            delay_s = min(DELAY_RANGE.clamp(int(before["start_delay"])), wait_left_s)
            wait_left_s -= delay_s
            time.sleep(delay_s)
        before = record
        yield ref, record


def do_what_is_wanted(client: PoolClient, work: FailoverWork) -> None:
    """Do what somebody wants of a replica.

    Raises:
        CliError: that has failed, or was broken off.
    """
    record = client.call("VM.get_record", work.vm)
    name, is_trial = record["name_label"], work.action == TEST_FAILOVER
    doing = f"Test failover of {name}" if is_trial else f"Failing over {name}"
    task = str(client.call("task.begin_work", work.id, doing))
    terminal = TaskTerminal(client, task, STEPS)
    try:
        if is_trial:
            boot_replica(client, terminal, work.vm, Signs(), work.made)
        elif work.action in {PLANNED_FAILOVER, UNPLANNED_FAILOVER}:
            _fail_over(
                client,
                terminal,
                work.vm,
                record,
                work.made,
                is_lost=work.action == UNPLANNED_FAILOVER,
            )
        else:
            raise Failed(f"{SITE_WANTED} is {work.action}, which nobody here can do")
    except Interrupted:
        raise
    except CliError as error:
        client.call("task.set_error_info", task, [FAILED, f"{name}: {why(client, error)}"])
        client.call("task.set_status", task, "failure")
        raise
    client.call("task.set_status", task, "success")
    time.sleep(work.delay_s)


def _fail_over(
    client: PoolClient, terminal: TaskTerminal, vm: str, record: Record, made: str, *, is_lost: bool
) -> None:
    source = record["other_config"].get(REPLICA_OF)
    if source:  # else whoever did this before has come so far
        with failover_from(client, terminal, source, is_lost=is_lost) as failover:
            failover.of(vm, made)
    if client.call("VM.get_power_state", vm) == "Halted":
        doing = f"Starting {record['name_label']}"
        carry_out(client, terminal, "VM.start", vm, False, False, doing=doing)
