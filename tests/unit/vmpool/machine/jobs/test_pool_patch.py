"""The patch job against the master's core, with machines that respond to each request at once."""

import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import pytest
from msgspec.structs import replace

from host_agent.core.control.conditions import ROUND_INTERVAL_S, ROUNDS_TO_CHANGE
from pool_master.core.log import events as ev
from pool_master.core.state.with_changes import with_changes
from shared.protocol.codec import EPOCH
from shared.settings.ha_timeout import PLANNED_RESTART_S
from shared.xenapi.jobs import PatchJob
from shared.xenapi.patching import INSTALL_STEPS, REBOOT_TIMEOUT_S_DEFAULT, PatchResponse
from tests.e2e.maintenance import plan_of
from tests.support.facts import POOL, a_pool, condition_began, host_described, host_ref, host_uuid
from tests.support.jobs import end_first_job, queued_jobs
from tests.support.spec import Example, bind, given
from tests.unit.pool_master.core.maintenance.patches import LIBRARY, report, with_machines
from vmpool.client import retry
from vmpool.client.errors import ApiError, Interrupted, OperationError
from vmpool.client.settings import Target
from vmpool.machine.jobs import ha_pause, pool_patch, pool_update, rolling_update
from vmpool.machine.joining.plan_store import PlanStore

TARGET: Final = Target(servers=("https://n1",), user="", password="", ca_file="", is_insecure=False)
NUMBERS: Final = (1, 2, 3)
ALL_STEPS: Final = ["install 2", "reboot 2", "install 3", "reboot 3", "install 1", "reboot 1"]


class Killed(BaseException):
    """The job's process has died. None of its later calls has an effect."""


@dataclass
class Machines:
    """The API of a pool with HA whose machines have no guests. The first has the leader.

    Attributes:
        steps: the installations and reboots so far.
        problems: the problem with which a machine responds, by its number and the step's name.
        lost: the machine that does not return from its reboot.
        after_reboot: is called when a machine has returned.
        masters: the number of masters that the pool's core knows of.
        calls_left: the number of calls after which the job's process dies.
    """

    example: Example
    store: PlanStore
    steps: list[str] = field(default_factory=list)
    problems: dict[tuple[int, str], str] = field(default_factory=dict)
    requests_reboot: bool = True
    lost: int = 0
    after_reboot: Callable[[], object] = lambda: None
    log_state: str = "complete"
    masters: int = 3
    calls_left: float = float("inf")
    responses: dict[int, PatchResponse] = field(default_factory=dict)

    def run(self) -> None:
        (job,) = queued_jobs(self.example, PatchJob)
        pool_patch.run_patch(TARGET, job, self.store)

    def set_other_config_key(self, name: str, ref: str, key: str, value: str) -> None:
        self.call(f"{name}.remove_from_other_config", ref, key)
        if value:
            self.call(f"{name}.add_to_other_config", ref, key, value)

    def call(self, method: str, *arguments: Any) -> Any:
        self.calls_left -= 1
        if self.calls_left < 0:
            raise Killed
        self._respond()
        if method == "pool.get_masters":
            return {f"n{number}": self._master(number) for number in NUMBERS}
        if method == "pool.step_down_master":
            raise ApiError(["OPERATION_NOT_ALLOWED", "no other master can lead"])
        if method == "Async.host.reboot":
            return self._reboot(next(n for n in NUMBERS if host_ref(n) == arguments[0]))
        if bind(method, *arguments)[0].decide is None:
            return self.example.answer(method, *arguments)
        return self.example.when_called(method, *arguments).then_apply()

    def send_report(self, number: int) -> None:
        is_installed, has_rebooted = (f"{x} {number}" in self.steps for x in ("install", "reboot"))
        needs_reboot = is_installed and self.requests_reboot and not has_rebooted
        report(
            self.example,
            number,
            boot_id="second" if has_rebooted else "first",
            updates=() if is_installed else (LIBRARY,),
            reboot_reasons=("a package requests it",) * needs_reboot,
            response=self.responses.get(number, PatchResponse()),
        )
        self.example.after(-10)

    def boot(self, number: int, boot_id: str) -> None:
        described = with_changes(
            host_described(number), boot_id=boot_id, address=f"10.0.0.{number}"
        )
        self.example.and_given(described)

    def _master(self, number: int) -> dict[str, object]:
        version = self.example.pool.hosts[host_ref(number)].software_version.get("vmpool", "")
        return {
            "address": f"10.0.0.{number}",
            "state": "leader" if number == 1 else "standby",
            "log_store_state": self.log_state,
            "version": version,
            "extra_s": PLANNED_RESTART_S,
            "transfers": "",
        }

    def _respond(self) -> None:
        request = self.store.read().installation
        for number in (n for n in NUMBERS if host_uuid(n) in request.machines):
            if self.responses.get(number, PatchResponse()).request == request.number:
                continue
            if request.version in INSTALL_STEPS and request.until_s:
                assert not self.example.pool.record.is_ha_active, "HA could fence the host"
                self.steps.append(f"install {number}")
            self.responses[number] = PatchResponse(
                request=request.number,
                run=request.packages,
                step=request.version,
                problem=self.problems.get((number, request.version), ""),
            )
            self.send_report(number)

    def _reboot(self, number: int) -> str:
        assert self.example.pool.record.is_ha_active == (self.masters == 3), "three need no pause"
        self.steps.append(f"reboot {number}")
        self.example.and_given(ev.HostDisabled(host=host_ref(number), until_boot=True))
        if number != self.lost:
            self.boot(number, "second")
            self.example.after(10)
            self.send_report(number)
            self.after_reboot()
        return "task"


