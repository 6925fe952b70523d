"""The leader's machine removes other machines from the pool, with simulated hosts.

tests/e2e/lab covers real machines.
"""

import os
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
from msgspec.structs import replace

from pool_master.core.state.ejection import KEY_REVOCATION_PROGRESS
from shared.xenapi.jobs import RemovalJob
from tests.e2e.conftest import MakeVm
from tests.e2e.maintenance import UNREAD_BYTES, plan_of, target_of
from tests.e2e.sdk.transfers import new_disk, put
from tests.support.browser import needs_browser, region
from tests.support.pool import RunningPool, until
from vmpool.client.job_queue import list_jobs, run_and_report
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.machine.config.plan import Machine, revoke
from vmpool.machine.jobs import ejection
from vmpool.machine.jobs.ejection import MachineRemoval, report_machines
from vmpool.machine.joining.plan_store import PlanStore

UUID = "0d6f3c5e-8a51-4a0c-9d5b-6f6f3f1d2c9a"


@pytest.fixture
def client(pool: RunningPool) -> Iterator[PoolClient]:
    with open_client(target_of(pool)) as client:
        yield client


@pytest.fixture
def store(tmp_path: Path) -> PlanStore:
    """A plan with two machines, one of them without a host that lives."""
    store = plan_of(tmp_path, ["192.0.2.1"])
    new = Machine(name="gone", address="192.0.2.2", uuid=UUID)
    store.change(lambda plan: replace(plan, machines=[*plan.machines, new]))
    return store


def removals(client: PoolClient) -> list[RemovalJob]:
    return [work for work in list_jobs(client) if isinstance(work, RemovalJob)]


def carry_on(pool: RunningPool, client: PoolClient, store: PlanStore) -> None:
    """Do what the process does that the leader's machine begins for a removal."""
    (work,) = removals(client)
    run_and_report(target_of(pool), work, lambda *_: MachineRemoval(client, store, "", work).run())


def ordered(client: PoolClient, store: PlanStore) -> str:
    """Order the removal of a host that never was there, and return the task."""
    host = client.call("host.create", UUID, "gone", "", "gone", "192.0.2.2")
    report_machines(client, store)
    assert not removals(client)
    task = client.call("Async.pool.eject", host)
    assert removals(client)
    return str(task)


def forget_host(client: PoolClient, _: PlanStore) -> None:
    client.call("host.destroy", client.call("host.get_by_uuid", UUID))


def void_keys(_: PoolClient, store: PlanStore) -> None:
    store.change(lambda plan: revoke(plan, plan.machines[1]))


def do_both(client: PoolClient, store: PlanStore) -> None:
    void_keys(client, store)
    forget_host(client, store)


@pytest.mark.parametrize("done", [lambda *_: None, void_keys, do_both])
def test_the_next_leaders_machine_completes_a_removal_from_any_step(
    pool: RunningPool,
    client: PoolClient,
    store: PlanStore,
    done: Callable[[PoolClient, PlanStore], None],
) -> None:
    task = ordered(client, store)
    done(client, store)
    carry_on(pool, client, store)
    assert client.call("task.get_status", task) == "success"
    assert not removals(client)
    assert store.read().member(UUID) is None
    assert UUID not in {x["uuid"] for x in client.call("host.get_all_records").values()}


class BusyPool(PoolClient):
    """So many changes that every other look finds a copy of the log behind."""

    looks = 0

    def call(self, method: str, *parameters: Any) -> Any:
        answer = super().call(method, *parameters)
        if method == "pool.get_masters":
            self.looks += 1
            answer["m1"] = {"log_store_state": "behind" if self.looks % 2 else "complete"}
        return answer


def master_removed(pool: RunningPool, client: PoolClient, store: PlanStore) -> tuple[str, int]:
    """Try to take a master out of a busy pool; return the task, and how often was looked for all copies of the log."""
    store.change(lambda plan: replace(plan, leading=["m1", "gone"]))
    task, busy = ordered(client, store), BusyPool(target_of(pool))
    carry_on(pool, busy, store)
    busy.logout()
    return task, busy.looks


def test_a_master_leaves_as_soon_as_the_others_have_the_log(
    pool: RunningPool, client: PoolClient, store: PlanStore
) -> None:
    task, looks = master_removed(pool, client, store)
    assert client.call("task.get_status", task) == "success"
    assert looks == 4, "before its VMs leave, and before its keys are void"


def test_a_master_stays_while_another_one_lacks_the_log(
    pool: RunningPool, client: PoolClient, store: PlanStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ejection, "MASTERS_READY_TIMEOUT_S", 0.0)
    task, _ = master_removed(pool, client, store)
    assert "the log store on m1 is incomplete" in client.call("task.get_error_info", task)[1]
    assert store.read().member(UUID)
    forget_host(client, store)


