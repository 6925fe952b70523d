"""The update job, which installs uploaded packages on all machines of the pool.

The job runs on the leader's machine, and connects `RollingUpdate` to the plan, through which the
machines receive their installation requests. The target version is in the event log, and the
progress follows from the machines' versions. If the job is interrupted, for example by the update
of its own machine, the next leader's machine therefore continues it.

Safety: two masters that restart together would cost the quorum, so a job first waits until each
machine of the previous request has responded, with the new version or with an error.

- Only that response ends an installation. The expiry or withdrawal of its request does not, so the
  wait does not depend on any wall clock.
- The plan reaches the other masters with a delay, so each request is first recorded in the event
  log. The record is a key of `other_config`, which masters of all versions can apply.
"""

import re
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from pool_master.core.hosts.update_order import Machine
from shared.settings.definitions import INSTALLATION
from shared.xenapi.jobs import UpdateJob
from shared.xenapi.patching import HARMLESS_STEPS, INSTALL_STEPS, PatchStep
from vmpool.client.errors import ClientError, Interrupted, OperationError
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.progress import BackgroundProgress, Notice
from vmpool.client.retry import assert_log_replicated, retry_until_success
from vmpool.client.settings import Target
from vmpool.machine.config.plan import Installation, Plan, with_installation, without_installation
from vmpool.machine.jobs.installation import UNIT
from vmpool.machine.jobs.rolling_update import (
    INSTALL_TIMEOUT_S,
    READY_TIMEOUT_S,
    RollingUpdate,
    fetch_machines,
    names_of,
    needs_in_place,
)
from vmpool.machine.joining.plan_store import PlanStore

POLL_INTERVAL_S: Final = 2.0
_RECORD: Final = re.compile(r"([0-9]{1,9}) (\S+) (.+)")


def run_update(target: Target, job: UpdateJob, store: PlanStore) -> None:
    """Run the remaining steps of the pool's rolling update.

    The last installation request is withdrawn at the end, even after a failure, unless another job
    continues the update.

    Raises:
        ClientError: the update has stopped before all machines were updated.
    """
    report = UpdateProgress(target, job.packages)
    installer = Installer(store, target, report)
    is_needed = partial(needs_in_place, allow_overcommit=job.allow_overcommit)
    in_place = job.in_place or retry_until_success(target, is_needed, timeout_s=READY_TIMEOUT_S)
    if in_place and not job.in_place:
        report.notify("Updating in place, because not all VMs can migrate")
    rolling = RollingUpdate(
        target,
        job.version,
        partial(installer.install, version=job.version),
        report,
        in_place=in_place,
        allow_overcommit=job.allow_overcommit,
        parallel=job.parallel,
        installing=installer.installing,
    )
    try:
        rolling.run(installer.await_previous_request)
    finally:
        installer.withdraw_request()


class UpdateProgress(BackgroundProgress):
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


