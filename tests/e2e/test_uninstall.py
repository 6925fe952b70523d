"""The CLI, xe and the web UI leave the same objects when they delete a VM (I53)."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from pool_master.core.vm.uninstallation import UNINSTALLED_OBJECTS_MAX
from shared.xenapi.refs import VdiRef, VmRef
from tests.e2e.conftest import MakeVm
from tests.e2e.replicated_vms import replicate
from tests.e2e.sdk.transfers import attach, new_disk
from tests.support.browser import needs_browser, open_view, region
from tests.support.cli import COMMAND_TIMEOUT_S, create_vm, environment, vmpool, xe_on
from tests.support.forked import run_forked
from tests.support.pool import RunningPool, until
from tests.support.storage import vbd_record

NAME = "doomed"
# Deletes the VM with this name and its disks.
Delete = Callable[[], object]


def _open_confirmation(page: Any) -> None:
    page.reload()
    open_view(page, "VMs")
    page.get_by_role("link", name=NAME, exact=True).click()
    page.get_by_role("complementary", name=NAME).get_by_role("button", name="More").click()
    page.get_by_role("button", name="Delete", exact=True).click()


def _delete_in_browser(page: Any) -> None:
    _open_confirmation(page)
    page.get_by_role("dialog").get_by_text("before (").wait_for()
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()


def _delete_selection_in_browser(page: Any) -> None:
    page.reload()
    open_view(page, "VMs")
    page.get_by_label("Search").fill(NAME)
    page.get_by_role("link", name=NAME, exact=True).wait_for()
    page.get_by_label("Select all listed VMs").click()
    region(page, "Selected VMs").get_by_role("button", name="More").click()
    page.get_by_role("button", name="Delete", exact=True).click()
    page.get_by_role("dialog").get_by_text("before (").wait_for()
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()


def _delete_with_cli(pool: RunningPool) -> None:
    on_terminal = environment(pool.data, TTY_COMPATIBLE="1", TTY_INTERACTIVE="1", COLUMNS="200")
    words = ["vm", "destroy", NAME, "--disks"]
    done = run_forked(words, stdin="y\n", environment=on_terminal, timeout_s=COMMAND_TIMEOUT_S)
    assert done.returncode == 0, done.stderr
    assert "Snapshot before (" in done.stderr


def _delete_with_xe(pool: RunningPool) -> None:
    with xe_on(pool) as xe:
        assert "(before)" in xe(f"vm-uninstall vm={NAME} force=true")


@pytest.fixture(
    params=[
        "cli",
        "xe",
        pytest.param("web UI", marks=needs_browser),
        pytest.param("web UI selection", marks=[needs_browser, pytest.mark.nightly]),
    ]
)
def delete(request: pytest.FixtureRequest, pool: RunningPool) -> Delete:
    clients: dict[str, Delete] = {
        "cli": lambda: _delete_with_cli(pool),
        "xe": lambda: _delete_with_xe(pool),
        "web UI": lambda: _delete_in_browser(request.getfixturevalue("page")),
        "web UI selection": lambda: _delete_selection_in_browser(request.getfixturevalue("page")),
    }
    return clients[request.param]


def test_each_client_keeps_only_borrowed_disks_and_the_last_replica(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm, homes: dict[str, str], delete: Delete
) -> None:
    vm, home = VmRef(make_vm(NAME)), next(iter(homes.values()))
    read_only, added = (VdiRef(new_disk(xenapi, sr=home)) for _ in range(2))
    xenapi.VBD.create(vbd_record(vm, read_only) | {"mode": "RO", "userdevice": "5"})
    replicate(xenapi, vm, homes)
    (replica,) = (x for x in xenapi.VM.get_snapshots(vm) if xenapi.VM.get_replicates(x))
    snapshot = xenapi.VM.snapshot(vm, "before")
    xenapi.VBD.create(vbd_record(snapshot, added))
    copies = {xenapi.VBD.get_VDI(vbd) for vbd in xenapi.VM.get_VBDs(replica)}
    gone = {vm, *xenapi.VM.get_snapshots(vm)} - {replica}

    def disks() -> set[str]:
        records = xenapi.VDI.get_all_records().items()
        return {ref for ref, x in records if x["managed"] and x["SR"] in homes.values()}

    delete()

    until(lambda: gone.isdisjoint(xenapi.VM.get_all()), what="the VM and its snapshots are gone")
    until(lambda: disks() == {read_only, added, *copies}, what="only the kept disks remain")
    assert "ends" in xenapi.VM.get_replication(replica)
    vmpool(pool, "vm", "destroy", replica, "--disks", "--yes")
    for disk in (read_only, added):
        xenapi.VDI.destroy(disk)


def test_nothing_is_left_of_a_vm_with_cloud_init_a_tpm_and_a_checkpoint(
    pool: RunningPool, xenapi: Any, homes: dict[str, str], tmp_path: Path
) -> None:
    home, user_data = next(iter(homes.values())), tmp_path / "user-data"
    user_data.write_text("#cloud-config\n")
    before = {*xenapi.VM.get_all()}, {*xenapi.VTPM.get_all()}
    options = ("--disk", "4MiB", "--sr", home, "--tpm", "--cloud-init", str(user_data))
    vm = xenapi.VM.get_by_uuid(create_vm(pool, NAME, *options))
    xenapi.VM.set_suspend_SR(vm, home)
    xenapi.VM.start(vm, False, False)
    xenapi.VM.checkpoint(vm, "with memory")
    xenapi.VM.snapshot(vm, "before")

    _delete_with_xe(pool)

    assert {*xenapi.VM.get_all()} <= before[0]
    assert {*xenapi.VTPM.get_all()} <= before[1]
    until(lambda: not xenapi.SR.get_VDIs(home), what="the SR is empty")


@pytest.mark.nightly
def test_each_client_deletes_a_vm_that_exceeds_one_call(
    xenapi: Any, make_vm: MakeVm, delete: Delete
) -> None:
    vm = make_vm(NAME)
    snapshots = {xenapi.VM.snapshot(vm, "before") for _ in range(UNINSTALLED_OBJECTS_MAX + 1)}

    delete()

    until(lambda: vm not in xenapi.VM.get_all(), what="the VM is gone")
    until(lambda: snapshots.isdisjoint(xenapi.VM.get_all()), what="its snapshots are gone")


@needs_browser
@pytest.mark.nightly
def test_the_web_ui_names_a_disk_that_remains(page: Any, xenapi: Any, make_vm: MakeVm) -> None:
    vm, other, disk = make_vm(NAME), VmRef(make_vm("heir")), VdiRef(new_disk(xenapi))
    xenapi.VDI.set_name_label(disk, "heirloom")
    attach(xenapi, vm, disk)
    _open_confirmation(page)
    page.get_by_role("dialog").get_by_text("heirloom (").wait_for()
    xenapi.VBD.create(vbd_record(other, disk))

    page.get_by_role("dialog").get_by_role("button", name="Delete").click()

    page.get_by_text("these disks remain. heirloom:").wait_for()
    xenapi.VDI.destroy(disk)
