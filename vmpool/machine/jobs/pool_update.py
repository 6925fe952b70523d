"""The update job, which installs uploaded packages on all machines of the pool.

The job runs on the leader's machine, and connects `RollingUpdate` to the plan, through which the
machines receive their installation requests. The target version is in the event log, and the
progress follows from the machines' versions. If the job is interrupted, for example by the update
of its own machine, the next leader's machine therefore continues it. That machine first waits for
the installation in progress, because two masters that restart together would cost the quorum.
"""

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from pool_master.core.hosts.update_order import Machine
from shared.xenapi.jobs import UpdateJob
from vmpool.client.errors import ClientError, Interrupted, OperationError
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.progress import BackgroundProgress, Notice
from vmpool.client.retry import assert_log_replicated, retry_until_success
from vmpool.client.settings import Target
from vmpool.machine.config.plan import Installation, with_installation
from vmpool.machine.jobs.rolling_update import (
    INSTALL_TIMEOUT_S,
    READY_TIMEOUT_S,
    RollingUpdate,
    fetch_machines,
    names_of,
)
from vmpool.machine.joining.plan_store import PlanStore

POLL_INTERVAL_S: Final = 2.0


def run_update(target: Target, job: UpdateJob, store: PlanStore) -> None:
    """Run the remaining steps of the pool's rolling update.

    The last installation request is withdrawn from the plan at the end, even after a failure, unless
    another job must wait for it.

    Raises:
        ClientError: the update has stopped before all machines were updated.
    """
    report = _UpdateProgress(target, job.packages)
    installer = _Installer(store, target, report, job.version)
    rolling = RollingUpdate(
        target,
        job.version,
        installer.install,
        report,
        in_place=job.in_place,
        allow_overcommit=job.allow_overcommit,
        parallel=job.parallel,
    )
    try:
        rolling.run(installer.await_previous_request)
    finally:
        installer.withdraw_request()


class _UpdateProgress(BackgroundProgress):
    """Logs each message of the update, and reports it to the pool as the update's status."""

    def __init__(self, target: Target, packages: str) -> None:
        self._target, self.packages = target, packages
        self._status = ""

    def notify(self, text: str, kind: Notice = Notice.INFO) -> None:
        """Log a message of any kind and report it to the pool, ignoring a failed report."""
        super().notify(text)
        self._status = text
        with suppress(ClientError):  # Hosts are re-enabled even after the update was ended.
            self.send_status()

    def send_status(self) -> None:
        """Report the latest message to the pool.

        Raises:
            ApiError: this update has been ended.
        """
        with open_client(self._target) as client:
            (pool,) = client.call("pool.get_all")
            client.call("pool.report_software_update", pool, self.packages, self._status)


class _Installer:
    """Requests installations through the plan, which the masters distribute to all machines."""

    def __init__(
        self, store: PlanStore, target: Target, report: _UpdateProgress, version: str
    ) -> None:
        self._store = store
        self._target = target
        self._report = report
        self._version = version
        self._awaited = Installation()  # The last request whose outcome this job has seen.

    def install(self, machines: Sequence[Machine]) -> None:
        """Request the installation, and wait until each machine runs the new version or has failed.

        Raises:
            OperationError: a machine is not in the plan, reports a failure, or does not finish
                within INSTALL_TIMEOUT_S.
            ApiError: this update has been ended.
            Interrupted: a KeyboardInterrupt has stopped the wait.
        """
        try:
            # A request can arrive late, if the previous leader's machine has failed and returned.
            self.await_previous_request()
            self._await_version(self._request(machines), {x.address: x.name for x in machines})
        except KeyboardInterrupt:
            raise Interrupted(f"stopped during the update of {names_of(machines)}") from None

    def await_previous_request(self) -> None:
        """Wait until the machines in an earlier job's request are updated, and their masters run.

        Raises:
            OperationError: a machine reports a failure, or does not finish in time.
        """
        plan = self._store.read()
        request = plan.installation
        if not self._may_be_in_progress(request):
            return
        self._report.notify("Waiting for the installation in progress")
        self._await_version(request, {x.address: x.name for x in plan.members})
        masters = [x for x in plan.master_machines if x.uuid in request.machines]

        def assert_masters_run(client: PoolClient) -> None:
            running = {x.address for x in fetch_machines(client) if x.state}
            if down := [x.name for x in masters if x.address not in running]:
                raise OperationError(f"{down[0]} has not resumed its previous roles")
            assert_log_replicated(client.call("pool.get_masters"))

        retry_until_success(self._target, assert_masters_run, timeout_s=READY_TIMEOUT_S)

    def withdraw_request(self) -> None:
        """Withdraw the plan's installation request, unless another job must wait for it.

        The request remains if this machine's master is no longer the leader. It also remains if
        this job was stopped during an installation, and the pool still has an update to run.
        """
        try:
            with open_client(self._target) as client:
                (pool,) = client.call("pool.get_all")
                update = client.call("pool.get_software_update", pool)
        except ClientError:
            return
        if update and self._may_be_in_progress(self._store.read().installation):
            return
        none = Installation()
        self._store.change(lambda x: with_installation(x, none) if x.installation.machines else x)

    def _may_be_in_progress(self, request: Installation) -> bool:
        return request.is_active(time.time()) and replace(request, errors={}) != self._awaited

    def _request(self, machines: Sequence[Machine]) -> Installation:
        """Put the installation request into the plan, and return it with its number."""
        self._report.send_status()
        uuids = {each.address: each.uuid for each in self._store.read().members}
        for machine in machines:
            if machine.address not in uuids:
                raise OperationError(
                    f"{machine.name} was not added with `vmpool pool join`, so the pool cannot "
                    "update it"
                )
        wanted = Installation(
            machines=tuple(uuids[machine.address] for machine in machines),
            version=self._version,
            packages=self._report.packages,
            until_s=time.time() + INSTALL_TIMEOUT_S,
        )
        return self._store.change(lambda plan: with_installation(plan, wanted)).installation

    def _await_version(self, request: Installation, names: Mapping[str, str]) -> None:
        """Wait for the machines of a request. `names` has their names for errors, by address."""
        pending = {x.uuid: x for x in self._store.read().members if x.uuid in request.machines}
        # One failure does not end the wait, because VMs must not return to the other hosts while
        # their agents are about to restart.
        deadline, errors = time.monotonic() + INSTALL_TIMEOUT_S, dict[str, str]()
        while True:
            # There may be no leader at the moment.
            with suppress(ClientError), open_client(self._target) as client:
                done = {
                    x.address for x in fetch_machines(client) if x.is_at_version(request.version)
                }
                pending = {uuid: x for uuid, x in pending.items() if x.address not in done}
            if (current := self._store.read().installation).number == request.number:
                errors = current.errors
            if pending.keys() <= errors.keys() or time.monotonic() >= deadline:
                break
            time.sleep(POLL_INTERVAL_S)
        self._awaited = replace(request, errors={})
        failed = {uuid: names.get(x.address, x.name) for uuid, x in pending.items()}
        if problems := [
            f"{name}: {errors[uuid]}"
            if uuid in errors
            else f"{name} did not install the update in time: run `vmpool doctor` on that machine"
            for uuid, name in failed.items()
        ]:
            raise OperationError("; ".join(problems))