def new_machines(directory: Path, monkeypatch: pytest.MonkeyPatch, *, masters: int = 3) -> Machines:
    directory.mkdir(exist_ok=True)
    store = plan_of(directory, [f"10.0.0.{number}" for number in NUMBERS])
    members = [replace(x, uuid=host_uuid(n)) for n, x in enumerate(store.read().members, 1)]
    store.change(lambda plan: replace(plan, machines=members, leading=[x.name for x in members]))
    example = with_machines(given(*a_pool(3), ev.HaEnabled(pool=POOL)), masters=masters)
    machines = Machines(example, store, masters=masters)
    for number in NUMBERS:
        machines.boot(number, "first")
        example.after(10)
        machines.send_report(number)
    example.when_called("pool.patch").then_apply()
    for module in (pool_patch, pool_update, rolling_update, retry):
        monkeypatch.setattr(module, "open_client", lambda _target: nullcontext(machines))
    monkeypatch.setattr(time, "time", lambda: example.now_us / 1e6)
    monkeypatch.setattr(time, "sleep", example.after)
    monkeypatch.setattr(rolling_update, "storage_tasks_on", lambda *_: "")
    monkeypatch.setattr(pool_patch, "wait_for_task", lambda *_: None)
    monkeypatch.setattr(pool_update, "POLL_INTERVAL_S", 0.0)
    once = retry.retry_until_success
    for module in (pool_patch, pool_update, rolling_update):
        attempt = lambda target, call, **_: once(target, call, timeout_s=0)  # noqa: E731
        monkeypatch.setattr(module, "retry_until_success", attempt)
    return machines


@pytest.fixture
def machines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machines:
    return new_machines(tmp_path, monkeypatch)


def assert_in_service(machines: Machines) -> None:
    pool = machines.example.pool
    assert pool.record.is_ha_active
    assert all(host.enabled and not host.other_config for host in pool.hosts.values())
    assert not machines.store.read().installation.machines


def paused_s(machines: Machines) -> float:
    return (machines.example.pool.record.ha_paused_until - EPOCH).total_seconds() - time.time()


def test_a_host_that_needs_no_reboot_is_not_evacuated(machines: Machines) -> None:
    machines.requests_reboot = False
    machines.run()
    assert machines.steps == ["install 2", "install 3", "install 1"]
    assert_in_service(machines)


@pytest.mark.parametrize("stride", [pytest.param(1, marks=pytest.mark.nightly), 37])
def test_a_job_that_dies_at_any_call_is_continued_without_repeating_a_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stride: int
) -> None:
    for calls in range(0, 10_000, stride):
        machines = new_machines(tmp_path / str(calls), monkeypatch)
        machines.calls_left = calls
        with suppress(Killed, Interrupted):
            machines.run()
        has_died, machines.calls_left = machines.calls_left < 0, float("inf")
        machines.run()
        assert machines.steps == ALL_STEPS, calls
        assert_in_service(machines)
        if not has_died:
            return
    pytest.fail("the job does not end")


def test_a_problem_of_the_last_machine_is_found_before_the_first_is_touched(
    machines: Machines,
) -> None:
    machines.problems[1, "patch-download"] = "/boot is full"
    with pytest.raises(OperationError, match="/boot is full"):
        machines.run()
    assert machines.steps == []


