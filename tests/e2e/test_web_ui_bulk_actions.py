"""Bulk actions in the web UI's tables of VMs, users, replicas and jobs."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.conftest import MakeVm
from tests.e2e.replicated_vms import destroy_replicated, replicate
from tests.support.browser import needs_browser, open_view, region, table_row
from tests.support.pool import RunningPool, until
from vmpool.backup.store.directory import Store

pytestmark = needs_browser
needs_nbd = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")


def run_confirmed_action(page: Any, label: str) -> None:
    """Run the bulk action with this label on the selected rows, and confirm it."""
    region(page, "Selection").get_by_role("button", name=label).click()
    page.get_by_role("dialog").get_by_role("button", name=label).click()


def test_selected_vms_that_a_filter_hides_are_not_affected(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    tags = {"payroll": "keep", "scratch": "trial/a", "sandbox": "/trial/b"}
    vms = {name: make_vm(name, tags=[tag]) for name, tag in tags.items()}
    open_view(page, "VMs")
    for name in vms:
        page.get_by_label(f"Select {name}").check()
    bar = region(page, "Selected VMs")

    page.get_by_role("link", name="trial 2").click()
    bar.get_by_text("2 selected").wait_for()
    page.get_by_role("searchbox").fill("scratch")
    bar.get_by_text("1 selected").wait_for()
    bar.get_by_role("button", name="Start", exact=True).click()

    bar.get_by_text("Start: 1 of 1 done").wait_for()
    started = [name for name, vm in vms.items() if xenapi.VM.get_power_state(vm) != "Halted"]
    assert started == ["scratch"]


def test_only_the_selected_users_are_removed(page: Any, xenapi: Any) -> None:
    users = {
        name: xenapi.subject.create({"subject_identifier": name, "other_config": {}})
        for name in ("former1", "former2", "remaining")
    }
    open_view(page, "Users")
    for name in ("former1", "former2"):
        table_row(page, name).get_by_role("checkbox").check()

    run_confirmed_action(page, "Remove")

    table_row(page, "former2").wait_for(state="detached")
    assert {*users.values()} & {*xenapi.subject.get_all()} == {users["remaining"]}
    xenapi.subject.destroy(users["remaining"])


@pytest.mark.nightly
@needs_nbd
def test_only_the_selected_replications_are_stopped_and_the_replica_remains(
    page: Any, pool: RunningPool, xenapi: Any, make_vm: MakeVm, homes: dict[str, str]
) -> None:
    local, remote, unselected = (make_vm(name) for name in ("local", "remote", "unselected"))
    replicate(xenapi, local, homes)
    for vm in (remote, unselected):
        xenapi.VM.replicate_to_pool(vm, "rome", "3600", ["1"])
    open_view(page, "Replicas")
    for row in ("local on host2", "remote in pool rome"):
        table_row(page, row).get_by_role("checkbox").check()

    run_confirmed_action(page, "Stop replication")

    for row in ("local on host2", "remote in pool rome"):
        table_row(page, row).wait_for(state="detached")
    assert xenapi.VM.get_site_replication(unselected)["pool"] == "rome"
    assert xenapi.SR.get_VDIs(homes["host2"]), "the replica remains"
    destroy_replicated(pool, xenapi, local)


@pytest.mark.nightly
@needs_nbd
def test_a_running_and_a_waiting_job_are_cancelled_together(
    page: Any, xenapi: Any, make_vm: MakeVm, tmp_path: Path
) -> None:
    vm, (pool,), store = make_vm("queued"), xenapi.pool.get_all(), Store(tmp_path)
    store.initialize()
    xenapi.pool.set_backup_schedule(pool, {"target": str(tmp_path)})
    with store.backup_lock():  # the first backup waits for this lock
        tasks = [xenapi.Async.VM_backup.run([vm]) for _ in range(2)]
        open_view(page, "Tasks")
        page.get_by_role("link", name="Job queue").click()
        page.get_by_role("button", name="Cancel Backups: run").nth(1).wait_for()
        page.get_by_label("Select all rows").check()

        region(page, "Selection").get_by_role("button", name="Cancel jobs").click()

        until(
            lambda: {xenapi.task.get_status(task) for task in tasks} == {"cancelled"},
            what="both tasks are cancelled",
        )
    assert not store.backups()
    xenapi.pool.set_backup_schedule(pool, {})
