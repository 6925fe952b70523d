"""Removes a machine from the pool permanently: the job that `pool.eject` queues.

Revoking a machine's keys cuts off its guests and, for a master, one replica of the event log. The
job therefore runs these steps on the leader's machine: evacuate the host, revoke its keys, delete
its host record, and wait until a promoted host has a replica of the event log.

Safety:
- VMs are migrated away before the keys are revoked.
- A master is removed only while all other masters have the complete event log.
- The leader's machine never removes itself. It transfers the leadership first.
- Each step checks whether it is already complete, because the next leader's machine restarts the
  job from the first step.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from pool_master.core.state.ejection import KEY_REVOCATION_PROGRESS
from pool_master.core.state.pool_record import NATS_SERVERS_KEY
from shared.process.periodic_jobs import periodic
from shared.process.retry import retry
from shared.xenapi.jobs import RemovalJob
from vmpool.client.errors import (
    ApiError,
    ClientError,
    OperationError,
    Unreachable,
    is_leader_unavailable,
)
from vmpool.client.job_queue import find_job
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.retry import (
    LEASE_WAIT_TIMEOUT_S,
    POLL_INTERVAL_S,
    TRANSFER_WAIT_TIMEOUT_S,
    assert_log_replicated,
    storage_tasks_on,
    transfer_leadership,
)
from vmpool.client.tasks import start_task
from vmpool.machine.config.plan import MASTERS, Machine, Plan, revoke, why_indispensable
from vmpool.machine.jobs.consumers import fetch_consumer_changes
from vmpool.machine.jobs.dispatcher import IDLE_POLL_INTERVAL_S
from vmpool.machine.joining.plan_store import PlanStore

# The delay until the pool learns of a new machine.
REPORT_INTERVAL_S: Final = 2.0
# A restarting master has an incomplete replica of the event log, and cannot become the leader.
MASTERS_READY_TIMEOUT_S: Final = 300.0
# A host learns within a minute that it has been promoted, and then replicates the event log.
REPLICATION_TIMEOUT_S: Final = 1_800.0
# The task's progress after the evacuation, after the host's deletion, and during replication.
EVACUATED, HOST_DELETED, REPLICATING = 0.5, 0.7, 0.8


@periodic("machines and consumers", every_s=REPORT_INTERVAL_S)
async def report_machines_periodically(client: PoolClient, store: PlanStore) -> float | None:
    """Update the pool's `machines` field from the plan, and the plan's consumers from the pool.

    Returns:
        None for the normal interval, or a longer delay in seconds if an API call fails, as when the
        client's master is not the leader.
    """
    try:
        await asyncio.to_thread(lambda: store.change(fetch_consumer_changes(client, store.read())))
        await asyncio.to_thread(report_machines, client, store)
    except ClientError:
        return IDLE_POLL_INTERVAL_S
    return None


def report_machines(client: PoolClient, store: PlanStore) -> None:
    """Update the pool's `machines` field from the plan, if it differs."""
    (pool,) = client.call("pool.get_all")
    machines, recorded = removable_machines(store.read()), client.call("pool.get_machines", pool)
    if recorded != machines:
        client.call("pool.set_machines", pool, machines)


def removable_machines(plan: Plan) -> dict[str, dict[str, str]]:
    """Return the value of the pool's `machines` field for the plan's members.

    It maps each UUID to the machine's `name`, to its number of `nats_servers`, and to `needed`: the
    reason why the machine cannot be removed, or "". `warning` is the effect of removing a master.
    """
    return {
        each.uuid: {
            "name": each.name,
            "needed": why_indispensable(plan, each),
            "warning": _removal_warning(plan) if plan.is_master(each) else "",
            NATS_SERVERS_KEY: str(plan.is_master(each) + (each.name == plan.arbiter)),
        }
        for each in plan.members
    }


def _removal_warning(plan: Plan) -> str:
    """Return the text that clients show before they remove one of the plan's masters."""
    effect = (
        "Another machine will take over that role. Keep the other masters running until the "
        "removal has finished."
        if len(plan.members) > len(plan.master_machines)
        else "No other machine can take over that role. Until a new machine joins, the pool cannot "
        "make changes while another master is down."
    )
    return f"This machine is a master and stores the event log. {effect}"


