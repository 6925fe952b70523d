"""An update job that takes over from another leader, or that loses the leadership."""

import time
from collections import Counter
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from time import time as machine_time
from typing import Any, Final

import pytest
from msgspec.structs import replace

from pool_master.core.hosts.update_order import Machine
from shared.settings.definitions import EVACUATED_FOR_UPDATE, INSTALLATION, RESTARTS_UNTIL
from shared.settings.ha_timeout import PLANNED_RESTART_S
from shared.xenapi.jobs import UpdateJob
from tests.e2e.maintenance import plan_of
from vmpool.client import retry
from vmpool.client.errors import ApiError, Interrupted, OperationError
from vmpool.client.settings import Target
from vmpool.machine.config.plan import Installation, with_installation, with_installation_failure
from vmpool.machine.jobs import pool_update, rolling_update
from vmpool.machine.joining.plan_store import PlanStore

TARGET: Final = Target(servers=("https://m1",), user="", password="", ca_file="", is_insecure=False)
ADDRESSES: Final = {f"m{number}": f"10.0.0.{number}" for number in (1, 2, 3)}
CALLS_PER_INSTALLATION: Final = 30
JOB: Final = UpdateJob(
    id="job", name="", lane="", version="2", packages="", in_place=True, allow_overcommit=False
)


@dataclass
class ThreeMachines:
    """The API of a pool whose leader is m1. An installation takes several API calls.

    The installation continues whatever happens to its request. A machine that has not begun
    responds to an inactive request with an error.

    Attributes:
        restarting: the machine whose master is unreachable until it has been updated.
        crashing: the machine whose master is unreachable after its update.
        silent: the machine that ignores all requests.
    """

    store: PlanStore
    updated: list[str] = field(default_factory=list)
    restarting: str = ""
    crashing: str = ""
    silent: str = ""
    calls: Counter[str] = field(default_factory=Counter)
    is_leader: bool = True
    software_update: dict[str, str] = field(default_factory=dict)
    evacuated: set[str] = field(default_factory=set)
    other_config: dict[str, str] = field(default_factory=dict)

    def request_as_previous_leader(self, name: str, *, valid_s: float = 3_600) -> None:
        uuids = tuple(x.uuid for x in self.store.read().members if x.name == name)
        request = Installation(machines=uuids, version=JOB.version, until_s=time.time() + valid_s)
        self.store.change(lambda plan: with_installation(plan, request))

    def requested(self) -> list[str]:
        plan = self.store.read()
        uuids = plan.installation.machines if plan.installation.is_active(machine_time()) else ()
        return [x.name for x in plan.members if x.uuid in {*uuids} - {*plan.installation.errors}]

    def advance_installations(self) -> None:
        self.calls.update({*self.calls, *self.requested()} - {self.silent})
        plan = self.store.read()
        for machine in (x for x in plan.members if x.name not in {*self.calls, self.silent}):
            failed = replace(plan.installation, errors={machine.uuid: "not installed"})
            if machine.uuid in failed.machines:
                record = partial(with_installation_failure, failed=failed, machine=machine.uuid)
                self.store.change(record)

    def set_other_config_key(self, _class: str, _ref: str, key: str, value: str) -> None:
        self.other_config[key] = value

    def call(self, method: str, *arguments: object) -> Any:
        if not self.is_leader:
            raise ApiError(["HOST_IS_SLAVE", ADDRESSES["m2"]])
        self.advance_installations()
        self.updated = [
            name for name, count in self.calls.items() if count > CALLS_PER_INSTALLATION
        ]
        assert len(self.calls) - len(self.updated) <= 1, "two machines are installing"
        if method in {"host.get_all_records", "pool.get_masters"}:
            return {name: self._host_and_master(name) for name in ADDRESSES}
        if method == "pool.get_other_config":
            return self.other_config
        if method == "host.enable":
            assert arguments[0] in self.updated or arguments[0] not in self.calls, (
                "still installing"
            )
            self.evacuated.remove(str(arguments[0]))
        return self.software_update if method == "pool.get_software_update" else ["reference"]

    def _host_and_master(self, name: str) -> dict[str, object]:
        version = JOB.version if name in self.updated else "1"
        is_down = name == (self.crashing if name in self.updated else self.restarting)
        return {
            "name_label": name,
            "address": ADDRESSES[name],
            "software_version": {"vmpool": version},
            "enabled": name not in self.evacuated,
            "other_config": {EVACUATED_FOR_UPDATE.key: "true"} if name in self.evacuated else {},
            "state": "unreachable" if is_down else "leader" if name == "m1" else "standby",
            "extra_s": PLANNED_RESTART_S,
            "transfers": "",
        }


