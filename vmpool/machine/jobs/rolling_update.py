"""Rolling update: installs a new version on the machines in turn, while VMs keep running.

An installation restarts the machine's agent, master and nats-server. That must neither stop guests
nor cost the event log its quorum, and the update must survive the restart of the machine that
coordinates it.

Each machine goes through these steps:

1. Evacuate its host or, for an in-place update, extend the hosts' grace period instead.
2. Wait for its disk transfers, and transfer the leadership if it is the leader.
3. Install the version, and wait until the machine has resumed its roles.
4. Enable its host, and wait for the evacuated VMs to return.

On request, a batch of hosts without a master goes through the steps together. The pool admits each
evacuation only if the VMs of the whole batch fit within the failover plan. The batch shrinks until
they do.

Safety:
- The progress is stored only in the pool. The next leader's machine can therefore continue, and an
  update to the older version is a rollback.
- No machine's update starts while a replica of the event log is incomplete.
- The update stops at the first failure, and returns the affected hosts to service. A host that may
  still be installing stays disabled, because its agent is about to restart.
- The leader is updated last, because a newer master becomes the leader only when no older master is
  alive.
"""

import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

from pool_master.core.hosts.update_order import (
    LEADER_STATE,
    SMALL_POOL,
    Machine,
    machines_in_update_order,
    next_batch,
)
from shared.settings.definitions import EVACUATED_FOR_UPDATE, RESTARTS_UNTIL
from shared.settings.ha_timeout import PLANNED_RESTART_S
from shared.xenapi.errors import HostOffline, VmRequiresSr
from vmpool.client.errors import (
    ApiError,
    ClientError,
    Interrupted,
    NotFound,
    OperationError,
    is_leader_unavailable,
)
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
from vmpool.client.tasks import follow_task, start_task, wait_for_task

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
    """Updates the pool's machines to `version`, calling `install` for one batch at a time.

    With `in_place`, hosts are not evacuated, and their guests keep running while the agent
    restarts. `allow_overcommit` is passed to `host.evacuate`. A batch has at most `parallel` hosts.
    `installing` returns the addresses of the machines that may still be installing.
    """

    def __init__(
        self,
        target: Target,
        version: str,
        install: Callable[[Sequence[Machine]], None],
        progress: Progress,
        *,
        in_place: bool,
        allow_overcommit: bool = False,
        parallel: int = 1,
        installing: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self._target = target
        self._version = version
        self._install = install
        self._progress = progress
        self._in_place = in_place
        self._allow_overcommit = allow_overcommit
        self._parallel = parallel
        self._installing = installing

    def run(self, await_previous: Callable[[], None] = lambda: None) -> None:
        """Update all machines that run another version.

        Hosts that an interrupted update left evacuated are returned to service. With `in_place`,
        the extended grace period is ended afterwards, unless a machine may still be installing.

        Args:
            await_previous: waits for the installation that an interrupted update has begun.

        Raises:
            ClientError: a machine could not be updated. The remaining machines are unchanged.
        """
        try:
            self._take_over(await_previous)
            self._update_all()
        finally:
            if self._in_place and not self._installing():
                with suppress(ClientError):  # The extension also expires automatically.
                    extend_grace_period(self._target, 0)

    def _take_over(self, await_previous: Callable[[], None]) -> None:
        try:
            await_previous()
        except OperationError:
            self._recover_after_failure([x for x in self._retry(fetch_machines) if x.is_evacuated])
            raise

    def _update_all(self) -> None:
        while batch := self._retry(self._next_batch):
            if batch[0].is_at_version(self._version):
                self._return_to_service(batch)
                continue
            try:
                if not self._in_place and batch[0].host:
                    self._evacuate(batch)
                updated = self._update(batch)
            except ClientError:
                if not self._in_place:
                    self._recover_after_failure(batch)
                raise
            self._return_to_service([x for x in updated if x.is_evacuated])

    def _next_batch(self, client: PoolClient) -> list[Machine]:
        """Return the next machines to update or re-enable; none if all are done.

        The order is computed each time, because the leader may have changed.

        Raises:
            OperationError: a replica of the event log is incomplete.
        """
        size_max = self._parallel
        if size_max > 1 and self._in_place and not self._allow_overcommit:
            # The hosts keep their VMs, and each host fails if its new agent does not start.
            (pool,) = client.call("pool.get_all_records").values()
            if pool["ha_enabled"]:
                size_max = min(size_max, max(1, int(pool["ha_plan_exists_for"])))
        return next_batch(fetch_machines_if_replicated(client), self._version, size_max)

    def _update(self, batch: Sequence[Machine]) -> list[Machine]:
        """Install the version on the machines, wait until they run it, and return their new state.

        First the hosts' disk transfers are awaited. With `in_place`, the grace period is extended.
        A leader tries to transfer the leadership.
        """
        versions = {version for machine in batch for version in machine.versions} - {self._version}
        installed = " and ".join(sorted(versions)) or "unknown"
        self._progress.notify(f"{names_of(batch)}: {installed} to {self._version}", Notice.RESULT)
        self._await_transfers(batch)
        if self._in_place:
            # The agent may be slow to restart, or this may be the only master.
            self._extend_grace_period()
        if batch[0].state == LEADER_STATE:
            # Transfer the leadership if possible, so that no host misses a lease renewal.
            with open_client(self._target) as client, suppress(ApiError):
                transfer_leadership(client, self._progress.notify)
        self._install(batch)
        return [self._retry(partial(self._check_updated, machine)) for machine in batch]

    def _await_transfers(self, batch: Sequence[Machine]) -> None:
        if hosts := [machine.host for machine in batch if machine.host]:
            # The restart of an agent would abort its transfers for clients and other hosts.
            running = partial(self._retry, partial(storage_tasks_on, hosts))
            step = f"{names_of(batch)} {'is' if len(batch) == 1 else 'are'} updated"
            await_transfers(running, step, self._progress.notify)

    def _extend_grace_period(self) -> None:
        extend_grace_period(self._target, int(time.time() + INSTALL_TIMEOUT_S))
        self._retry(assert_grace_period_extended)

    def _evacuate(self, batch: list[Machine]) -> None:
        """Evacuate the hosts concurrently, and remove those that must wait from the end of `batch`.

        Raises:
            ApiError: the first host cannot be evacuated even alone, or an evacuation has failed.
        """
        self._progress.notify(f"Moving all VMs off {names_of(batch)}", Notice.RESULT)
        try:
            with open_client(self._target) as client:
                self._disable_others(client, batch)
                tasks = self._begin_evacuations(client, batch)
                for machine, task in zip(batch, tasks, strict=True):
                    self._await_evacuation(client, machine, task)
        except (ClientError, KeyboardInterrupt) as error:
            # A host cannot be enabled again during its evacuation.
            with suppress(ClientError), open_client(self._target) as client:
                _stop_evacuations(client, batch)
            if isinstance(error, Interrupted | KeyboardInterrupt):
                raise Interrupted(f"stopped during the evacuation of {names_of(batch)}") from error
            raise

    def _disable_others(self, client: PoolClient, batch: list[Machine]) -> None:
        """Disable all hosts but the first, so that no VM migrates to another host of the batch.

        The batch ends before the first host that the failover plan needs.
        """
        for count, machine in enumerate(batch[1:], start=1):
            mark_evacuated(client, machine)
            try:
                client.call("host.disable", machine.host, True, self._allow_overcommit)
            except ApiError:
                while len(batch) > count:
                    _postpone_last(client, batch)
                return

    def _begin_evacuations(self, client: PoolClient, batch: list[Machine]) -> list[str]:
        """Start the evacuations in order, and return their tasks.

        After each refusal, the last host leaves `batch`, which makes its memory available again.
        """
        tasks: list[str] = []
        while len(tasks) < len(batch):
            try:
                tasks.append(self._begin_evacuation(client, batch[len(tasks)]))
            except ApiError:
                if len(batch) == 1:
                    raise
                _postpone_last(client, batch)
        return tasks

    def _begin_evacuation(self, client: PoolClient, machine: Machine) -> str:
        host = machine.host
        if running := evacuations_of(client, host):
            return running[0]  # For example, the previous leader's machine has started it.
        # Fail before changing anything. Usually no other host has enough memory, or a disk is local
        # to this host.
        client.call("host.assert_can_evacuate", host, self._allow_overcommit)
        mark_evacuated(client, machine)
        return start_task(client, "host.evacuate", host, NULL, 0, self._allow_overcommit)

    def _await_evacuation(self, client: PoolClient, machine: Machine, task: str) -> None:
        label = f"Moving all VMs off {machine.name}"
        follow = partial(follow_task, client, self._progress, "host.evacuate", label=label)
        try:
            follow(task)
        except NotFound:
            # The task has expired during a slower evacuation. A new one shows that no VM is left.
            follow(self._begin_evacuation(client, machine))

    def _check_updated(self, before: Machine, client: PoolClient) -> Machine:
        """Return the machine's new state after its update.

        Raises:
            OperationError: it does not yet run the new version, has not resumed its roles or sends
                no heartbeats, or a replica of the event log is incomplete.
        """
        current = next(
            (x for x in fetch_machines_if_replicated(client) if x.address == before.address), None
        )
        if current is None or (before.state and not current.state):
            raise OperationError(f"{before.name} has not resumed its previous roles")
        if not current.is_at_version(self._version):
            raise OperationError(
                f"{before.name} still has {' and '.join(sorted(current.versions))}"
            )
        if current.host:
            assert_live(current, client)
        return current

    def _recover_after_failure(self, batch: Sequence[Machine]) -> None:
        """Return the hosts to service after a failure, or warn about each that stays disabled.

        If the local master is no longer the leader, the hosts are left to the new leader. No
        ClientError is raised.
        """
        enabled = []
        for machine in (x for x in batch if x.is_enabled or x.is_evacuated):
            if machine.address in self._installing():
                self._progress.notify(
                    f"{machine.name} stays out of service, because it may still be installing. "
                    f"Resume the update, or run `vmpool host enable {machine.name}` when the "
                    "installation has ended",
                    Notice.WARNING,
                )
                continue
            try:
                is_back = partial(assert_live, machine)
                retry_until_success(
                    self._target, is_back, timeout_s=ELECTION_TIMEOUT_S, final_code=NOT_LEADER
                )
                self._enable(machine)
                enabled.append(machine)
            except ClientError as error:
                if isinstance(error, ApiError) and error.code == NOT_LEADER:
                    # This process may call only its own master, and the installation waits for its
                    # exit.
                    self._progress.notify(
                        f"{machine.name}: the new leader continues the update", Notice.RESULT
                    )
                    return
                self._progress.notify(
                    f"{machine.name} is out of service, and its VMs are on other hosts: {error}. "
                    f"Once it works again, resume the update; `vmpool host enable {machine.name}` "
                    "only allows VMs to start on it again",
                    Notice.WARNING,
                )
        with suppress(ClientError):  # The next update clears any remaining marks.
            self._await_returns(enabled)

    def _return_to_service(self, batch: Sequence[Machine]) -> None:
        for machine in batch:
            self._enable(machine)
        self._await_returns(batch)

    def _enable(self, machine: Machine) -> None:
        with open_client(self._target) as client:
            client.call("host.enable", machine.host)
        self._progress.notify(
            f"{machine.name}: in service again, its VMs are returning", Notice.RESULT
        )

    def _await_returns(self, batch: Sequence[Machine]) -> None:
        """Wait for the VMs of enabled hosts to return, and clear the EVACUATED_FOR_UPDATE marks.

        A VM that a user has migrated or stopped in the meantime does not return. Exceeding
        VM_RETURN_TIMEOUT_S causes only a warning.
        """
        deadline = time.monotonic() + VM_RETURN_TIMEOUT_S
        for machine in batch:
            try:
                in_service = partial(assert_in_service, machine.host)
                timeout_s = max(0.0, deadline - time.monotonic())
                retry_until_success(self._target, in_service, timeout_s=timeout_s)
            except OperationError as failure:
                self._progress.notify(f"Some VMs have not returned: {failure}", Notice.WARNING)
            with open_client(self._target) as client:
                client.set_other_config_key("host", machine.host, EVACUATED_FOR_UPDATE.key, "")

    def _retry(self, operation: Callable[[PoolClient], T]) -> T:
        return retry_until_success(self._target, operation, timeout_s=READY_TIMEOUT_S)


def needs_in_place(client: PoolClient, *, allow_overcommit: bool) -> bool:
    """Return whether the pool's layout keeps an update from evacuating its hosts.

    That is so if a guest has a local disk, or if a pool of one or two hosts cannot evacuate one. In
    a larger pool, a lack of memory still stops the update, because the operator can resolve it.
    """
    hosts = client.call("host.get_all")
    for host in hosts:
        errors = client.call("host.get_vms_which_prevent_evacuation", host).values()
        if any(code == VmRequiresSr.code for code, *_ in errors):
            return True
        if len(hosts) <= SMALL_POOL:
            try:
                client.call("host.assert_can_evacuate", host, allow_overcommit)
            except ApiError as error:
                if is_leader_unavailable(error):
                    raise
                if error.code != HostOffline.code:
                    return True
    return False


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


def fetch_machines_if_replicated(client: PoolClient) -> list[Machine]:
    """Return the pool's machines in update order.

    Raises:
        OperationError: a replica of the event log is incomplete.
    """
    assert_log_replicated(client.call("pool.get_masters"))
    return fetch_machines(client)


def names_of(machines: Sequence[Machine]) -> str:
    """Return the comma-separated names of the machines."""
    return ", ".join(machine.name for machine in machines)


def mark_evacuated(client: PoolClient, machine: Machine) -> None:
    """Record that the update must enable the host again, unless it was already disabled."""
    if machine.is_enabled:
        client.set_other_config_key("host", machine.host, EVACUATED_FOR_UPDATE.key, "true")


def _postpone_last(client: PoolClient, batch: list[Machine]) -> None:
    """Remove the last host from `batch`, and enable it if the update has disabled it."""
    machine = batch[-1]
    if machine.is_enabled or machine.is_evacuated:
        _stop_evacuations(client, [machine])
        client.call("host.enable", machine.host)
        client.set_other_config_key("host", machine.host, EVACUATED_FOR_UPDATE.key, "")
    batch.pop()


def evacuations_of(client: PoolClient, host: str) -> list[str]:
    """Return the tasks that evacuate a host."""
    operations = client.call("host.get_current_operations", host)
    return [task for task, kind in operations.items() if kind == "evacuate"]


def _stop_evacuations(client: PoolClient, batch: Sequence[Machine]) -> None:
    """Cancel the evacuations of these hosts, and wait for the migrations in progress to end."""
    tasks = [task for machine in batch for task in evacuations_of(client, machine.host)]
    for task in tasks:
        with suppress(ApiError):  # It has just ended.
            client.call("task.cancel", task)
    for task in tasks:
        with suppress(ApiError):
            wait_for_task(client, task, lambda _share, _remark="": None)


def assert_live(machine: Machine, client: PoolClient) -> None:
    """Raise OperationError unless the machine's host is live."""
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
