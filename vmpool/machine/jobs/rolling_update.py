"""Rolling update: installs a new version on one machine at a time while VMs keep running.

An installation restarts the machine's agent, master and nats-server. That must neither stop guests
nor cost the event log its quorum, and the update must survive the restart of the machine that
coordinates it.

Each machine goes through these steps:

1. Evacuate its host or, for an in-place update, extend the hosts' grace period instead.
2. Wait for its disk transfers, and transfer the leadership if it is the leader.
3. Install the version, and wait until the machine has resumed its roles.
4. Enable its host, and wait for the evacuated VMs to return.

Safety:
- The progress is stored only in the pool. The next leader's machine can therefore continue, and an
  update to the older version is a rollback.
- No machine's update starts while a replica of the event log is incomplete.
- The update stops at the first failure, and returns the affected host to service.
- The leader is updated last, because a newer master becomes the leader only when no older master is
  alive.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

from pool_master.core.hosts.update_order import LEADER_STATE, Machine, machines_in_update_order
from shared.settings.definitions import EVACUATED_FOR_UPDATE, RESTARTS_UNTIL
from shared.settings.ha_timeout import PLANNED_RESTART_S
from vmpool.client.errors import ApiError, ClientError, Interrupted, OperationError
from vmpool.client.pool_client import NULL, PoolClient, open_client
from vmpool.client.progress import Notice, Progress
from vmpool.client.retry import (
    assert_in_service,
    assert_log_replicated,
    await_transfers,
    retry_until_success,
    storage_tasks_on,
    transfer_leadership,
)
from vmpool.client.settings import Target
from vmpool.client.tasks import run_task, wait_for_task

INSTALL_TIMEOUT_S: Final = 1_800.0
READY_TIMEOUT_S: Final = 300.0
# A failed update may have stopped the machine's master, so allow time for a leader election.
ELECTION_TIMEOUT_S: Final = 60.0
# After this time, VMs that have not returned stay where they are. The next evacuation needs the
# same capacity either way.
VM_RETURN_TIMEOUT_S: Final = 900.0
NOT_LEADER: Final = "HOST_IS_SLAVE"

T = TypeVar("T")


class RollingUpdate:
    """Updates the pool's machines to `version`, calling `install` for one at a time.

    With `in_place`, hosts are not evacuated, and their guests keep running while the agent
    restarts. `allow_overcommit` is passed to `host.evacuate`.
    """

    def __init__(
        self,
        target: Target,
        version: str,
        install: Callable[[Machine], None],
        progress: Progress,
        *,
        in_place: bool,
        allow_overcommit: bool = False,
    ) -> None:
        self._target = target
        self._version = version
        self._install = install
        self._progress = progress
        self._in_place = in_place
        self._allow_overcommit = allow_overcommit

    def run(self) -> None:
        """Update all machines that run another version.

        Hosts that an interrupted update left evacuated are returned to service. With `in_place`,
        the extended grace period is ended afterwards, even after a failure.

        Raises:
            ClientError: a machine could not be updated. The remaining machines are unchanged.
        """
        try:
            self._update_all()
        finally:
            if self._in_place:
                with suppress(ClientError):  # The extension also expires automatically.
                    extend_grace_period(self._target, 0)

    def _update_all(self) -> None:
        while machine := self._next_machine():
            if not machine.is_at_version(self._version):
                installed = " and ".join(sorted(machine.versions - {self._version})) or "unknown"
                self._progress.notify(
                    f"{machine.name}: {installed} to {self._version}", Notice.RESULT
                )
                try:
                    machine = self._update(machine)
                except ClientError:
                    if not self._in_place and (machine.is_enabled or machine.is_evacuated):
                        self._recover_after_failure(machine)
                    raise
            if machine.is_evacuated:
                self._return_to_service(machine)

    def _next_machine(self) -> Machine | None:
        """Return the next machine to update or re-enable, or None if all are done.

        This first waits up to READY_TIMEOUT_S until all replicas of the event log are complete. The
        order is computed each time, because the leader may have changed.
        """
        machines = self._retry(_fetch_machines_if_replicated)
        return next(
            (x for x in machines if x.is_evacuated or not x.is_at_version(self._version)), None
        )

    def _update(self, machine: Machine) -> Machine:
        """Install the version on a machine, wait until it runs it, and return its new state.

        First its host is evacuated or, with `in_place`, the grace period is extended. The host's
        disk transfers are awaited, and a leader tries to transfer the leadership.
        """
        if machine.host and not self._in_place:
            with open_client(self._target) as client:
                self._evacuate(client, machine)
        if machine.host:
            # The restart of the agent would abort its transfers for clients and other hosts.
            running_transfers = partial(self._retry, partial(storage_tasks_on, machine.host))
            await_transfers(running_transfers, f"{machine.name} is updated", self._progress.notify)
        if self._in_place:
            # The agent may be slow to restart, or this may be the only master.
            extend_grace_period(self._target, int(time.time() + INSTALL_TIMEOUT_S))
            self._retry(assert_grace_period_extended)
        if machine.state == LEADER_STATE:
            # Transfer the leadership if possible, so that no host misses a lease renewal.
            with open_client(self._target) as client, suppress(ApiError):
                transfer_leadership(client, self._progress.notify)
        self._install(machine)
        return self._retry(partial(self._check_updated, machine))

    def _evacuate(self, client: PoolClient, machine: Machine) -> None:
        host = machine.host
        # Fail before changing anything. Usually no other host has enough memory, or a disk is local
        # to this host.
        client.call("host.assert_can_evacuate", host, self._allow_overcommit)
        # A host that was already disabled stays disabled after the update.
        if machine.is_enabled and not machine.is_evacuated:
            client.set_other_config_key("host", host, EVACUATED_FOR_UPDATE.key, "true")
        label = f"Moving all VMs off {machine.name}"
        try:
            arguments = (host, NULL, 0, self._allow_overcommit)
            run_task(client, self._progress, "host.evacuate", *arguments, label=label)
        except Interrupted as interrupted:
            with open_client(self._target) as new_client:
                _stop_evacuation(new_client, host)
            raise Interrupted(f"stopped while {machine.name} was being evacuated") from interrupted

    def _check_updated(self, before: Machine, client: PoolClient) -> Machine:
        """Return the machine's new state after its update.

        Raises:
            OperationError: it does not yet run the new version, has not resumed its roles or sends
                no heartbeats, or a replica of the event log is incomplete.
        """
        current = next(
            (x for x in _fetch_machines_if_replicated(client) if x.address == before.address), None
        )
        if current is None or bool(current.state) != bool(before.state):
            raise OperationError(f"{before.name} has not resumed its previous roles")
        if not current.is_at_version(self._version):
            raise OperationError(
                f"{before.name} still has {' and '.join(sorted(current.versions))}"
            )
        if current.host:
            _assert_live(current, client)
        return current

    def _recover_after_failure(self, before: Machine) -> None:
        """Return a host to service after its update has failed, or warn that it stays disabled.

        If the local master is no longer the leader, the host is left to the new leader. No
        ClientError is raised.
        """
        try:
            assert_live = partial(_assert_live, before)
            retry_until_success(
                self._target, assert_live, timeout_s=ELECTION_TIMEOUT_S, final_code=NOT_LEADER
            )
            self._return_to_service(before)
        except ClientError as error:
            if isinstance(error, ApiError) and error.code == NOT_LEADER:
                # This process may call only its own master, and the installation waits for its
                # exit.
                self._progress.notify(
                    f"{before.name}: the new leader continues the update", Notice.RESULT
                )
                return
            self._progress.notify(
                f"{before.name} is out of service, and its VMs are on other hosts: {error}. Once "
                f"it works again, resume the update; `vmpool host enable {before.name}` only "
                "allows VMs to start on it again",
                Notice.WARNING,
            )

    def _return_to_service(self, machine: Machine) -> None:
        """Enable a host, wait for its VMs to return, and clear its EVACUATED_FOR_UPDATE mark.

        A VM that a user has migrated or stopped in the meantime does not return. Exceeding
        VM_RETURN_TIMEOUT_S causes only a warning.
        """
        with open_client(self._target) as client:
            client.call("host.enable", machine.host)
        self._progress.notify(
            f"{machine.name}: in service again, its VMs are returning", Notice.RESULT
        )
        try:
            in_service = partial(assert_in_service, machine.host)
            retry_until_success(self._target, in_service, timeout_s=VM_RETURN_TIMEOUT_S)
        except OperationError as failure:
            self._progress.notify(f"Some VMs have not returned: {failure}", Notice.WARNING)
        with open_client(self._target) as client:
            client.set_other_config_key("host", machine.host, EVACUATED_FOR_UPDATE.key, "")

    def _retry(self, operation: Callable[[PoolClient], T]) -> T:
        return retry_until_success(self._target, operation, timeout_s=READY_TIMEOUT_S)


def extend_grace_period(target: Target, until: int) -> None:
    """Request a longer grace period for all hosts until the Unix time `until`; 0 ends it.

    Hosts then keep their guests longer without a lease. The function only sets a key in the pool's
    other_config. `assert_grace_period_extended` checks that the leader has applied it.
    """
    with open_client(target) as client:
        (pool,) = client.call("pool.get_all")
        client.set_other_config_key("pool", pool, RESTARTS_UNTIL.key, str(until or ""))


def fetch_machines(client: PoolClient) -> list[Machine]:
    """Return the pool's machines in update order: plain hosts, standby masters, then the leader."""
    return machines_in_update_order(
        client.call("host.get_all_records"), client.call("pool.get_masters")
    )