@pytest.fixture
def pool(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ThreeMachines:
    pool = ThreeMachines(plan_of(tmp_path, list(ADDRESSES.values())))
    pool.store.change(lambda plan: replace(plan, leading=[x.master_id for x in plan.members]))
    for module in (pool_update, rolling_update, retry):
        monkeypatch.setattr(module, "open_client", lambda _target: nullcontext(pool))
    monkeypatch.setattr(rolling_update, "storage_tasks_on", lambda *_: "")
    monkeypatch.setattr(rolling_update, "assert_in_service", lambda *_: None)
    monkeypatch.setattr(rolling_update, "READY_TIMEOUT_S", 0.0)
    monkeypatch.setattr(pool_update, "needs_in_place", lambda *_, **__: False)
    monkeypatch.setattr(pool_update, "READY_TIMEOUT_S", 0.0)
    monkeypatch.setattr(pool_update, "POLL_INTERVAL_S", 0.0)
    return pool


@pytest.mark.parametrize("installing", ADDRESSES)
def test_no_other_machine_is_updated_while_one_is_still_installing(
    pool: ThreeMachines, installing: str
) -> None:
    pool.request_as_previous_leader(installing)
    pool_update.run_update(TARGET, JOB, pool.store)
    assert pool.updated[0] == installing
    assert not pool.store.read().installation.machines
    assert not pool.other_config[INSTALLATION.key]


def test_an_expired_request_that_was_not_begun_does_not_stop_the_update(
    pool: ThreeMachines,
) -> None:
    pool.request_as_previous_leader("m1", valid_s=-1)
    pool_update.run_update(TARGET, JOB, pool.store)
    assert pool.updated == ["m2", "m3", "m1"]


def test_the_update_stops_if_the_master_in_progress_does_not_return(pool: ThreeMachines) -> None:
    pool.request_as_previous_leader("m3")
    pool.crashing = "m3"
    with pytest.raises(OperationError, match="m3 has not resumed"):
        pool_update.run_update(TARGET, JOB, pool.store)
    assert pool.updated == ["m3"]


def test_a_former_leader_leaves_the_request_to_its_successor(
    pool: ThreeMachines, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_leadership(_seconds: float) -> None:
        pool.is_leader = False
        raise KeyboardInterrupt

    monkeypatch.setattr(time, "sleep", lose_leadership)
    with pytest.raises(Interrupted):
        pool_update.run_update(TARGET, JOB, pool.store)
    assert pool.requested() == ["m2"]


def test_a_master_that_was_restarting_at_the_takeover_may_return(pool: ThreeMachines) -> None:
    pool.restarting = "m3"
    pool_update.run_update(TARGET, JOB, pool.store)
    assert pool.updated == ["m3", "m2", "m1"]


def test_a_request_that_arrives_after_the_takeover_is_awaited(
    pool: ThreeMachines, monkeypatch: pytest.MonkeyPatch
) -> None:
    def receive_request(*_arguments: object) -> None:
        if not pool.calls:
            pool.request_as_previous_leader("m3")

    monkeypatch.setattr(rolling_update, "await_transfers", receive_request)
    pool_update.run_update(TARGET, JOB, pool.store)
    assert pool.updated == ["m3", "m2", "m1"]


@pytest.mark.parametrize("is_takeover", [False, True])
@pytest.mark.parametrize("is_ended", [False, True])
def test_a_stopped_job_leaves_the_request_unless_the_update_was_ended(
    pool: ThreeMachines, monkeypatch: pytest.MonkeyPatch, *, is_ended: bool, is_takeover: bool
) -> None:
    def stop(_seconds: float) -> None:
        raise KeyboardInterrupt

    if is_takeover:
        pool.request_as_previous_leader("m2")
    pool.software_update = {} if is_ended else {"version": JOB.version}
    monkeypatch.setattr(time, "sleep", stop)
    with pytest.raises((Interrupted, KeyboardInterrupt)):
        pool_update.run_update(TARGET, JOB, pool.store)
    assert pool.requested() == ([] if is_ended else ["m2"])


@pytest.mark.parametrize("in_place", [False, True])
def test_a_failure_of_the_installation_in_progress_undoes_its_preparation(
    pool: ThreeMachines, *, in_place: bool
) -> None:
    pool.software_update = {"version": JOB.version}
    pool.request_as_previous_leader("m3")
    pool.crashing = "m3"
    if in_place:
        pool.other_config[RESTARTS_UNTIL.key] = "1"
    else:
        pool.evacuated.add("m3")
    with pytest.raises(OperationError, match="m3 has not resumed"):
        pool_update.run_update(TARGET, replace(JOB, in_place=in_place), pool.store)
    assert not pool.evacuated
    assert not any(pool.other_config.values())
    assert not pool.requested()


def run_until_stopped(pool: ThreeMachines, job: UpdateJob = JOB) -> None:
    """Run a job that is stopped when it first waits for an installation."""

    def stop(_seconds: float) -> None:
        raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "sleep", stop)
        with pytest.raises(Interrupted):
            pool_update.run_update(TARGET, job, pool.store)


@pytest.mark.parametrize("loss", ["ended", "not replicated", "clock ahead", "other packages"])
def test_an_installation_is_awaited_whatever_has_happened_to_its_request(
    pool: ThreeMachines, monkeypatch: pytest.MonkeyPatch, loss: str
) -> None:
    before = pool.store.read()
    pool.software_update = {} if loss == "ended" else {"version": JOB.version}
    pool.restarting = "m3"  # It is therefore first in the order, but not for the next job.
    run_until_stopped(pool)
    pool.restarting = ""
    if loss == "not replicated":
        pool.store.change(lambda _: before)
    if loss == "clock ahead":
        monkeypatch.setattr(time, "time", lambda: machine_time() + 1_860)
    job = replace(JOB, packages="other") if loss == "other packages" else JOB
    pool_update.run_update(TARGET, job, pool.store)
    assert pool.updated == ["m3", "m2", "m1"]


def test_the_failure_of_other_packages_does_not_stop_the_update(pool: ThreeMachines) -> None:
    pool.request_as_previous_leader("m3")
    (uuid,) = (request := pool.store.read().installation).machines
    failed = replace(request, errors={uuid: "no space"})
    pool.store.change(partial(with_installation_failure, failed=failed, machine=uuid))
    pool_update.run_update(TARGET, replace(JOB, packages="other"), pool.store)
    assert len(pool.updated) == len(ADDRESSES)


@pytest.mark.parametrize("in_place", [False, True])
def test_an_ended_update_leaves_an_installing_host_prepared_for_its_restart(
    pool: ThreeMachines, monkeypatch: pytest.MonkeyPatch, *, in_place: bool
) -> None:
    def evacuate(_update: object, batch: list[Machine]) -> None:
        pool.evacuated.add(batch[0].name)

    monkeypatch.setattr(rolling_update.RollingUpdate, "_evacuate", evacuate)
    job = replace(JOB, in_place=in_place)
    run_until_stopped(pool, job)
    assert pool.other_config[RESTARTS_UNTIL.key] if in_place else pool.evacuated == {"m2"}
    pool_update.run_update(TARGET, job, pool.store)
    assert not pool.evacuated
    assert not any(pool.other_config.values())


def test_a_machine_that_never_responds_stops_the_update_only_twice(
    pool: ThreeMachines, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool_update, "INSTALL_TIMEOUT_S", 0.0)
    pool.software_update, pool.silent = {"version": JOB.version}, "m3"
    pool.request_as_previous_leader("m3")
    for is_remembered in (True, False):
        with pytest.raises(OperationError, match="m3 did not install the update in time"):
            pool_update.run_update(TARGET, JOB, pool.store)
        assert bool(pool.store.read().installation.machines) is is_remembered
        assert not pool.requested()