def test_a_removal_fails_with_a_reason_if_the_pool_has_come_to_need_the_machine(
    pool: RunningPool, client: PoolClient, store: PlanStore
) -> None:
    task = ordered(client, store)
    store.change(lambda plan: replace(plan, arbiter="gone"))
    carry_on(pool, client, store)
    code, why = client.call("task.get_error_info", task)
    assert (code, "the only log store" in why) == ("OPERATION_NOT_ALLOWED", True)
    assert store.read().member(UUID)
    forget_host(client, store)


def test_cancelling_does_not_keep_a_machine_whose_keys_may_be_revoked(
    pool: RunningPool, client: PoolClient, store: PlanStore
) -> None:
    """Only the leader's machine may have known of it when it failed, and tells the others when it is back."""
    task = ordered(client, store)
    client.call("pool.report_ejection", task, KEY_REVOCATION_PROGRESS, "revoking its keys")
    client.call("task.cancel", task)
    carry_on(pool, client, store)
    assert client.call("task.get_status", task) == "success"
    assert store.read().member(UUID) is None


def joined(store: PlanStore, uuid: str) -> None:
    """Make the second machine of the plan a live host."""
    store.change(
        lambda plan: replace(
            plan, machines=[plan.machines[0], replace(plan.machines[1], uuid=uuid)]
        )
    )


def test_a_machine_stays_while_a_client_gets_a_disk_from_it(
    pool: RunningPool, client: PoolClient, store: PlanStore, xenapi: Any, hosts: dict[str, str]
) -> None:
    disk, home = new_disk(xenapi, UNREAD_BYTES), hosts["host1"]
    assert put(pool, os.urandom(UNREAD_BYTES), vdi=disk)[0] == 200
    joined(store, xenapi.host.get_uuid(home))
    report_machines(client, store)
    others = [host for host in hosts.values() if host != home]
    for host in others:  # Else one of them could serve it.
        xenapi.host.disable(host)
    query = urlencode({"vdi": disk, "session_id": pool.log_in()})
    with (
        urllib.request.urlopen(f"{pool.server}/export_raw_vdi?{query}"),
        ThreadPoolExecutor() as machine,
    ):
        for host in others:
            xenapi.host.enable(host)
        task = xenapi.Async.pool.eject(home)
        removing = machine.submit(carry_on, pool, client, store)
        doing = "waiting until its disk transfers have finished"
        until(
            lambda: xenapi.task.get_name_description(task) == doing,
            what="the task reports that it is waiting",
        )
        xenapi.task.cancel(task)
        removing.result()
    assert xenapi.task.get_status(task) == "cancelled"
    assert xenapi.host.get_enabled(home)
    until(
        lambda: not xenapi.VDI.get_current_operations(disk),
        what="the disk has no operation in progress",
    )
    xenapi.VDI.destroy(disk)


def test_cancelling_in_time_keeps_the_machine(
    pool: RunningPool, client: PoolClient, store: PlanStore, xenapi: Any, make_vm: MakeVm
) -> None:
    host = xenapi.host.get_all()[0]
    uuid = xenapi.host.get_uuid(host)
    joined(store, uuid)
    vm = make_vm("moves away")
    xenapi.VM.start_on(vm, host, False, False)
    report_machines(client, store)
    task = client.call("Async.pool.eject", host)
    client.call("task.cancel", task)
    carry_on(pool, client, store)
    assert client.call("task.get_status", task) == "cancelled"
    assert store.read().member(uuid)
    until(
        lambda: not xenapi.host.get_current_operations(host),
        what="the host is no longer being evacuated",
    )
    assert xenapi.VM.get_power_state(vm) == "Running"
    assert xenapi.host.get_enabled(host)