def _fetch_machines_if_replicated(client: PoolClient) -> list[Machine]:
    """Return the pool's machines in update order.

    Raises:
        OperationError: a replica of the event log is incomplete.
    """
    assert_log_replicated(client.call("pool.get_masters"))
    return fetch_machines(client)


def _stop_evacuation(client: PoolClient, host: str) -> None:
    """Cancel a host's evacuation, and wait for the migrations in progress to end."""
    for task, kind in client.call("host.get_current_operations", host).items():
        if kind == "evacuate":
            client.call("task.cancel", task)
            with suppress(ApiError):
                wait_for_task(client, task, lambda _share, _remark="": None)


def _assert_live(machine: Machine, client: PoolClient) -> None:
    metrics = client.call("host.get_metrics", machine.host)
    if not client.call("host_metrics.get_live", metrics):
        raise OperationError(f"the pool receives no heartbeats from the agent of {machine.name}")


def assert_grace_period_extended(client: PoolClient) -> None:
    """Check that the leader grants a grace period that covers a planned restart.

    Raises:
        OperationError: the leader does not grant it yet.
    """
    for master in client.call("pool.get_masters").values():
        if master["state"] == LEADER_STATE and float(master["extra_s"]) < PLANNED_RESTART_S:
            raise OperationError(
                "the grace period is not extended yet: hosts would stop their guests if "
                "their agents restarted slowly"
            )