class Installer:
    """Requests installations through the plan, which the masters distribute to all machines."""

    def __init__(self, store: PlanStore, target: Target, report: UpdateProgress) -> None:
        self._store = store
        self._target = target
        self._report = report
        self._finished = Installation()  # The last request to which all machines have responded.
        self._overdue = Installation()  # The last request for which the wait has timed out.

    def install(self, machines: Sequence[Machine], version: str, timeout_s: float = 0.0) -> None:
        """Request the installation, and wait until each machine runs the new version or has failed.

        If `version` is a `PatchStep`, the machines' responses are awaited, and not examined.

        Raises:
            OperationError: a machine is not in the plan, reports a failure, or does not finish
                within `timeout_s`, by default INSTALL_TIMEOUT_S.
            ApiError: this update has been ended.
            Interrupted: a KeyboardInterrupt has stopped the wait.
        """
        try:
            # A request can arrive late, if the previous leader's machine has failed and returned.
            self._await_plan_request()
            names = {x.address: x.name for x in machines}
            request = self._request(machines, version)
            _raise_problems(self._await_responses(request, names, timeout_s))
        except KeyboardInterrupt:
            raise Interrupted(f"stopped during the update of {names_of(machines)}") from None

    def await_previous_request(self) -> None:
        """Wait until no machine works on an earlier job's request, and their masters run.

        Raises:
            OperationError: a machine reports a failure of this update, or does not finish in time.
        """
        recorded = retry_until_success(self._target, _fetch_record, timeout_s=READY_TIMEOUT_S)
        self._store.change(partial(_with_lost_request, recorded=recorded))
        self._await_plan_request()

    def installing(self) -> set[str]:
        """Return the addresses of the machines that may still be installing."""
        plan = self._store.read()
        request = plan.installation
        if self._is_settled(request):
            return set()
        uuids = {*request.machines} - request.errors.keys()
        return {x.address for x in plan.members if x.uuid in uuids}

    def withdraw_request(self) -> None:
        """Withdraw the plan's installation request, and remove it if no machine is installing.

        The request stays active if this machine's master is no longer the leader. It also stays
        active if this job was stopped during an installation, and the pool still has an update to
        run. A withdrawn request is removed when a job has awaited it for INSTALL_TIMEOUT_S, because
        a machine may never respond to it.
        """
        with suppress(ClientError), open_client(self._target) as client:
            (pool,) = client.call("pool.get_all")
            update = client.call("pool.get_software_update", pool)
            recover = partial(_with_lost_request, recorded=_fetch_record(client))
            request = _without_errors(self._store.change(recover).installation)
            is_overdue = request == self._overdue and bool(request.machines)
            if not self.installing() or (is_overdue and not request.until_s):
                client.set_other_config_key("pool", pool, INSTALLATION.key, "")
                self._store.change(without_installation)
            elif request.until_s and (is_overdue or not update):
                self._store.change(lambda plan: with_installation(plan, Installation()))

    def _is_settled(self, request: Installation) -> bool:
        """Return whether no machine can be restarting anything because of this request."""
        return request.version in HARMLESS_STEPS or _without_errors(request) == self._finished

    def _await_plan_request(self) -> None:
        plan = self._store.read()
        request = plan.installation
        if not request.machines or self._is_settled(request):
            return
        is_own = request.is_active(time.time()) and request.packages == self._report.packages
        self._report.notify("Waiting for the installation in progress")
        problems = self._await_responses(request, {x.address: x.name for x in plan.members})
        if is_own or self.installing():
            _raise_problems(problems)
        masters = [x for x in plan.master_machines if x.uuid in request.machines]

        def assert_masters_run(client: PoolClient) -> None:
            running = {x.address for x in fetch_machines(client) if x.state}
            if down := [x.name for x in masters if x.address not in running]:
                raise OperationError(f"{down[0]} has not resumed its previous roles")
            assert_log_replicated(client.call("pool.get_masters"))

        retry_until_success(self._target, assert_masters_run, timeout_s=READY_TIMEOUT_S)

    def _request(self, machines: Sequence[Machine], version: str) -> Installation:
        """Put the installation request into the event log and the plan, and return it."""
        self._report.send_status()
        plan = self._store.read()
        uuids = {each.address: each.uuid for each in plan.members}
        for machine in machines:
            if machine.address not in uuids:
                raise OperationError(
                    f"{machine.name} was not added with `vmpool pool join`, so the pool cannot "
                    "update it"
                )
        wanted = Installation(
            machines=tuple(uuids[machine.address] for machine in machines),
            version=version,
            packages=self._report.packages,
            until_s=time.time() + INSTALL_TIMEOUT_S,
        )
        record = f"{plan.installation.number + 1} {wanted.version} {' '.join(wanted.machines)}"
        with open_client(self._target) as client:
            (pool,) = client.call("pool.get_all")
            client.set_other_config_key("pool", pool, INSTALLATION.key, record)
        return self._store.change(lambda plan: with_installation(plan, wanted)).installation

    def _await_responses(
        self, request: Installation, names: Mapping[str, str], timeout_s: float = 0.0
    ) -> list[str]:
        """Wait for the machines of a request, and describe each that has failed or timed out.

        `names` has the machines' names, by address.
        """
        pending = {x.uuid: x for x in self._store.read().members if x.uuid in request.machines}
        # One failure does not end the wait, because VMs must not return to the other hosts while
        # their agents are about to restart.
        deadline, errors = time.monotonic() + (timeout_s or INSTALL_TIMEOUT_S), dict[str, str]()
        while True:
            # There may be no leader at the moment.
            with suppress(ClientError), open_client(self._target) as client:
                done = _fetch_finished(client, request)
                pending = {uuid: x for uuid, x in pending.items() if not {uuid, x.address} & done}
            current = self._store.read().installation
            # The previous leader's withdrawal of the request can arrive late.
            is_withdrawal = current.machines == request.machines and not current.until_s
            if current.number == request.number or is_withdrawal:
                errors = current.errors
            if is_withdrawal:
                request = current
            if pending.keys() <= errors.keys():
                self._finished = _without_errors(request)
                break
            if time.monotonic() >= deadline:
                self._overdue = _without_errors(request)
                break
            time.sleep(POLL_INTERVAL_S)
        failed = {uuid: names.get(x.address, x.name) for uuid, x in pending.items()}
        action, unit = "install the update", UNIT
        if request.version in PatchStep and request.version not in INSTALL_STEPS:
            action, unit = "respond", "vmpool-machine"
        return [
            f"{name}: {errors[uuid]}"
            if uuid in errors
            else f"{name} did not {action} in time: on that machine, check `systemctl status {unit}`"
            " and `vmpool doctor`, then resume the update"
            for uuid, name in failed.items()
        ]


def _fetch_finished(client: PoolClient, request: Installation) -> set[str]:
    """Return the addresses of the updated machines, or the UUIDs of those that have done a step."""
    if request.version not in PatchStep:
        return {x.address for x in fetch_machines(client) if x.is_at_version(request.version)}
    response, statuses = (
        (str(request.number), request.packages),
        client.call("pool.get_patch_status"),
    )
    return {uuid for uuid, x in statuses.items() if (x.get("request"), x.get("run")) == response}


def _fetch_record(client: PoolClient) -> Installation:
    """Return the event log's record of the last request, as a withdrawn request; empty if none."""
    (pool,) = client.call("pool.get_all")
    found = _RECORD.fullmatch(INSTALLATION.value_in(client.call("pool.get_other_config", pool)))
    if not found:
        return Installation()
    return Installation(number=int(found[1]), version=found[2], machines=tuple(found[3].split()))


def _with_lost_request(plan: Plan, *, recorded: Installation) -> Plan:
    """Return the plan with a withdrawal of the recorded request, if the plan has not received it."""
    if recorded.number <= plan.installation.number:
        return plan
    return with_installation(replace(plan, installation=recorded), Installation())


def _without_errors(request: Installation) -> Installation:
    return replace(request, errors={})


def _raise_problems(problems: Sequence[str]) -> None:
    if problems:
        raise OperationError("; ".join(problems))
