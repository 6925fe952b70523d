"""The patch job: a rolling update that installs the operating system's updates.

First all selected machines check for updates and download them, so that a problem on any of them is
found before anything changes. Then each machine goes through these steps, the leader last:

1. Wait until the pool is healthy, and record the machine as the one in progress.
2. Install the updates while HA is paused and the guests keep running.
3. Only if the machine now needs it, reboot it with host.reboot, which also returns the guests.
4. Wait until the pool is healthy again, and migrate the guests that run an old QEMU.

Safety: the progress is in the pool, as the machines' reports and the machine in progress. The next
leader's machine, or this one after its own reboot, therefore continues with that machine.

See docs/design/installation.md#patches.
"""

import asyncio
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from host_agent.core.control.conditions import ROUND_INTERVAL_S, ROUNDS_TO_CHANGE
from pool_master.core.hosts.update_order import LEADER_STATE, Machine
from shared.process.periodic_jobs import periodic
from shared.xenapi.jobs import PatchJob
from shared.xenapi.patching import PatchGuests, PatchStep
from vmpool.client.errors import (
    ApiError,
    ClientError,
    Interrupted,
    NotFound,
    OperationError,
    is_leader_unavailable,
)
from vmpool.client.output.patches import describe_obstacles
from vmpool.client.pool_client import NULL, PoolClient, open_client
from vmpool.client.progress import Notice
from vmpool.client.retry import retry_until_success, transfer_leadership
from vmpool.client.settings import Target
from vmpool.client.tasks import run_task, start_task, wait_for_task
from vmpool.machine.jobs.ha_pause import extend_pause, pause_ha, resume_ha
from vmpool.machine.jobs.pool_update import Installer, UpdateProgress
from vmpool.machine.jobs.rolling_update import (
    INSTALL_TIMEOUT_S,
    RollingUpdate,
    evacuations_of,
    fetch_machines,
    fetch_machines_if_replicated,
    mark_evacuated,
)
from vmpool.machine.joining.plan_store import PlanStore

# A host learns of a request within a minute, and may then wait for a lock and for its sources.
CHECK_TIMEOUT_S: Final = 420.0
PAUSE_RENEWAL_INTERVAL_S: Final = 600.0
# An agent reports a broken bridge, SR or hypervisor only after this time.
FAULT_DETECTION_S: Final = ROUND_INTERVAL_S * (ROUNDS_TO_CHANGE + 2)


def run_patch(target: Target, job: PatchJob, store: PlanStore) -> None:
    """Run a check for updates, or the remaining steps of a patch run.

    Raises:
        ClientError: the run has stopped. The machines after the one in progress are unchanged.
    """
    progress = UpdateProgress(target, job.run)
    installer = Installer(store, target, progress)
    rolling = RollingPatch(target, job, store, installer, progress)
    try:
        if job.is_check:
            rolling.check()
        else:
            rolling.run(installer.await_previous_request)
    finally:
        installer.withdraw_request()


@periodic("check for package updates", every_s=86_400.0, first_s=3_600.0)
async def check_packages_daily(master: Target) -> None:
    """Start a check if the local `master` is the leader, and the pool allows one."""

    def request() -> None:
        with suppress(ClientError), open_client(replace(master, is_fixed=True)) as client:
            client.call("pool.check_packages")

    await asyncio.to_thread(request)


