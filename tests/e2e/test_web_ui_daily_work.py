"""The daily work on VMs and backups, which the CLI offers too, needs only the web UI."""

import os
import re
import shutil
import subprocess
import tarfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import pytest

from pool_master.core.schema.default_records import PLAIN_VBD
from tests.e2e.conftest import MakeVm
from tests.e2e.sdk.life_cycle import DEAF
from tests.support.backup_store import BackedUpVm
from tests.support.browser import (
    logged_in,
    needs_browser,
    needs_playwright,
    open_view,
    region,
    table_row,
)
from tests.support.jobs import jobs_of
from tests.support.parallel import free_port
from tests.support.pool import RunningPool, until
from vmpool.backup.store.directory import Store
from vmpool.backup.store.ownership import Owner

pytestmark = [needs_browser, needs_playwright]
needs_nbd = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")

MAC: Final = "02:00:00:12:34:56"
# Makes noVNC, which alone names a protocol, connect to another server.
REDIRECT_SCREEN: Final = """(url) => {
  window.WebSocket = new Proxy(WebSocket, {
    construct: (target, [address, protocols]) => new target(protocols ? url : address, protocols),
  });
}"""


def confirm(page: Any, label: str) -> None:
    """Check the open dialogs with axe-core, and click their button with this label."""
    axe = pytest.importorskip("axe_playwright_python.sync_playwright", reason="needs axe").Axe()
    button = page.get_by_role("dialog").get_by_role("button", name=label, exact=True)
    button.wait_for()
    if not page.evaluate("'axe' in window"):
        page.evaluate(axe.axe_script)
    check = "axe.run('dialog').then((x) => x.violations)"
    assert [(x["id"], x["nodes"][0]["html"]) for x in page.evaluate(check)] == []
    button.click()


def open_vm(page: Any, name: str, tab: str = "Overview") -> Any:
    """Open a tab of a VM's panel, and return the panel."""
    page.get_by_role("link", name=name).first.click()
    panel = page.get_by_role("complementary", name=name)
    panel.get_by_role("link", name=tab, exact=True).click()
    return panel


def choose_more(scope: Any, label: str) -> None:
    scope.get_by_role("button", name="More", exact=True).click()
    scope.get_by_role("button", name=label, exact=True).click()


def add_disk(xenapi: Any, vm: str) -> None:
    sr = xenapi.pool.get_default_SR(*xenapi.pool.get_all())
    disk = {"SR": sr, "virtual_size": str(1 << 20), "type": "user", "name_label": "data"}
    vdi = xenapi.VDI.create(disk | {"sharable": False, "read_only": False, "other_config": {}})
    xenapi.VBD.create(PLAIN_VBD | {"VM": vm, "VDI": vdi, "userdevice": "0"})


def uninstall(xenapi: Any, vm: str) -> None:
    if xenapi.VM.get_power_state(vm) != "Halted":
        xenapi.VM.hard_shutdown(vm)
    xenapi.VM.uninstall(vm, xenapi.VM.get_uninstalled_objects(vm))


@pytest.fixture
def other_network(xenapi: Any) -> Any:
    network = xenapi.network.create({"name_label": "backstage"})
    yield network
    for vif in xenapi.network.get_VIFs(network):
        xenapi.VIF.destroy(vif)
    xenapi.network.destroy(network)


def test_an_interface_is_changed_and_removed_only_after_its_loss_was_named(
    page: Any, xenapi: Any, other_network: str, make_vm: MakeVm
) -> None:
    vm = make_vm("rewired")
    network = next(x for x in xenapi.network.get_all() if x != other_network)
    limit = {"qos_algorithm_type": "ratelimit", "qos_algorithm_params": {"kbps": "1024"}}
    vif = xenapi.VIF.create({"VM": vm, "network": other_network, "device": "0", **limit})
    open_vm(page, "rewired", "Devices")
    page.get_by_role("button", name="Edit interface 0").click()
    page.get_by_role("combobox", name="Network").select_option(network)
    confirm(page, "Save")
    page.get_by_role("dialog").wait_for(state="detached")
    xenapi.VM.start(vm, False, False)
    page.get_by_text("Running on").first.wait_for()

    page.get_by_role("button", name="Edit interface 0").click()
    page.get_by_label("MAC address").fill(f" {MAC.upper().replace(':', '-')}")
    confirm(page, "Save")
    page.get_by_text("The guest loses the interface").wait_for()
    confirm(page, "Change")

    page.get_by_role("form", name="Interface 0").wait_for(state="detached")
    expected = {"MAC": MAC, "network": network, "currently_attached": True, **limit}
    assert xenapi.VIF.get_record(vif).items() >= expected.items()
    page.get_by_role("button", name="Remove interface 0").click()
    page.get_by_role("dialog").get_by_text(MAC).wait_for()
    assert xenapi.VIF.get_currently_attached(vif)
    confirm(page, "Remove")
    until(lambda: not xenapi.VM.get_VIFs(vm), what="the interface is removed")