@needs_browser
def test_the_web_ui_shows_a_removals_effects_progress_and_remaining_steps(
    page: Any, client: PoolClient, xenapi: Any, hosts: dict[str, str], homes: dict[str, str]
) -> None:
    """No removal runs: the test reports the progress as the leader's machine would."""
    disk = new_disk(xenapi, sr=homes["host2"])
    (record,) = client.call("pool.get_all")
    uuid = client.call("host.get_uuid", hosts["host2"])
    plan = region(page, "Remove host2")
    page.get_by_role("link", name="host2", exact=True).click()
    for needed in ("it has the only copy of the log", ""):
        machine = {"name": "host2", "needed": needed}
        client.call("pool.set_machines", record, {uuid: machine})
        page.get_by_role("button", name="More").click()
        page.get_by_role("button", name="Remove…").click()
        is_needed = plan.get_by_text(
            "The host cannot be removed now: it has the only copy of the log"
        )
        is_needed.wait_for(state="visible" if needed else "detached")
        assert plan.get_by_role("button", name="Remove now").is_disabled() == bool(needed)
        if needed:
            plan.get_by_role("button", name="Cancel").click()
    plan.get_by_text("of local disks and snapshots will be copied").wait_for()
    plan.get_by_label("Also move halted VMs").click()
    plan.get_by_text("The pool will lose:").wait_for()
    plan.get_by_text("the unattached disk").wait_for()
    late = new_disk(xenapi, sr=homes["host2"])
    plan.get_by_role("button", name="Remove now").click()
    page.get_by_text("not confirmed the loss of the unattached disk").first.wait_for()
    xenapi.VDI.destroy(late)
    page.get_by_role("button", name="More").click()
    page.get_by_role("button", name="Remove…").click()
    plan.get_by_role("button", name="Remove now").click()

    (asked,) = until(lambda: removals(client), what="the removal is requested")
    client.call("pool.report_ejection", asked.task, 0.5, "waits until its lease ends")
    region(page, "Removing host2").get_by_text("until its lease ends").wait_for()

    client.call("task.end_job", asked.id)
    done = page.get_by_role("dialog", name="Removed host2")
    done.get_by_text("apt-get purge vmpool").wait_for()
    client.call("pool.set_machines", record, {})
    xenapi.VDI.destroy(disk)


@needs_browser
def test_a_removal_is_shown_also_if_its_caller_waits_for_the_end(
    page: Any, pool: RunningPool, client: PoolClient, hosts: dict[str, str]
) -> None:
    (record,) = client.call("pool.get_all")
    machine = {client.call("host.get_uuid", hosts["host2"]): {"name": "host2", "needed": ""}}
    client.call("pool.set_machines", record, machine)
    page.get_by_role("link", name="host2", exact=True).click()
    with open_client(target_of(pool)) as caller, ThreadPoolExecutor() as elsewhere:
        removing = elsewhere.submit(caller.call, "pool.eject", hosts["host2"])
        (asked,) = until(lambda: removals(client), what="the removal is requested")
        try:
            region(page, "Removing host2").wait_for()
        finally:
            client.call("task.end_job", asked.id)
        removing.result()
    client.call("pool.set_machines", record, {})


@needs_browser
def test_a_master_only_machine_is_removed_from_the_web_uis_list_of_masters(
    page: Any, client: PoolClient
) -> None:
    (record,) = client.call("pool.get_all")
    (name,) = client.call("pool.get_masters")
    client.call("pool.set_machines", record, {UUID: {"name": name, "needed": ""}})
    page.get_by_role("link", name="Pool", exact=True).click()
    page.get_by_role("button", name=f"Remove {name}").click()
    page.get_by_role("dialog").get_by_role("button", name="Remove").click()

    (asked,) = until(lambda: removals(client), what="the removal is requested")
    assert asked.machine == UUID
    client.call("task.end_job", asked.id)
    page.get_by_role("dialog", name=f"Removed {name}").wait_for()
    client.call("pool.set_machines", record, {})


@needs_browser
def test_a_machine_that_high_availability_needs_is_not_removed(
    page: Any, client: PoolClient, xenapi: Any, hosts: dict[str, str], make_vm: MakeVm
) -> None:
    (record,) = xenapi.pool.get_all()
    vm = make_vm("protected")
    xenapi.VM.set_ha_restart_priority(vm, "restart")
    xenapi.VM.start_on(vm, hosts["host1"], False, False)
    xenapi.host.disable(hosts["host3"])
    xenapi.pool.enable_ha([], {})
    xenapi.pool.set_ha_host_failures_to_tolerate(record, 1)
    machine = {xenapi.host.get_uuid(hosts["host2"]): {"name": "host2", "needed": ""}}
    client.call("pool.set_machines", record, machine)
    page.get_by_role("link", name="host2", exact=True).click()
    page.get_by_role("button", name="More").click()
    page.get_by_role("button", name="Remove…").click()

    plan = region(page, "Remove host2")
    plan.get_by_text("not all protected VMs could be restarted").wait_for()
    assert plan.get_by_role("button", name="Remove now").is_disabled()

    xenapi.pool.set_ha_host_failures_to_tolerate(record, 0)
    xenapi.pool.disable_ha()
    xenapi.host.enable(hosts["host3"])
    client.call("pool.set_machines", record, {})
