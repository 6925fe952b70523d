"""The update job, which installs uploaded packages on all machines of the pool.

The job runs on the leader's machine, and connects `RollingUpdate` to the plan, through which the
machines receive their installation requests. The target version is in the event log, and the
progress follows from the machines' versions. If the job is interrupted, for example by the update
of its own machine, the next leader's machine therefore continues it.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from pool_master.core.hosts.update_order import Machine
from shared.xenapi.jobs import UpdateJob
from vmpool.client.errors import ClientError, Interrupted, OperationError
from vmpool.client.pool_client import open_client
from vmpool.client.progress import BackgroundProgress, Notice
from vmpool.client.settings import Target
from vmpool.machine.config.plan import Installation, with_installation
from vmpool.machine.jobs.rolling_update import (
    INSTALL_TIMEOUT_S,
    RollingUpdate,
    fetch_machines,
    names_of,
)
from vmpool.machine.joining.plan_store import PlanStore

POLL_INTERVAL_S: Final = 2.0


def run_update(target: Target, job: UpdateJob, store: PlanStore) -> None:
    """Run the remaining steps of the pool's rolling update.

    The job's last installation request is withdrawn from the plan at the end, even after a failure.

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
        rolling.run()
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
        self._request_number = 0

    def install(self, machines: Sequence[Machine]) -> None:
        """Request the installation, and wait until each machine runs the new version or has failed.

        Raises:
            OperationError: a machine is not in the plan, reports a failure, or does not finish
                within INSTALL_TIMEOUT_S.
            ApiError: this update has been ended.
            Interrupted: a KeyboardInterrupt has stopped the wait.
        """
        try:
            self._await_version(self._request(machines))
        except KeyboardInterrupt:
            raise Interrupted(f"stopped during the update of {names_of(machines)}") from None

    def withdraw_request(self) -> None:
        """Withdraw the last installation request, unless another leader has replaced it."""
        none = Installation()
        self._store.change(
            lambda plan: (
                with_installation(plan, none)
                if plan.installation.number == self._request_number
                else plan
            )
        )

    def _request(self, machines: Sequence[Machine]) -> dict[str, Machine]:
        """Put the installation request into the plan, and return its machines by UUID."""
        self._report.send_status()
        uuids = {each.address: each.uuid for each in self._store.read().members}
        for machine in machines:
            if machine.address not in uuids:
                raise OperationError(
                    f"{machine.name} was not added with `vmpool pool join`, so the pool cannot "
                    "update it"
                )
        requested = {uuids[machine.address]: machine for machine in machines}
        wanted = Installation(
            machines=tuple(requested),
            version=self._version,
            packages=self._report.packages,
            until_s=time.time() + INSTALL_TIMEOUT_S,
        )
        plan = self._store.change(lambda plan: with_installation(plan, wanted))
        self._request_number = plan.installation.number
        return requested

    def _await_version(self, pending: dict[str, Machine]) -> None:
        # One failure does not end the wait, because VMs must not return to the other hosts while
        # their agents are about to restart.
        deadline, errors = time.monotonic() + INSTALL_TIMEOUT_S, dict[str, str]()
        while True:
            # There may be no leader at the moment.
            with suppress(ClientError), open_client(self._target) as client:
                done = {x.address for x in fetch_machines(client) if x.is_at_version(self._version)}
                pending = {uuid: x for uuid, x in pending.items() if x.address not in done}
            if (current := self._store.read().installation).number == self._request_number:
                errors = current.errors
            if pending.keys() <= errors.keys() or time.monotonic() >= deadline:
                break
            time.sleep(POLL_INTERVAL_S)
        if problems := [
            f"{x.name}: {errors[uuid]}"
            if uuid in errors
            else f"{x.name} did not install the update in time: run `vmpool doctor` on that machine"
            for uuid, x in pending.items()
        ]:
            raise OperationError("; ".join(problems))