def test_a_vm_gets_a_folder_allowed_hosts_a_maintenance_window_and_a_tpm(
    page: Any, xenapi: Any, hosts: dict[str, str], make_vm: MakeVm
) -> None:
    vm = make_vm("filed")
    panel = open_vm(page, "filed")
    panel.get_by_role("button", name="Edit", exact=True).click()
    page.get_by_label("Folder").fill("shop/web/")
    page.get_by_role("dialog").get_by_text("Placement", exact=True).click()
    page.get_by_label("Allowed hosts").fill("host2, host9")
    confirm(page, "Save")
    page.get_by_role("dialog").get_by_role("alert").wait_for()
    page.get_by_label("Allowed hosts").fill("host2, host3")
    confirm(page, "Save")
    panel.get_by_text("host2, host3").wait_for()
    choose_more(panel, "Silence alerts…")
    confirm(page, "Save")
    panel.get_by_text("Alerts silenced until").wait_for()
    panel.get_by_role("link", name="Devices").click()
    panel.get_by_role("button", name="Add TPM").click()
    panel.get_by_role("button", name="Remove TPM").click()
    confirm(page, "Remove")

    panel.get_by_text("No TPM").wait_for()
    uuids = ",".join(xenapi.host.get_uuid(hosts[name]) for name in ("host2", "host3"))
    expected = {"folder": "/shop/web", "allowed-hosts": uuids}
    assert xenapi.VM.get_other_config(vm).items() >= expected.items()