def test_a_failed_package_stops_the_run_and_resumes_ha(machines: Machines) -> None:
    machines.problems[2, "patch-install"] = "dpkg has not configured libssl3"
    with pytest.raises(OperationError, match="dpkg has not configured"):
        machines.run()
    assert machines.steps == ["install 2"]
    assert_in_service(machines)
    end_first_job(machines.example, PatchJob, "failed").when_called("pool.patch").then_apply()
    machines.run()
    assert machines.steps == ALL_STEPS


def test_a_machine_that_does_not_return_stops_the_run(machines: Machines) -> None:
    machines.lost = 2
    with pytest.raises(OperationError, match="has not returned from its reboot"):
        machines.run()
    assert machines.steps == ALL_STEPS[:2]


@pytest.mark.parametrize("fault", ["log store", "failover plan", "on host-2"])
def test_no_second_machine_is_touched_while_the_pool_is_unhealthy(
    machines: Machines, fault: str
) -> None:
    def break_pool() -> None:
        if fault == "log store":
            machines.log_state = "behind"
        elif fault == "failover plan":
            machines.example.and_given(
                ev.FailoverPlanned(pool=POOL, plan_exists_for=0, is_overcommitted=True)
            )
        else:
            machines.example.and_given(condition_began(host_ref(2)))

    machines.after_reboot = break_pool
    with pytest.raises(OperationError, match=fault):
        machines.run()
    assert machines.steps == ALL_STEPS[:2]


def test_a_fault_that_the_agent_reports_after_half_a_minute_stops_the_run(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    def sleep(seconds: float) -> None:
        if seconds > ROUND_INTERVAL_S * ROUNDS_TO_CHANGE:
            assert not machines.example.pool.record.is_ha_active
            machines.example.and_given(condition_began(host_ref(2)))

    machines.requests_reboot = False
    monkeypatch.setattr(time, "sleep", sleep)
    with pytest.raises(OperationError, match="on host-2"):
        machines.run()
    assert machines.steps == ["install 2"]


def test_the_pause_for_a_masters_reboot_outlasts_a_slow_evacuation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    machines, remaining_s = new_machines(tmp_path, monkeypatch, masters=2), list[float]()

    def copy_disks(_client: object, _task: str, meter: Callable[[float], None]) -> None:
        for _ in range(8):
            machines.example.after(500)
            meter(0.5)
        remaining_s.append(paused_s(machines))
        raise Killed

    monkeypatch.setattr(pool_patch, "wait_for_task", copy_disks)
    with suppress(Killed):
        machines.run()
    assert remaining_s[0] > REBOOT_TIMEOUT_S_DEFAULT


def interrupt_installation(machines: Machines, monkeypatch: pytest.MonkeyPatch) -> None:
    """Kill the job while the first machine installs."""
    send_report = machines.send_report

    def report_or_die(_machines: Machines, number: int) -> None:
        if machines.steps:
            machines.calls_left = 0
            raise Killed
        send_report(number)

    with monkeypatch.context() as patch, suppress(Killed):
        patch.setattr(Machines, "send_report", report_or_die)
        machines.run()
    machines.calls_left = float("inf")


def test_the_next_job_extends_the_pause_for_the_installation_that_it_awaits(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    interrupt_installation(machines, monkeypatch)
    machines.example.after(1_500)
    remaining_s = []

    def await_previous(_installer: object) -> None:
        remaining_s.append(paused_s(machines))
        raise Interrupted("the leader has changed")

    monkeypatch.setattr(pool_update.Installer, "await_previous_request", await_previous)
    with pytest.raises(Interrupted):
        machines.run()
    assert remaining_s[0] > rolling_update.INSTALL_TIMEOUT_S - 60


def test_ha_resumes_if_the_next_job_stops_after_that_installation(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    interrupt_installation(machines, monkeypatch)
    machines.send_report(2)
    machines.log_state = "behind"
    with pytest.raises(OperationError, match="log store"):
        machines.run()
    assert machines.steps == ["install 2"]
    assert_in_service(machines)


@pytest.mark.parametrize("seconds", [600, 7_200])
def test_a_users_pause_of_ha_is_neither_ended_nor_extended(
    machines: Machines, seconds: int
) -> None:
    record = machines.example.when_called("pool.pause_ha", seconds).then_apply().pool.record
    client: Any = machines
    ha_pause.pause_ha(1_800, client)
    assert paused_s(machines) >= 1_800
    ha_pause.resume_ha(client)
    change = machines.example.pool.record.ha_paused_until - record.ha_paused_until
    assert abs(change.total_seconds()) <= 30
