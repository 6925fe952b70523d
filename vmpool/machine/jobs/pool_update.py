"""The update job, which installs uploaded packages on all machines of the pool.

The job runs on the leader's machine, and connects `RollingUpdate` to the plan, through which the
machines receive their installation requests. The target version is in the event log, and the
progress follows from the machines' versions. If the job is interrupted, for example by the update
of its own machine, the next leader's machine therefore continues it.
"""

import time
from contextlib import suppress
from typing import Final

from pool_master.core.hosts.update_order import Machine
from shared.xenapi.jobs import UpdateJob
from vmpool.client.errors import ClientError, Interrupted, OperationError
from vmpool.client.pool_client import open_client
from vmpool.client.progress import BackgroundProgress, Notice
from vmpool.client.settings import Target
from vmpool.machine.config.plan import Installation, with_installation
from vmpool.machine.jobs.rolling_update import INSTALL_TIMEOUT_S, RollingUpdate, fetch_machines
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

    def install(self, machine: Machine) -> None:
        """Request the installation on one machine, and wait until it runs the new version.

        Raises:
            OperationError: the machine is not in the plan, reports a failure, or does not finish
                within INSTALL_TIMEOUT_S.
            ApiError: this update has been ended.
            Interrupted: a KeyboardInterrupt has stopped the wait.
        """
        try:
            self._request(machine)
            self._await_version(machine)
        except KeyboardInterrupt:
            raise Interrupted(f"stopped while {machine.name} was being updated") from None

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

    def _request(self, machine: Machine) -> None:
        self._report.send_status()
        members = self._store.read().members
        uuid = next((each.uuid for each in members if each.address == machine.address), "")
        if not uuid:
            raise OperationError(
                f"{machine.name} was not added with `vmpool pool join`, so the pool cannot "
                "update it"
            )
        wanted = Installation(
            machine=uuid,
            version=self._version,
            packages=self._report.packages,
            until_s=time.time() + INSTALL_TIMEOUT_S,
        )
        plan = self._store.change(lambda plan: with_installation(plan, wanted))
        self._request_number = plan.installation.number

    def _await_version(self, machine: Machine) -> None:
        deadline = time.monotonic() + INSTALL_TIMEOUT_S
        while time.monotonic() < deadline:
            # There may be no leader at the moment.
            with suppress(ClientError), open_client(self._target) as client:
                found = fetch_machines(client)
                if any(
                    x.address == machine.address and x.is_at_version(self._version) for x in found
                ):
                    return
            current = self._store.read().installation
            if current.number == self._request_number and current.error:
                raise OperationError(f"{machine.name}: {current.error}")
            time.sleep(POLL_INTERVAL_S)
        raise OperationError(
            f"{machine.name} did not install the update in time: run `vmpool doctor` on that "
            "machine"
        )