def masters_by_age(plan: Plan) -> list[str]:
    """Return the names of the masters, oldest first."""
    names = {each.master_id: each.name for each in plan.master_machines}
    return [names[leader] for leader in dict.fromkeys(plan.leading) if leader in names]


class MachineRemoval:
    """The job that removes one machine. `host_key` identifies the machine that runs the job."""

    def __init__(
        self, client: PoolClient, store: PlanStore, host_key: str, job: RemovalJob
    ) -> None:
        self._client = client
        self._store = store
        self._host_key = host_key
        self._id, self._task = job.id, job.task
        self._uuid, self._name = job.machine, job.machine_name
        self._progress = 0.0

    def run(self) -> None:
        """Remove the machine from the pool, skipping steps that an earlier leader completed.

        The machine is evacuated, its keys are revoked, and its host is deleted once its lease has
        expired. If another machine replaces it as a master, this waits until that one has the event
        log.

        Raises:
            Unreachable: the local master is no longer the leader. The next leader's machine
                continues.
            ClientError: a step has failed or timed out, or the task was cancelled.
        """
        self._progress = float(self._client.call("task.get_progress", self._task))
        plan = self._store.read()
        if machine := plan.member(self._uuid):
            self._evacuate_and_revoke(plan, machine)
        self._advance(KEY_REVOCATION_PROGRESS)
        self._retry(self._destroy_host, "its lease has expired", LEASE_WAIT_TIMEOUT_S)
        self._advance(HOST_DELETED)
        self._await_replacement()

    def _evacuate_and_revoke(self, plan: Plan, machine: Machine) -> None:
        """Migrate the machine's VMs away, and revoke its keys, which is the commit point.

        If the machine is a master, each of the two steps first waits until all other masters have
        the complete event log.

        Raises:
            Unreachable: the job ran on the machine to be removed, so the leadership was transferred
                instead of revoking the keys. The new leader's machine continues.
        """
        is_master = plan.is_master(machine)
        if is_master:  # Check first, so that VMs are not migrated in vain.
            self._await_other_replicas()
        self._evacuate()
        self._advance(EVACUATED)
        if machine == plan.member_by_host_key(self._host_key):
            self._retry(
                self._transfer_leadership, "another master is the leader", MASTERS_READY_TIMEOUT_S
            )
            raise Unreachable("another master is the leader now: its machine continues the removal")
        if is_master:
            self._await_other_replicas()
        self._assert_not_cancelled()
        # Fail while the host can still return to service.
        self._with_revocation(self._store.read())
        # This is the commit point. A leader that fails from here on may have the only record of the
        # revocation, and pass it to the other masters later.
        self._advance(KEY_REVOCATION_PROGRESS)
        self._report("revoking its keys")
        self._store.change(self._with_revocation)

    def _with_revocation(self, plan: Plan) -> Plan:
        """Return the plan with the machine revoked; raise OperationError if it is indispensable."""
        machine = plan.member(self._uuid)
        if machine is None:
            return plan
        if needed := why_indispensable(plan, machine):
            raise OperationError(needed)
        return revoke(plan, machine)

    def _await_other_replicas(self) -> None:
        """Wait until all other masters have the complete event log.

        A replica lags occasionally, and after each restart.
        """
        self._retry(
            self._assert_others_complete,
            "all other masters have the complete event log",
            MASTERS_READY_TIMEOUT_S,
        )

    def _assert_others_complete(self) -> None:
        masters = self._client.call("pool.get_masters")
        assert_log_replicated({name: masters[name] for name in masters if name != self._name})

    def _evacuate(self) -> None:
        """Migrate the VMs off the machine's host, if any, and wait for its disk transfers.

        An evacuation in progress is joined. A dead host without VMs is skipped. Cancelling the job
        also cancels the evacuation.

        Raises:
            ApiError: the evacuation has failed, or the job was cancelled.
            OperationError: the transfers did not finish in time.
        """
        host = self._host()
        if not host or self._is_dead_and_empty(host):
            return
        operations = self._client.call("host.get_current_operations", host)
        found = [task for task, kind in operations.items() if kind == "evacuate"]
        task = found[0] if found else start_task(self._client, "host.evacuate", host, NULL, 0)
        while (record := self._client.call("task.get_record", task))["status"] in {
            "pending",
            "cancelling",
        }:
            if self._is_cancelling() and record["status"] == "pending":
                self._client.call("task.cancel", task)
            self._advance(EVACUATED * float(record["progress"]))
            self._report(record["name_description"] or f"migrating the VMs off {self._name}")
            time.sleep(POLL_INTERVAL_S)
        self._assert_not_cancelled()
        if record["status"] != "success":
            raise ApiError(record["error_info"])
        with suppress(ApiError):
            self._client.call("task.destroy", task)
        # The revocation stops the agent, which would abort its transfers for clients and backups.
        idle = partial(self._assert_idle, host)
        self._retry(idle, "its disk transfers have finished", TRANSFER_WAIT_TIMEOUT_S)

    def _assert_idle(self, host: str) -> None:
        if tasks := storage_tasks_on([host], self._client):
            raise OperationError(f"{self._name} is busy with {tasks}")

    def _is_dead_and_empty(self, host: str) -> bool:
        if self._client.call("host_metrics.get_live", self._client.call("host.get_metrics", host)):
            return False
        guests = self._client.call("host.get_resident_VMs", host)
        return all(self._client.call("VM.get_is_control_domain", vm) for vm in guests)

    def _transfer_leadership(self) -> None:
        transfer_leadership(self._client, self._report)

    def _destroy_host(self) -> None:
        """Delete the machine's host, if it has one. This fails until the host's lease has expired."""
        if host := self._host():
            self._client.call("host.destroy", host)

    def _host(self) -> str:
        """Return the reference of the machine's host, or "" if it has none."""
        records = self._client.call("host.get_all_records")
        return next((ref for ref, each in records.items() if each["uuid"] == self._uuid), "")

    def _await_replacement(self) -> None:
        """After removing a master, wait until its replacement, if any, has the event log."""
        plan = self._store.read()
        removed = next((each for each in plan.machines if each.uuid == self._uuid), None)
        if removed is None or not plan.is_master(removed):
            return
        masters = masters_by_age(plan)
        if len(masters) < MASTERS:
            return
        self._advance(REPLICATING)
        assert_replicated = partial(self._assert_replicated, masters)
        condition = f"{masters[-1]} has a complete log store"
        self._retry(assert_replicated, condition, REPLICATION_TIMEOUT_S)

    def _assert_replicated(self, names: list[str]) -> None:
        """Check that the named masters have complete replicas, and the removed machine has none.

        Raises:
            OperationError: either condition is not met.
        """
        masters: Any = self._client.call("pool.get_masters")
        states = {name: masters.get(name, {}).get("log_store_state") for name in names}
        if missing := [name for name, state in states.items() if state != "complete"]:
            raise OperationError(f"the log store on {', '.join(missing)} is incomplete")
        if masters.get(self._name, {}).get("log_store_state", "none") != "none":
            raise OperationError(f"the event log still has a replica on {self._name}")

    def _retry(self, action: Callable[[], None], until: str, timeout_s: float) -> None:
        """Retry `action` until it succeeds, and raise its last error after `timeout_s`.

        Meanwhile the task's status is "waiting until " followed by `until`. Only OperationError and
        ApiError are retried. The loss of the leader or a cancellation of the job raises an error
        immediately.
        """

        def on_error(error: ClientError) -> None:
            if is_leader_unavailable(error):
                raise error
            self._report(f"waiting until {until}")
            self._assert_not_cancelled()

        errors = (OperationError, ApiError)
        retry(action, errors, timeout_s=timeout_s, delay_s=POLL_INTERVAL_S, on_error=on_error)

    def _advance(self, progress: float) -> None:
        """Raise the progress, but never lower it below the value from a previous leader.

        The pool receives the value only with the next `_report`.
        """
        self._progress = max(self._progress, progress)

    def _report(self, status: str) -> None:
        self._client.call("pool.report_ejection", self._task, self._progress, status)

    def _is_cancelling(self) -> bool:
        """Return whether the job is being cancelled. After the commit point, the result is False."""
        if self._progress >= KEY_REVOCATION_PROGRESS:
            return False
        job = find_job(self._client, self._id)
        return isinstance(job, RemovalJob) and job.is_cancelling

    def _assert_not_cancelled(self) -> None:
        if self._is_cancelling():
            raise ApiError(["TASK_CANCELLED", self._task])