@pytest.mark.nightly
def test_a_snapshot_with_memory_becomes_a_linked_clone_and_a_full_copy(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    add_disk(xenapi, vm := make_vm("original"))
    xenapi.VM.start(vm, False, False)
    panel = open_vm(page, "original", "Snapshots")
    panel.get_by_role("button", name="Take snapshot").click()
    page.get_by_label("Include the memory").check()
    confirm(page, "Take snapshot")
    page.get_by_role("dialog").wait_for(state="detached")
    panel.get_by_text("with memory").wait_for()

    for index, name in enumerate(("linked", "copied", "placed")):
        panel.get_by_role("button", name="Create VM from").click()
        page.get_by_label("Name of the new VM").fill(name)
        page.get_by_role("combobox", name="Disks").select_option(index=index)
        confirm(page, "Create VM")
        page.get_by_role("dialog").wait_for(state="detached")
        (new,) = xenapi.VM.get_by_name_label(name)
        record = xenapi.VM.get_record(new)
        assert (record["power_state"], record["is_a_template"]) == ("Halted", False)
        assert len(record["VBDs"]) == 1
        uninstall(xenapi, new)
    xenapi.VM.hard_shutdown(vm)
    panel.get_by_role("button", name="Start", exact=True).wait_for()
    choose_more(panel, "Clone")
    page.get_by_role("combobox", name="Disks").select_option(index=1)
    confirm(page, "Clone")
    page.get_by_role("dialog").wait_for(state="detached")
    uninstall(xenapi, *xenapi.VM.get_by_name_label("original clone"))
    uninstall(xenapi, vm)


def test_a_running_vm_is_exported_without_a_redirect_and_leaves_no_snapshot(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    add_disk(xenapi, vm := make_vm("shipped"))
    xenapi.VM.start(vm, False, False)
    panel, files = open_vm(page, "shipped"), {}

    for index in range(2):
        choose_more(panel, "Export…")
        page.get_by_label("Format").select_option(index=index)
        with page.expect_download() as download:
            confirm(page, "Export")
        assert download.value.url.startswith(page.url.partition("/ui/")[0] + "/export")
        files[download.value.suggested_filename] = Path(download.value.path())
        until(lambda: not xenapi.VM.get_snapshots(vm), what="the snapshot is deleted")

    with tarfile.open(files["shipped.xva"]) as archive:
        assert archive.getnames()[0] == "ova.xml"
    assert files["shipped-0.qcow2"].read_bytes().startswith(b"QFI\xfb")
    assert xenapi.VM.get_power_state(vm) == "Running"
    uninstall(xenapi, vm)


def test_a_range_is_selected_and_overlapping_bulk_actions_are_counted_separately(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    vms = [make_vm(f"range{n}", tags=["old", "kept"], platform=DEAF) for n in range(5)]
    xenapi.VM.start(vms[1], False, False)
    page.reload()
    open_view(page, "VMs")
    bar = region(page, "Selected VMs")
    page.get_by_label("Select range3").click()
    page.get_by_label("Select range1").click(modifiers=["Shift"])
    bar.get_by_text("3 selected").wait_for()
    bar.get_by_role("button", name="Shut down").click()
    confirm(page, "Shut down")

    choose_more(bar, "Remove tag")
    page.get_by_role("combobox", name="Tag").select_option("old")
    confirm(page, "Remove tag")

    bar.get_by_text("Remove tag: 3 of 3 done").wait_for()
    bar.get_by_text("Shut down: 0 of 1 done").wait_for()
    assert ["old" in xenapi.VM.get_tags(vm) for vm in vms] == [True, False, False, False, True]
    xenapi.task.cancel(*xenapi.VM.get_current_operations(vms[1]))
    bar.get_by_text("Shut down: 0 of 1 done, 1 failed").wait_for()
    bar.get_by_text("Remove tag: 3 of 3 done").wait_for()


def test_a_backup_schedule_shows_its_vms_while_it_is_edited(
    page: Any, xenapi: Any, make_vm: MakeVm, tmp_path: Path
) -> None:
    tags = {"shop": ["prod/web"], "cache": ["prod"], "wiki": [], "lab": []}
    vms = {name: make_vm(name, tags=each) for name, each in tags.items()}
    xenapi.VM.add_to_platform(vms["wiki"], "viridian", "true")
    (pool,) = xenapi.pool.get_all()
    open_view(page, "Backups").get_by_role("button", name="Add schedule").click()
    form = page.get_by_role("form", name="Backup schedule")
    covered = region(form, "Covered VMs")
    form.get_by_label("NFS share").fill(str(tmp_path))
    for day in ("Mon", "Tue", "Wed", "Thu", "Fri"):
        form.get_by_role("checkbox", name=day, exact=True).uncheck()
    form.get_by_role("combobox", name="Selection").select_option("some")
    confirm(page, "Save")
    form.get_by_role("alert").wait_for()  # An empty selection must not be saved as all VMs.

    form.get_by_label("Tags (comma-separated)").fill("prod")
    form.get_by_role("group", name="Chosen VMs").get_by_label("wiki").check()
    covered.get_by_text("cache, shop, wiki").wait_for()
    form.get_by_text("Set VssOption to 5 in wiki.").wait_for()
    form.get_by_text("Excluded VMs").click()
    form.get_by_label("Search in Excluded VMs").fill("cac")
    form.get_by_role("group", name="Excluded VMs").get_by_label("cache").check()
    covered.get_by_text("Covers 2 of").wait_for()
    confirm(page, "Save")

    try:
        page.get_by_text("Sat, Sun at 02:00").wait_for()
        assert {*xenapi.VM_backup.get_scheduled_VMs()} == {vms["shop"], vms["wiki"]}
        table_row(page, "cache").get_by_text("not scheduled").wait_for(state="attached")
        assert not table_row(page, "shop").get_by_text("not scheduled").count()
        saved = xenapi.pool.get_backup_schedules(pool)
        page.get_by_role("button", name="Edit", exact=True).click()
        covered.get_by_text("Covers 2 of").wait_for()
        confirm(page, "Save")
        form.wait_for(state="detached")
        assert xenapi.pool.get_backup_schedules(pool) == saved
    finally:
        until(lambda: not jobs_of(xenapi, "backups"), what="the target has been scanned")
        xenapi.pool.set_backup_schedule(pool, {})


@pytest.mark.nightly
@needs_nbd
def test_a_backup_is_restored_to_the_chosen_storage_and_network_and_deleted(
    page: Any,
    xenapi: Any,
    other_network: str,
    *,
    make_vm: MakeVm,
    homes: dict[str, str],
    tmp_path: Path,
) -> None:
    add_disk(xenapi, vm := make_vm("saved"))
    network = next(x for x in xenapi.network.get_all() if x != other_network)
    xenapi.VIF.create({"VM": vm, "network": network, "device": "0"})
    (pool,), store = xenapi.pool.get_all(), tmp_path / "store"
    store.mkdir()
    xenapi.pool.set_backup_schedule(pool, {"target": str(store)})
    xenapi.VM_backup.run([vm])
    open_view(page, "Backups").get_by_role("button", name="Restore saved").click()
    page.get_by_role("combobox", name="Storage").select_option(homes["host2"])
    page.get_by_role("combobox", name="Network").select_option(other_network)
    confirm(page, "Restore")

    table_row(page, "saved restored").wait_for()
    until(lambda: not jobs_of(xenapi, "backups"), what="the restore has finished")
    (restored,) = xenapi.VM.get_by_name_label("saved restored")
    record = xenapi.VM.get_record(restored)
    assert xenapi.VDI.get_SR(xenapi.VBD.get_VDI(*record["VBDs"])) == homes["host2"]
    assert xenapi.VIF.get_network(*record["VIFs"]) == other_network
    row = table_row(page, "saved")
    row.get_by_role("button", name="More actions").click()
    row.get_by_role("button", name="Delete backup").click()
    confirm(page, "Delete")
    row.get_by_text("no backup").wait_for()
    until(lambda: not jobs_of(xenapi, "backups"), what="the deletion has finished")
    xenapi.pool.set_backup_schedule(pool, {})
    for each in (restored, vm):
        uninstall(xenapi, each)


@pytest.mark.nightly
@needs_nbd
def test_an_ambiguous_restore_asks_and_a_takeover_counts_the_backups_in_the_store(
    page: Any, xenapi: Any, tmp_path: Path
) -> None:
    (pool,), store = xenapi.pool.get_all(), Store(tmp_path / "store")
    store.initialize()
    vm = BackedUpVm(store)
    for vm.writer in (Owner("production"), Owner("recovery-test")):
        vm.back_up({0: 1})
    retention = {"keep_daily": "1", "keep_weekly": "0"}
    xenapi.pool.set_backup_schedule(pool, {"target": store.name, **retention})
    open_view(page, "Backups").get_by_role("button", name="Restore db1").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_text("may be from another copy of the VM").wait_for()
    choice = dialog.get_by_role("combobox", name="Restore point")
    (label,) = choice.get_by_role("option", name="made by pool production").all_inner_texts()
    choice.select_option(label=label)
    confirm(page, "Continue")
    dialog.get_by_text(f"The backup of {label.partition(' · ')[0]} is restored").wait_for()
    confirm(page, "Cancel")

    vm.back_up({0: 2}, full=True)
    table_row(page, "db1").get_by_role("button", name="More actions").click()
    page.get_by_role("button", name="Take over store").click()
    dialog.get_by_text("including 3 of other pools").wait_for()
    assert "delete up to 1 backups" in dialog.inner_text()
    confirm(page, "Cancel")
    xenapi.pool.set_backup_schedule(pool, {})


@pytest.mark.nightly
@pytest.mark.skipif(os.geteuid() != 0, reason="a host console needs root")
@pytest.mark.skipif(shutil.which("qemu-system-x86_64") is None, reason="there is no QEMU")
def test_qemu_receives_the_keys_of_a_pasted_text(
    browser: Any, pool: RunningPool, tmp_path: Path
) -> None:
    """The console's connection is redirected to a QEMU that logs the keys of its guest."""
    trace, port = tmp_path / "keys", free_port()
    options = f"-nodefaults -vga std -vnc unix:{tmp_path}/vnc,websocket=127.0.0.1:{port}"
    options += f" -trace input_event_key_qcode -D {trace}"
    with (
        subprocess.Popen(["qemu-system-x86_64", *options.split()]) as qemu,
        ExitStack() as stack,
    ):
        stack.callback(qemu.kill)
        login = logged_in(browser, pool.server, pool.user, pool.password, bypass_csp=True)
        page = stack.enter_context(login)
        until((tmp_path / "vnc").exists, what="QEMU listens")
        page.evaluate(REDIRECT_SCREEN, f"ws://127.0.0.1:{port}")
        page.get_by_role("link", name="host1", exact=True).click()
        page.get_by_role("link", name="Console").click()
        page.get_by_role("button", name="Graphical", exact=True).click()
        page.get_by_role("button", name="Paste…").click()
        page.get_by_role("textbox", name="Text").fill("naïve")
        confirm(page, "Type text")
        page.get_by_text("A US keyboard has no key for “ï”").wait_for()
        page.get_by_role("textbox", name="Text").fill("aA<>|\\ \t1!\n")
        confirm(page, "Type text")
        until(lambda: "ret, down 0" in trace.read_text(), what="the text has been typed")
    pressed = re.findall(r"qcode (\w+), down 1", trace.read_text())
    expected = "a shift a shift comma shift dot shift backslash backslash spc tab 1 shift 1 ret"
    assert pressed == expected.split()