class RollingPatch(RollingUpdate):
    """Patches the machines of a job, with the evacuation and the recovery of a rolling update."""

    def __init__(
        self,
        target: Target,
        job: PatchJob,
        store: PlanStore,
        installer: Installer,
        progress: UpdateProgress,
    ) -> None:
        is_security = job.is_security_only
        step = PatchStep.INSTALL_SECURITY if is_security else PatchStep.INSTALL
        install = partial(installer.install, version=step)
        super().__init__(
            target, step, install, progress, in_place=True, installing=installer.installing
        )
        self._job, self._store, self._installer = job, store, installer
        self._download = PatchStep.DOWNLOAD_SECURITY if is_security else PatchStep.DOWNLOAD
        self._uuids = {
            x.address: x.uuid for x in store.read().members if x.uuid in job.machines.split()
        }
        # The machine in progress, and the boot that its reboot ends.
        self._current, self._boot_id = job.machine, job.boot_id
        self._finished = set[str]()

    def check(self) -> None:
        """Have the machines look for updates, except those that are known to be down."""
        self._installer.await_previous_request()
        up = self._retry(_fetch_live_addresses)
        if machines := [x for x in self._selected() if x.address in up]:
            self._installer.install(machines, PatchStep.CHECK, CHECK_TIMEOUT_S)

    def _selected(self) -> list[Machine]:
        """Return the job's machines, even unreachable ones, with only their names and addresses."""
        return [
            Machine(name=x.name, address=x.address, versions=frozenset(), system="")
            for x in self._store.read().members
            if x.address in self._uuids
        ]

    def _take_over(self, await_previous: Callable[[], None]) -> None:
        # The wait for an installation begins anew, so its pause must too.
        self._retry(partial(extend_pause, INSTALL_TIMEOUT_S))
        with self._resuming_ha_on_failure():
            await_previous()

    def _update_all(self) -> None:
        with self._resuming_ha_on_failure():
            if self._boot_id:
                self._finish_interrupted_reboot()
            self._prepare()
            while machine := self._retry(self._next_machine):
                self._patch(machine)

    @contextmanager
    def _resuming_ha_on_failure(self) -> Iterator[None]:
        try:
            yield
        except ClientError as error:
            # After an interruption, this machine may be shutting down, and the pause must last.
            is_final = not (isinstance(error, Interrupted) or is_leader_unavailable(error))
            if is_final and not self._installing():
                with suppress(ClientError), open_client(self._target) as client:
                    resume_ha(client)
            raise

    def _finish_interrupted_reboot(self) -> None:
        """Wait for a reboot that has already been ordered, because the machine cannot respond."""
        for machine in self._retry(fetch_machines):
            is_current = machine.host and self._uuids.get(machine.address) == self._current
            if is_current and self._retry(partial(self._is_rebooting, machine)):
                self._reboot(machine)

    def _prepare(self) -> None:
        """Have the machines download their updates, and raise every obstacle that is known now."""
        self._retry(self._assert_machines_work)
        statuses = self._retry(_fetch_statuses)
        unchecked = [x for x in self._selected() if statuses[self._uuid(x)]["run"] != self._job.run]
        if unchecked:
            self._progress.notify("Checking for updates, and downloading them")
            self._installer.install(unchecked, self._download)
        previews = [self._retry(partial(self._preview, x)) for x in self._selected()]
        # The guests of the machine in progress may be away, which takes the others' free memory.
        obstacles = (describe_obstacles(x, with_guests=not self._current) for x in previews)
        if found := [line for lines in obstacles for line in lines]:
            raise OperationError("; ".join(found))

    def _next_machine(self, client: PoolClient) -> Machine | None:
        """Return the machine in progress, or else the next one that has anything to do."""
        self._assert_machines_work(client)  # The order omits an unreachable tiebreaker.
        statuses = _fetch_statuses(client)
        machines = [x for x in fetch_machines(client) if x.address in self._uuids]
        for machine in sorted(machines, key=lambda x: self._uuid(x) != self._current):
            uuid = self._uuid(machine)
            if uuid in self._finished:
                continue
            if (
                uuid == self._current
                or statuses[uuid]["reboot_reasons"]
                or self._needs_installation(machine, client)
                or self._preview(machine, client)["outdated"]
            ):
                return machine
            self._finished.add(uuid)
        return None

    def _patch(self, machine: Machine) -> None:
        if self._uuid(machine) != self._current:
            self._retry(self._assert_healthy)
            self._record(self._uuid(machine), "")
        if self._retry(partial(self._needs_installation, machine)):
            self._record(self._current, "")
            self._install_in_place(machine)
        status = self._status_without_problem(machine)
        if status["reboot_reasons"] and self._boot_id in {"", status["boot_id"]}:
            self._record(self._current, status["boot_id"])
            self._reboot(machine)
        if machine.host:
            self._progress.notify(f"{machine.name}: watching for faults")
            time.sleep(FAULT_DETECTION_S)
        self._retry(self._assert_machines_work)
        self._retry(resume_ha)
        self._return_guests(machine)
        self._retry(self._assert_healthy)
        if reasons := self._status_without_problem(machine)["reboot_reasons"]:
            raise OperationError(
                f"{machine.name} has rebooted, but {reasons}; check its boot loader, and reboot it"
            )
        self._renew_qemu(machine)
        self._finished.add(self._current)
        self._record("", "")

    def _install_in_place(self, machine: Machine) -> None:
        """Install the updates. A package may restart libvirt, the network or the firewall."""
        self._progress.notify(f"{machine.name}: installing the updates", Notice.RESULT)
        self._await_transfers([machine])
        self._extend_grace_period()
        self._retry(partial(pause_ha, INSTALL_TIMEOUT_S))
        self._install([machine])

    def _reboot(self, machine: Machine) -> None:
        """Reboot the machine unless that has begun, and wait until it reports from its new boot."""
        is_begun = bool(machine.host) and self._retry(partial(self._is_rebooting, machine))
        if not is_begun:
            self._prepare_reboot(machine)
        if not machine.host:
            self._installer.install([machine], PatchStep.REBOOT, self._job.reboot_timeout_s)
        elif not is_begun or self._retry(lambda client: evacuations_of(client, machine.host)):
            self._stop_host(machine)
        self._progress.notify(f"{machine.name}: rebooting", Notice.RESULT)

        def assert_booted(client: PoolClient) -> None:
            status = _fetch_statuses(client)[self._current]
            if status["boot_id"] == self._boot_id:
                why = status["problem"] or "check its console"
                raise OperationError(f"{machine.name} has not returned from its reboot; {why}")

        retry_until_success(self._target, assert_booted, timeout_s=self._job.reboot_timeout_s)

    def _prepare_reboot(self, machine: Machine) -> None:
        self._retry(self._assert_machines_work)
        preview = self._retry(partial(self._preview, machine))
        if not preview["method"]:
            raise OperationError("; ".join(describe_obstacles(preview, with_guests=True)))
        self._await_transfers([machine])
        if preview["pauses_HA"]:
            self._retry(self._pause_for_reboot)
            return
        self._retry(resume_ha)
        leaders = (x.address for x in self._retry(fetch_machines) if x.state == LEADER_STATE)
        if machine.address in leaders:
            with open_client(self._target) as client, suppress(ApiError):
                transfer_leadership(client, self._progress.notify)
                raise Interrupted(f"the new leader's machine reboots {machine.name}")

    def _pause_for_reboot(self, client: PoolClient) -> None:
        seconds = INSTALL_TIMEOUT_S + self._job.reboot_timeout_s
        pause_ha(seconds, client, slack_s=PAUSE_RENEWAL_INTERVAL_S)

    def _stop_host(self, machine: Machine) -> None:
        """Start or follow the task that empties the host and orders its reboot.

        An interruption does not cancel the task, because this machine's own reboot is one.
        """
        self._progress.notify(f"{machine.name}: evacuating for a reboot", Notice.RESULT)
        needs_pause = self._retry(partial(self._preview, machine))["pauses_HA"]

        def renew_pause(*_progress: object, **_remark: object) -> None:
            """Copying disks can take hours, and the reboot follows without another call."""
            if needs_pause:
                with suppress(ClientError):
                    self._pause_for_reboot(client)

        try:
            with open_client(self._target) as client:
                task = self._begin_evacuation(client, machine)
                with suppress(NotFound):  # The previous leader's machine has read its result.
                    wait_for_task(client, task, renew_pause)
        except ApiError as error:
            if not is_leader_unavailable(error):
                self._recover_after_failure([machine])
            raise

    def _begin_evacuation(self, client: PoolClient, machine: Machine) -> str:
        if running := evacuations_of(client, machine.host):
            return running[0]
        preview = self._preview(machine, client)
        if not (method := preview["method"]):
            raise OperationError("; ".join(describe_obstacles(preview, with_guests=True)))
        guests, disks = ("migrate", "running") if method == PatchGuests.MOVE else (method, "none")
        mark_evacuated(client, machine)
        arguments = machine.host, guests, preview["allow_overcommit"], disks
        return start_task(client, "host.reboot", *arguments)

    def _return_guests(self, machine: Machine) -> None:
        """Enable the host if the run has disabled it, and wait for its guests.

        Raises:
            OperationError: a guest that the run has stopped does not run again.
        """
        hosts = (x for x in self._retry(fetch_machines) if x.address == machine.address)
        self._return_to_service([x for x in hosts if x.is_evacuated])
        if machine.host and self._boot_id:
            with open_client(self._target) as client:
                refs = client.call("host.get_failback_VMs", machine.host)
                vms = [client.call("VM.get_record", ref) for ref in refs]
            if down := [
                x["name_label"] for x in vms if x["power_state"] in {"Halted", "Suspended"}
            ]:
                raise OperationError(
                    f"{', '.join(down)} did not start again on {machine.name}; `vmpool why VM` gives the reason"
                )

    def _renew_qemu(self, machine: Machine) -> None:
        """Migrate each guest with an old QEMU away and back, if that copies no disk.

        The other host may not be patched yet, so only the return gives the guest the new QEMU.
        """
        for vm in self._retry(partial(self._preview, machine))["outdated"]:
            if vm["destination"] == NULL or not machine.is_enabled:
                continue
            label = f"{machine.name}: migrating {vm['name']} for its new QEMU"
            self._progress.notify(label)
            try:
                with open_client(self._target) as client:
                    for host in (vm["destination"], machine.host):
                        call = "VM.pool_migrate", vm["ref"], host, {"live": "true"}
                        run_task(client, self._progress, *call, label=label)
            except ApiError as error:
                if is_leader_unavailable(error):
                    raise
                self._progress.notify(f"{label} has failed: {error}", Notice.WARNING)

    def _assert_machines_work(self, client: PoolClient) -> None:
        """Raise OperationError unless all masters, log replicas and selected hosts work."""
        running = {x.address for x in fetch_machines_if_replicated(client) if x.state}
        masters = self._store.read().master_machines
        if down := [x.name for x in masters if x.address not in running]:
            raise OperationError(f"the master on {down[0]} does not respond")
        hosts = client.call("host.get_all_records").values()
        for host in (x for x in hosts if x["uuid"] in self._uuids.values()):
            if not client.call("host_metrics.get_live", host["metrics"]):
                raise OperationError(f"the agent of {host['name_label']} does not respond")
            if faults := [
                x["text"] for x in host["conditions"].values() if x["effect"] != "warning"
            ]:
                raise OperationError(f"on {host['name_label']}, {faults[0]}")

    def _assert_healthy(self, client: PoolClient) -> None:
        """Raise OperationError unless the pool can afford the failure of another machine."""
        self._assert_machines_work(client)
        (pool,) = client.call("pool.get_all_records").values()
        if pool["ha_overcommitted"] and not self._job.ignores_plan:
            raise OperationError("the failover plan does not hold; see `vmpool ha plan`")

    def _needs_installation(self, machine: Machine, client: PoolClient) -> bool:
        status = _fetch_statuses(client)[self._uuid(machine)]
        is_done = status["run"] == self._job.run and status["step"] != self._download
        return not is_done and bool(self._preview(machine, client)["updates"])

    def _is_rebooting(self, machine: Machine, client: PoolClient) -> bool:
        # In this order, because an evacuation turns into a reboot, and that into a new report.
        if evacuations_of(client, machine.host) or self._preview(machine, client)["is_rebooting"]:
            return True
        return _fetch_statuses(client)[self._current]["boot_id"] != self._boot_id

    def _status_without_problem(self, machine: Machine) -> Mapping[str, str]:
        status = self._retry(_fetch_statuses)[self._uuid(machine)]
        if status["problem"]:
            raise OperationError(f"{machine.name}: {status['problem']}")
        return status

    def _preview(self, machine: Machine, client: PoolClient) -> Mapping[str, Any]:
        job = self._job
        options = job.is_security_only, job.guests.value, job.allow_overcommit
        return dict(client.call("pool.preview_patch", self._uuid(machine), *options))

    def _record(self, machine: str, boot_id: str) -> None:
        """Record the machine in progress. Raises ApiError if the run has been ended."""
        with open_client(self._target) as client:
            (pool,) = client.call("pool.get_all")
            client.call("pool.report_patch_machine", pool, self._job.run, machine, boot_id)
        self._current, self._boot_id = machine, boot_id

    def _uuid(self, machine: Machine) -> str:
        return self._uuids[machine.address]


def _fetch_statuses(client: PoolClient) -> Mapping[str, Mapping[str, str]]:
    return dict(client.call("pool.get_patch_status"))


def _fetch_live_addresses(client: PoolClient) -> set[str]:
    hosts = client.call("host.get_all_records").values()
    live = {x["address"] for x in hosts if client.call("host_metrics.get_live", x["metrics"])}
    return live | {x.address for x in fetch_machines(client) if x.state}
