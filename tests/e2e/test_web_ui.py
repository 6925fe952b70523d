"""The web UI in a real browser, on the shared pool, checked against the XenAPI state."""

import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from uuid import uuid4

import pytest
import XenAPI

from deploy.package.signing import SigningKey
from pool_master.core.schema.default_records import disk_record
from pool_master.shell.server.oidc_login import session_handoff_page
from shared.xenapi.varstored import encode_variables
from shared.xenapi.xva import END, tar_file
from tests.e2e.conftest import MakeVm
from tests.e2e.sdk.life_cycle import DEAF
from tests.e2e.sdk.transfers import attach, new_disk
from tests.support.backup_store import BackedUpVm
from tests.support.browser import (
    BROWSER,
    logged_in,
    needs_browser,
    needs_playwright,
    new_context,
    open_form,
    open_view,
    region,
    table_row,
)
from tests.support.input_devices import HAS_FOCUS
from tests.support.jobs import fail_jobs, jobs_of
from tests.support.ovf import VM as OVF_HARDWARE
from tests.support.ovf import item, ovf
from tests.support.pool import RunningPool, running_pool, until
from tests.support.secure_boot import old_variables
from tests.support.small_package import small_package
from vmpool.backup.store.directory import Store
from vmpool.backup.store.ownership import Owner

pytestmark = needs_browser

GIB: Final = 1 << 30
# Counts the colours of the first canvas on the page.
COLOURS: Final = """() => {
    const canvas = document.querySelector("canvas");
    const pixels = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
    return new Set(new Uint32Array(pixels.data.buffer)).size;
}"""

# Counts the lit pixels of a text console.
LIT: Final = """() => {
    const canvas = document.querySelector(".console canvas");
    const pixels = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
    return new Uint32Array(pixels.data.buffer).filter((pixel, _, [first]) => pixel !== first).length;
}"""
CURSOR_PIXELS: Final = 8 * 16
# Sends Ctrl and Alt as Firefox and WebKit report them on Linux: a key that is being released still
# counts as pressed.
LEAVE: Final = """element => {
    const down = [["keydown", "Control", 1, 0], ["keydown", "Alt", 1, 1]];
    const up = [["keyup", "Alt", 1, 1], ["keyup", "Control", 1, 0]];
    for (const [name, key, ctrlKey, altKey] of [...down, ...up])
        element.dispatchEvent(new KeyboardEvent(name, { key, ctrlKey, altKey, bubbles: true }));
}"""

# Lists the elements that overflow horizontally: the page itself, or a panel that covers it on a
# phone.
TOO_WIDE: Final = """() => [document.documentElement, ...document.querySelectorAll("aside, main, dialog")]
    .filter((element) => element.scrollWidth > element.clientWidth).map((element) => element.localName)"""
# The control that opens each view, and a selector that matches once the view is complete. Each view
# is reached from the previous one.
VIEWS: Final = (
    ("button", "Replicate to host", "[aria-label='Replication of read aloud']"),
    ("button", "Cancel", "aside >> text=UUID"),
    ("button", "Edit", "dialog >> text=Boot order"),
    ("button", "Cancel", "aside >> text=UUID"),
    ("link", "History", ".event-list li"),
    ("link", "Devices", "text=Add disk…"),
    ("link", "Snapshots", "text=Take snapshot"),
    ("button", "More", ".menu >> text=Power off"),
    ("button", "Power off", "dialog[open]"),
    ("button", "Cancel", "text=Take snapshot"),
    ("link", "VMs", "th >> text=read aloud"),
    ("link", "Storage", "table[aria-label='Repositories']"),
    ("button", "Import files…", "dialog[open]"),
    ("button", "Cancel", "table[aria-label='Repositories']"),
    ("link", "Networks", "table[aria-label='Networks']"),
    ("link", "Backups", "[aria-label='Backup schedules']"),
    ("link", "Replicas", "[aria-label='Remote pools']"),
    ("button", "Replicate a VM…", "dialog[open]"),
    ("button", "Cancel", "[aria-label='Remote pools']"),
    ("link", "Alerts", "table[aria-label='Alerts']"),
    ("link", "Tasks", "table[aria-label='Tasks']"),
    ("link", "Audit log", "table[aria-label='Events']"),
    ("button", "Calendar", "text=Any date"),
    ("link", "Validation", ".validation .card"),
    ("link", "Pool", "[aria-label='Masters'] li"),
    ("link", "Users", "[aria-label='LDAP directory']"),
    ("link", "Dashboard", "[aria-label='Protection'] li"),
    ("link", "Hosts", "[aria-label='Host host1']"),
    ("link", "host1", "aside >> text=UUID"),
    ("button", "More", ".menu >> text=Preview failover"),
    ("button", "Preview failover", "[aria-label='Failover preview for host1']"),
    ("link", "PCI", "text=Simulated GPU"),
    ("link", "System", "text=Pending updates"),
    ("link", "Logs", "[aria-label='Log of vmpool-agent']"),
    ("button", "History", "text=Return to present"),
    ("button", "New VM", "dialog[open]"),
)
# The tabs and panels that VIEWS omits, in the same form.
FURTHER_VIEWS: Final = (
    ("link", "Serial log", "aside [aria-current] >> text=Serial log"),
    ("link", "Console", ".xterm-rows"),
    ("link", "Close", "[aria-label='Host host1']"),
    ("link", "List", "table[aria-label='Hosts']"),
    ("link", "VMs", "th >> text=read aloud"),
    ("link", "Groups", "text=Add group…"),
    ("link", "Snapshot schedules", "text=Add schedule…"),
    ("link", "Templates", "section[aria-label='Templates']"),
    ("link", "Tasks", "table[aria-label='Tasks']"),
    ("link", "Job queue", "main .card.table"),
    ("link", "Storage", "table[aria-label='Repositories']"),
    ("link", "Disks", "main [aria-current] >> text=Disks"),
    ("link", "Repositories", "table[aria-label='Repositories']"),
    ("link", "Shared storage", "aside >> text=Storage usage"),
    ("link", "Storage usage", "aside [aria-current] >> text=Storage usage"),
    ("button", "Commands", "dialog.palette li"),
)
# The rule and the element of each violation that axe finds, whatever its impact.
VIOLATIONS: Final = """axe.run({ resultTypes: ["violations"] }).then(({ violations }) =>
  violations.flatMap((rule) => rule.nodes.map((node) => [rule.id, node.html])))"""


def test_a_vm_is_migrated_and_shut_down_by_dragging_it(
    page: Any, xenapi: Any, hosts: dict[str, str], make_vm: MakeVm
) -> None:
    vm = make_vm("dragged")
    xenapi.VM.start_on(vm, hosts["host1"], False, False)

    shown = region(page, "Host host1").get_by_role("link", name="dragged")
    shown.drag_to(region(page, "Host host2"))

    region(page, "Host host2").get_by_role("link", name="dragged").wait_for()
    until(lambda: xenapi.VM.get_resident_on(vm) == hosts["host2"], what="the VM runs on host2")

    region(page, "Host host2").get_by_role("link", name="dragged").hover()
    page.mouse.down()
    region(page, "Host host1").hover()
    region(page, "Not running").hover()  # which may appear only now
    page.mouse.up()
    page.get_by_role("dialog").get_by_role("button", name="Shut down").click()
    until(lambda: xenapi.VM.get_power_state(vm) == "Halted", what="the VM is halted")


def test_available_actions_reflect_changes_by_other_clients(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("followed")
    region(page, "Not running").get_by_role("link", name="followed").click()
    panel = page.get_by_role("complementary", name="followed")
    pause = panel.get_by_role("button", name="Pause")
    until(panel.get_by_role("button", name="Start").is_enabled, what="the Start button is enabled")
    assert not pause.count(), "it does not run"

    xenapi.VM.start(vm, False, False)

    panel.get_by_role("button", name="Shut down").wait_for()
    panel.get_by_role("button", name="More").click()
    pause.click()  # waits until it is enabled
    page.get_by_role("dialog").get_by_role("button", name="Pause").click()
    until(lambda: xenapi.VM.get_power_state(vm) == "Paused", what="the VM is paused")


def test_a_certificate_update_is_offered_with_a_warning(page: Any, make_vm: MakeVm) -> None:
    nvram = {"EFI-variables": encode_variables(old_variables())}
    make_vm("signed", HVM_boot_params={"firmware": "uefi"}, NVRAM=nvram)
    region(page, "Not running").get_by_role("link", name="signed").click()
    page.get_by_role("button", name="Update certificates").click()
    page.get_by_role("dialog").get_by_text("BitLocker").wait_for()
    page.get_by_role("button", name="Schedule update").click()
    page.get_by_role("button", name="Cancel update").click()
    page.get_by_text("Certificates expired").wait_for()


def test_going_back_closes_the_open_dialog(page: Any, xenapi: Any, make_vm: MakeVm) -> None:
    vm = make_vm("kept")
    for asks in ("Delete", "New VM"):
        region(page, "Not running").get_by_role("link", name="kept").click()
        page.get_by_role("complementary", name="kept").wait_for()
        if asks == "Delete":
            page.get_by_role("button", name="More").click()
        page.get_by_role("button", name=asks, exact=True).click()
        page.get_by_role("dialog").wait_for()

        page.go_back()

        page.get_by_role("dialog").wait_for(state="hidden")
        page.get_by_role("complementary").wait_for(state="hidden")
    assert vm in xenapi.VM.get_all()


def test_console_input_reaches_the_guest(
    page: Any, xenapi: Any, hosts: dict[str, str], make_vm: MakeVm
) -> None:
    vm = make_vm("typed to")
    xenapi.VM.start_on(vm, hosts["host1"], False, False)
    page.get_by_role("link", name="typed to").click()
    page.get_by_role("link", name="Console").click()
    console = page.locator(".xterm-rows")
    console.get_by_text("on host1").wait_for()

    page.keyboard.type("hello")
    page.keyboard.press("Enter")

    console.get_by_text("hello").wait_for()  # a simulated guest repeats it
    page.get_by_label("Terminal input").evaluate(LEAVE)
    full_screen = page.get_by_role("button", name="Full screen")
    until(lambda: full_screen.evaluate(HAS_FOCUS), what="the console is left")
    xenapi.VM.pool_migrate(vm, hosts["host2"], {})
    console.get_by_text("on host2; it").wait_for()
    console.get_by_text("hello").wait_for()  # replayed from the log on host1
    page.get_by_role("link", name="Serial log").click()
    page.get_by_role("region", name="Console log").get_by_text("hello").wait_for()


# Chooses the serial console, and leaves it while its viewer loads. Preact runs and cleans up effects
# after a frame and a timer, so the script controls both.
LEAVE_WHILE_LOADING: Final = """async () => {
  const { requestAnimationFrame, setTimeout } = window;
  const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
  const click = (name) => [...document.querySelectorAll("button")].find((x) => x.textContent === name).click();
  const held = [];
  const runEffects = () => ["frame", "timer"].forEach(() => held.splice(0).forEach((run) => run()));
  await sleep(200);
  window.requestAnimationFrame = (callback) => void held.push(callback);
  window.setTimeout = (callback, ms) => (ms > 100 ? setTimeout(callback, ms) : void held.push(callback));
  click("Serial");
  await sleep(0);
  runEffects();
  click("Graphical");
  await sleep(500);
  Object.assign(window, { requestAnimationFrame, setTimeout });
  runEffects();
}"""


@pytest.mark.skipif(os.geteuid() != 0, reason="a login needs root")
def test_a_console_that_is_left_while_it_loads_is_not_opened(page: Any) -> None:
    page.get_by_role("link", name="host1", exact=True).click()
    page.get_by_role("link", name="Console").click()
    page.locator(".xterm").wait_for()
    page.get_by_role("button", name="Graphical", exact=True).click()
    page.get_by_role("button", name="Ctrl+Alt+Del").wait_for()

    page.evaluate(LEAVE_WHILE_LOADING)

    assert page.locator(".xterm").count() == 0  # the fixture also fails on a browser error


@pytest.mark.skipif(os.geteuid() != 0, reason="a login needs root")
def test_the_keyboard_of_a_phone_works_in_a_graphical_console(
    browser: Any, simulated_pool: RunningPool
) -> None:
    pool = simulated_pool
    with logged_in(browser, pool.server, pool.user, pool.password, has_touch=True) as page:
        page.get_by_role("link", name="host1", exact=True).click()
        page.get_by_role("link", name="Console").click()
        page.get_by_role("button", name="Graphical", exact=True).click()
        page.get_by_role("button", name="Keyboard").click()
        page.get_by_text("Press Ctrl+Alt to release").wait_for()  # which is open, then
        until(lambda: page.evaluate(LIT) > CURSOR_PIXELS, what="the console shows the login prompt")
        before = page.evaluate(LIT)

        page.keyboard.type("Ada")
        until(lambda: page.evaluate(LIT) > before, what="the console shows the typed name")
        for _ in "Ada":
            page.keyboard.press("Backspace")

        until(lambda: page.evaluate(LIT) == before, what="the typed name is erased")


def test_an_arrow_key_in_the_list_of_hosts_migrates_nothing_before_one_is_chosen(
    page: Any, xenapi: Any, hosts: dict[str, str], make_vm: MakeVm
) -> None:
    vm = make_vm("arrowed")
    xenapi.VM.start_on(vm, hosts["host1"], False, False)
    open_view(page, "VMs")
    page.get_by_label("Select arrowed").check()

    # The list appears when the web UI knows that the VM can migrate.
    ways = page.get_by_label("Migrate the selected VMs to host")
    # In a closed list, browsers would select host1 on this key press.
    ways.press("ArrowDown")
    if BROWSER == "webkit":
        page.keyboard.press("Space")  # there, the page cannot open it
    page.keyboard.press("End")
    page.keyboard.press("Enter")

    until(lambda: xenapi.VM.get_resident_on(vm) == hosts["host3"], what="the VM runs on host3")
    assert len(xenapi.event.get_log({"ref": vm, "type": "VmMigrated"})) == 1


def test_a_vm_is_reverted_to_a_snapshot(page: Any, xenapi: Any, make_vm: MakeVm) -> None:
    vm = make_vm("changed")
    page.get_by_role("link", name="changed").click()
    page.get_by_role("link", name="Snapshots", exact=True).click()
    page.get_by_role("button", name="Take snapshot").click()
    page.get_by_label("Name of the new snapshot").fill("before")
    page.keyboard.press("Enter")
    revert = page.get_by_role("button", name="Revert to before")
    revert.wait_for()
    xenapi.VM.start(vm, False, False)
    xenapi.VM.set_name_description(vm, "a mistake")
    page.get_by_role("link", name="Overview").click()
    page.get_by_text("a mistake").wait_for()
    page.get_by_role("link", name="Snapshots", exact=True).click()

    revert.click()
    page.get_by_role("dialog").get_by_role("button", name="Revert").click()

    page.get_by_role("link", name="Overview").click()
    page.get_by_text("a mistake").wait_for(state="detached")
    until(lambda: xenapi.VM.get_power_state(vm) == "Running", what="the VM runs again")

    (before,) = xenapi.VM.get_snapshots(vm)
    xenapi.VM.snapshot(vm, "tried")
    xenapi.VM.revert(before)
    page.get_by_role("link", name="Snapshots", exact=True).click()
    branches = page.locator(".snapshot-tree .branch :is(strong, .badge)")
    until(lambda: branches.all_inner_texts() == ["tried", "Current state"], what="two branches")
    for snapshot in xenapi.VM.get_snapshots(vm):
        xenapi.VM.destroy(snapshot)


def test_a_bulk_action_applies_to_all_selected_vms(page: Any, xenapi: Any, make_vm: MakeVm) -> None:
    names = [f"one of many {number}" for number in range(3)]
    vms = [make_vm(name) for name in names]
    page.get_by_role("link", name="VMs", exact=True).click()
    page.get_by_label("Search").fill("one of many")
    for name in names:
        page.get_by_role("link", name=name).wait_for()
    all_listed = page.get_by_label("Select all listed VMs")
    place = all_listed.bounding_box()
    all_listed.click()

    region(page, "Selected VMs").get_by_role("button", name="Start").click()
    assert all_listed.bounding_box() == place, "the next click meets what it is meant for"

    page.get_by_text("Start: 3 of 3 done").wait_for()
    assert {xenapi.VM.get_power_state(vm) for vm in vms} == {"Running"}


def test_a_disk_is_enlarged_where_its_storage_is_shown(page: Any, xenapi: Any) -> None:
    (pool,) = xenapi.pool.get_all_records().values()
    record = {"name_label": "small", "SR": pool["default_SR"], "virtual_size": str(GIB)}
    disk = xenapi.VDI.create({**record, "type": "user", "sharable": False, "read_only": False})
    page.get_by_role("link", name="Storage", exact=True).click()
    page.get_by_role("link", name=xenapi.SR.get_name_label(pool["default_SR"])).click()

    page.get_by_role("button", name="Resize small").click()
    page.get_by_label("New size (GiB)").fill("3")
    page.get_by_role("dialog").get_by_role("button", name="Resize").click()

    until(lambda: int(xenapi.VDI.get_virtual_size(disk)) == 3 * GIB, what="the disk has 3 GiB")
    page.get_by_role("button", name="Delete small").click()
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    until(lambda: disk not in xenapi.VDI.get_all(), what="the disk is deleted")


@pytest.mark.parametrize(("name", "sr"), [("tiny.iso", ""), ("kept.iso", "ISO library")])
def test_a_vm_can_be_installed_from_an_iso_dropped_on_the_web_ui(
    page: Any, xenapi: Any, name: str, sr: str
) -> None:
    page.get_by_role("link", name="Storage", exact=True).click()
    form = open_form(page, "Import files")
    dropped = page.evaluate_handle(
        """(name) => {
            const given = new DataTransfer();
            given.items.add(new File([new Uint8Array(102_400).fill(7)], name));
            return given;
        }""",
        name,
    )
    if sr:
        form.get_by_label("Destination").select_option(sr)
    form.dispatch_event("drop", {"dataTransfer": dropped})
    until(lambda: xenapi.VDI.get_by_name_label(name), what="the disk exists")
    (disk,) = xenapi.VDI.get_by_name_label(name)
    until(lambda: not xenapi.VDI.get_missing(disk), what="the disk's content is uploaded")

    page.get_by_role("button", name="New VM").click()
    page.get_by_label("Name", exact=True).fill("from the dropped")
    page.get_by_label("Install from").select_option(name)
    page.get_by_role("button", name="Create", exact=True).click()
    panel = page.get_by_role("complementary", name="from the dropped")
    # The browser logs an error if the VM stops while the console is still connecting.
    panel.get_by_text("Press Ctrl+Alt to release the keyboard.").wait_for()

    (vm,) = xenapi.VM.get_by_name_label("from the dropped")
    drives = [vbd for vbd in xenapi.VM.get_VBDs(vm) if xenapi.VBD.get_type(vbd) == "CD"]
    assert [xenapi.VBD.get_VDI(drive) for drive in drives] == [disk]
    assert sr in {"", xenapi.SR.get_name_label(xenapi.VDI.get_SR(disk))}
    until(lambda: xenapi.VM.get_power_state(vm) == "Running", what="the VM runs")
    xenapi.VM.hard_shutdown(vm)
    xenapi.VM.destroy(vm)


def test_a_new_vm_gets_a_second_cd_and_no_suspend_image(page: Any, xenapi: Any) -> None:
    sr = xenapi.pool.get_default_SR(xenapi.pool.get_all()[0])
    types = {"memory of web": "suspend", "setup.iso": "user", "drivers.iso": "user"}
    vdis = [xenapi.VDI.create(disk_record(x, sr, 1 << 20) | {"type": types[x]}) for x in types]

    page.get_by_role("button", name="New VM").click()
    page.get_by_label("Name", exact=True).fill("two drives")
    page.get_by_label("Install from").select_option("setup.iso")
    page.get_by_label("Second CD").select_option("drivers.iso")
    assert "memory of web" not in page.get_by_label("Install from").inner_text()
    page.get_by_label("Start after creation").uncheck()
    page.get_by_role("button", name="Create", exact=True).click()
    page.get_by_role("complementary", name="two drives").wait_for()

    (vm,) = xenapi.VM.get_by_name_label("two drives")
    vbds = sorted(map(xenapi.VBD.get_record, xenapi.VM.get_VBDs(vm)), key=lambda x: x["userdevice"])
    assert [vbd["VDI"] for vbd in vbds if vbd["type"] == "CD"] == vdis[1:]
    xenapi.VM.destroy(vm)
    for vdi in vdis:
        xenapi.VDI.destroy(vdi)


@pytest.mark.parametrize("nic_count", [0, 1])
def test_a_new_vm_gets_only_the_networks_of_its_template(
    page: Any, xenapi: Any, make_vm: Any, nic_count: int
) -> None:
    gold, dmz = make_vm("gold"), xenapi.network.create({"name_label": "dmz"})
    for device in range(nic_count):
        xenapi.VIF.create({"VM": gold, "network": dmz, "device": str(device)})
    xenapi.VM.set_is_a_template(gold, True)

    page.get_by_role("button", name="New VM").click()
    dialog = page.get_by_role("dialog")
    dialog.locator("[name=network] option").filter(has_text="dmz").wait_for(state="attached")
    dialog.get_by_label("Name", exact=True).fill("from gold")
    dialog.get_by_role("combobox", name="Template").select_option(label="gold")
    dialog.get_by_label("Memory (GiB)").fill("0.25")
    dialog.get_by_label("Start after creation").uncheck()
    dialog.get_by_role("button", name="Create", exact=True).click()
    page.get_by_role("complementary", name="from gold").wait_for()

    (vm,) = xenapi.VM.get_by_name_label("from gold")
    assert [xenapi.VIF.get_network(vif) for vif in xenapi.VM.get_VIFs(vm)] == [dmz] * nic_count
    for each in (vm, gold):
        xenapi.VM.destroy(each)
    xenapi.network.destroy(dmz)


def test_an_import_reports_the_network_that_it_has_created(
    page: Any, xenapi: Any, tmp_path: Path
) -> None:
    description = ovf(OVF_HARDWARE + item(10, 9, Connection="wlan"))
    file = tmp_path / "foreign.ova"
    file.write_bytes(tar_file("vm.ovf", description) + tar_file("a.img", bytes(1 << 20)) + END)
    page.get_by_role("link", name="Storage", exact=True).click()
    form = open_form(page, "Import files")
    form.locator("input[type=file]").set_input_files(file)
    form.get_by_role("button", name="Import", exact=True).click()
    page.get_by_text("no network named wlan").first.wait_for()

    (wlan,) = xenapi.network.get_by_name_label("wlan")
    vm = xenapi.VIF.get_VM(xenapi.network.get_VIFs(wlan)[0])
    disk = xenapi.VBD.get_VDI(xenapi.VM.get_VBDs(vm)[0])
    xenapi.VM.destroy(vm)
    xenapi.VDI.destroy(disk)
    xenapi.network.destroy(wlan)


def test_a_new_vms_disk_goes_to_the_storage_that_is_chosen(
    page: Any, xenapi: Any, homes: dict[str, str]
) -> None:
    """Storage of single hosts, which has the same name on all of them, is told apart by theirs."""
    page.get_by_role("button", name="New VM").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Name", exact=True).fill("placed")
    dialog.get_by_label("Storage").select_option("own · host2")
    dialog.get_by_label("Start after creation").uncheck()
    dialog.get_by_role("button", name="Create", exact=True).click()
    page.get_by_role("complementary", name="placed").wait_for()

    (vm,) = xenapi.VM.get_by_name_label("placed")
    (disk,) = [xenapi.VBD.get_VDI(vbd) for vbd in xenapi.VM.get_VBDs(vm)]
    assert xenapi.VDI.get_SR(disk) == homes["host2"]
    xenapi.VM.destroy(vm)
    xenapi.VDI.destroy(disk)


def test_a_failed_download_from_a_url_shows_its_reason(
    browser: Any, simulated_pool: RunningPool
) -> None:
    pool = simulated_pool
    with logged_in(browser, pool.server, pool.user, pool.password, tolerated="409") as page:
        page.get_by_role("link", name="Storage", exact=True).click()
        form = open_form(page, "Import files")
        form.get_by_placeholder("https://", exact=True).fill("http://169.254.169.254/secrets.iso")
        page.keyboard.press("Enter")

        page.get_by_text("masters do not connect to it for users").wait_for()


def test_a_webhook_for_alerts_is_tried_and_its_address_stays_out_of_the_log(
    page: Any, xenapi: Any
) -> None:
    page.get_by_role("link", name="Pool", exact=True).click()
    alerts = region(page, "Notifications")
    alerts.get_by_role("button", name="Edit notifications").click()
    alerts.get_by_label("Webhook").fill("http://127.0.0.1:7464/hidden")
    alerts.get_by_role("button", name="Save and send test").click()

    # The webhook cannot be received here, because users who may set it must not reach the masters'
    # own network.
    alerts.get_by_text("webhook: 127.0.0.1 belongs to this pool").wait_for()
    (pool,) = xenapi.pool.get_all()
    log = str(xenapi.event.get_log({"ref": pool, "type": "MapKeySet", "bookkeeping": "true"}))
    assert "alert-secrets" in log
    assert "hidden" not in log
    alerts.get_by_role("button", name="Remove webhook").click()
    alerts.get_by_role("button", name="Remove webhook").wait_for(state="detached")


def test_a_setting_of_the_pool_is_changed_by_its_name_and_a_wrong_one_refused(
    page: Any, xenapi: Any
) -> None:
    page.get_by_role("link", name="Pool", exact=True).click()
    settings = region(page, "Settings")
    settings.get_by_role("button", name="Edit settings").click()
    field = settings.get_by_label("Failback delay (seconds)")
    field.fill("soon")
    settings.get_by_role("button", name="Save").click()
    page.get_by_role("dialog").get_by_text("it takes 0 to 604800 seconds").wait_for()
    assert field.input_value() == "soon"

    (pool,) = xenapi.pool.get_all()
    before = xenapi.pool.get_other_config(pool)
    field.fill("60")
    threshold = settings.get_by_label("Overload threshold (%)")
    assert threshold.input_value() == "85"
    threshold.fill("95")
    settings.get_by_role("button", name="Save").click()
    page.get_by_role("dialog").wait_for(state="detached")
    # The defaults that the other fields show are not stored.
    changed = {"return-after-s": "60", "balance-above": "0.95"}
    assert xenapi.pool.get_other_config(pool) == before | changed


def test_a_hosts_findings_updates_and_logs_are_shown_and_not_stored(page: Any, xenapi: Any) -> None:
    page.get_by_role("link", name="host1", exact=True).click()
    page.get_by_role("link", name="System", exact=True).click()

    page.get_by_text("this host belongs to a trial pool").wait_for()
    page.get_by_text("Pending updates").wait_for()
    page.get_by_role("link", name="Logs", exact=True).click()
    line = region(page, "Log of vmpool-agent").inner_text().splitlines()[0]
    assert "timestamp" in line
    (*_, read) = xenapi.event.get_log({"type": "HostLogsRead"})
    assert "host.get_service_log" in str(read)
    assert "timestamp" not in read["detail"]
    page.get_by_label("Service", exact=True).select_option("libvirtd")
    page.get_by_text("has only an agent").wait_for()


def test_an_update_that_leaves_a_machine_out_is_refused_by_name(
    browser: Any, pool: RunningPool, key: SigningKey, tmp_path: Path
) -> None:
    systems = ("debian12_amd64", "debian13_amd64")
    packages = [small_package(tmp_path, "99.0", system, key) for system in systems]
    with logged_in(browser, pool.server, pool.user, pool.password, tolerated="409") as page:
        page.get_by_role("link", name="Pool", exact=True).click()
        form = open_form(page, "Update all machines")
        form.get_by_label("Update packages").set_input_files(packages)
        form.get_by_role("button", name="Start update").click()
        page.get_by_text("host1: the machine does not install packages itself").first.wait_for()


def test_an_update_progresses_and_completes(page: Any, xenapi: Any) -> None:
    (record,) = xenapi.pool.get_all()
    page.get_by_role("link", name="Pool", exact=True).click()
    software = region(page, "Software")
    told = f"debian12_amd64={'ab' * 32}"
    xenapi.pool.set_software_update(record, {"version": "99.0", "packages": told})
    software.get_by_text("waiting for host1").wait_for()

    xenapi.pool.report_software_update(record, told, "host1")
    fail_jobs(xenapi, "update", "no space there")
    software.get_by_text("no space there").wait_for()
    software.get_by_role("button", name="Resume update").click()
    software.get_by_text("no space there").wait_for(state="detached")
    assert xenapi.pool.get_software_update(record)["packages"] == told

    software.get_by_role("button", name="Cancel update").click()
    software.get_by_role("button", name="Update all machines").wait_for()
    assert xenapi.pool.get_software_update(record) == {}


def test_failing_replication_to_a_second_site_is_shown(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("copied")
    xenapi.VM.replicate_to_pool(vm, "rome", "60", ["1"])
    fail_jobs(xenapi, "replica", "rome does not answer")
    page.get_by_role("link", name="copied").click()
    page.get_by_role("complementary").get_by_text("in pool rome: none yet").wait_for()

    page.get_by_role("link", name="Pool", exact=True).click()
    region(page, "Replicas and backups").get_by_text("rome does not answer").wait_for()


def test_a_user_account_is_created(page: Any, xenapi: Any, simulated_pool: RunningPool) -> None:
    page.get_by_role("link", name="Users", exact=True).click()
    page.get_by_role("button", name="Add user").click()
    form = page.get_by_role("form", name="Add user")
    form.get_by_label("Name", exact=True).fill("anna")
    form.get_by_label("Password").fill("correct horse")
    form.get_by_label("Role").select_option("vm-admin")
    form.get_by_role("button", name="Add").click()

    until(
        lambda: (
            page.get_by_label("Role of anna").locator("option:checked").inner_text() == "vm-admin"
        ),
        what="anna has her role",
    )
    assert simulated_pool.call("session.login_with_password", "anna", "correct horse")
    page.get_by_role("button", name="Remove anna").click()
    page.get_by_role("dialog").get_by_role("button", name="Remove").click()
    page.get_by_label("Role of anna").wait_for(state="detached")
    names = {each["subject_identifier"] for each in xenapi.subject.get_all_records().values()}
    assert "anna" not in names


def test_a_vm_is_protected_and_high_availability_turned_on(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("precious")
    page.get_by_role("link", name="precious").click()
    page.get_by_role("button", name="Edit").click()
    page.get_by_label("Protect with high availability").check()
    page.get_by_role("button", name="Save").click()
    until(lambda: xenapi.VM.get_ha_restart_priority(vm) == "restart", what="the VM is protected")
    (pool,) = xenapi.pool.get_all()

    page.get_by_role("link", name="Pool", exact=True).click()
    region(page, "High availability").get_by_role("button", name="Enable").click()
    page.get_by_role("dialog").get_by_role("button", name="Enable").click()

    card = region(page, "High availability")
    card.get_by_role("button", name="Configure").wait_for()
    assert xenapi.pool.get_ha_enabled(pool)
    failures = xenapi.pool.get_ha_host_failures_to_tolerate
    until(lambda: failures(pool) == "1", what="the pool tolerates one host failure")
    card.get_by_role("button", name="More").click()
    card.get_by_role("button", name="Disable").click()
    page.get_by_role("dialog").get_by_text("No running VM is protected").wait_for()
    page.get_by_role("dialog").get_by_role("button", name="Disable").click()
    until(lambda: not xenapi.pool.get_ha_enabled(pool), what="HA is disabled again")
    xenapi.pool.set_ha_host_failures_to_tolerate(pool, "0")


@pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")
def test_replication_to_another_host_is_enabled_changed_and_disabled(
    page: Any, xenapi: Any, make_vm: MakeVm, homes: dict[str, str]
) -> None:
    (_, here), (there, _) = homes.items()
    vm, disk = make_vm("spared"), new_disk(xenapi, sr=here)
    attach(xenapi, vm, disk)
    page.get_by_role("link", name="Replicas", exact=True).click()
    page.get_by_role("button", name="Replicate a VM…").click()
    page.get_by_role("dialog").get_by_role("combobox").first.select_option(vm)
    form = page.get_by_role("form", name="Replication of spared")
    form.get_by_role("combobox").select_option(there)
    form.get_by_label("Interval in minutes").fill("5")
    form.get_by_role("button", name="Save").click()
    page.get_by_role("table", name="Replicas").get_by_role("link", name="spared").click()
    page.get_by_text("next sync at").wait_for()
    order = xenapi.VM.get_replication(vm)
    assert (order["host"], order["every"], order["max_loss"]) == (there, "300", "0")

    page.get_by_role("button", name="Edit replication").click()
    form.get_by_label("Maximum replica age").fill("10")
    form.get_by_role("button", name="Save").click()
    form.wait_for(state="detached")
    changed = xenapi.VM.get_replication(vm)
    assert (changed["sr"], changed["every"], changed["max_loss"]) == (order["sr"], "300", "600")
    until(
        lambda: xenapi.VM.get_replication(vm)["is_config_applied"] == "true",
        what="the replication matches its new settings",
    )

    page.get_by_role("button", name="Edit replication").click()
    form.get_by_role("button", name="Stop replication").click()
    question = page.get_by_role("dialog", name="Stop replication of spared")
    question.get_by_label("Also delete the last replica").check()
    question.get_by_role("button", name="Stop replication").click()
    page.get_by_role("button", name="Replicate to host").wait_for()
    until(lambda: xenapi.VM.get_snapshots(vm) == [], what="the copy is deleted")
    xenapi.VM.destroy(vm)

    def is_deleted() -> bool:
        with suppress(XenAPI.Failure):  # while what only the copies kept apart is merged
            xenapi.VDI.destroy(disk)
        return disk not in xenapi.VDI.get_all()

    until(is_deleted, what="the replica's disk is deleted")


def test_a_schedule_asks_before_it_prunes_the_backups_in_a_new_target(
    page: Any, xenapi: Any, tmp_path: Path
) -> None:
    (pool,), store = xenapi.pool.get_all(), Store(tmp_path)
    store.initialize()
    backed_up = BackedUpVm(store, writer=Owner(xenapi.pool.get_uuid(pool)))
    for value in range(1, 4):
        backed_up.back_up({0: value}, full=True)
    page.get_by_role("link", name="Backups", exact=True).click()
    page.get_by_role("button", name="Add schedule").click()
    form = page.get_by_role("form", name="Backup schedule")
    form.get_by_label("NFS share").fill("/dev/null/backups")
    form.get_by_role("button", name="Save").click()
    page.get_by_role("dialog").get_by_text("Save backup schedule failed").wait_for()
    assert not xenapi.pool.get_backup_schedules(pool), "the target is unusable"
    form.get_by_label("NFS share").fill(str(tmp_path))
    form.get_by_label("Keep daily").fill("1")
    form.get_by_role("button", name="Save").click()
    try:
        page.get_by_role("dialog").get_by_text("delete 2 of the 3 backups").wait_for()
        assert xenapi.pool.get_backup_schedule(pool)["time"] == ""
        page.locator("tbody td").filter(has_text="KiB").first.wait_for()  # a restore point's size
        page.get_by_role("button", name="Apply and delete").click()
        until(
            lambda: xenapi.pool.get_backup_schedule(pool)["time"],
            what="the backup schedule has a time",
        )
    finally:
        xenapi.pool.set_backup_schedule(pool, {})


def test_a_vm_is_backed_up_and_restored(
    page: Any, xenapi: Any, make_vm: MakeVm, tmp_path: Path
) -> None:
    make_vm("kept")
    page.get_by_role("link", name="Backups", exact=True).click()
    page.get_by_role("button", name="Add schedule").click()
    form = page.get_by_role("form", name="Backup schedule")
    form.get_by_label("NFS share").fill(str(tmp_path))
    form.get_by_role("button", name="Save").click()

    until(
        lambda: any("location" in x for x in xenapi.VM.get_all_protection_statuses()),
        what="the VM's backup is scheduled",
    )
    page.get_by_role("link", name="Pool", exact=True).click()
    page.get_by_text("Backups: none yet").first.wait_for()
    assert not page.get_by_text("up to date").count(), "no VM has a restore point"
    page.get_by_role("link", name="Backups", exact=True).click()

    # The remaining steps use the keyboard.
    page.get_by_role("button", name="Back up kept").press("Enter")
    page.get_by_role("button", name="Restore kept").press("Enter")
    page.get_by_label("Name of the new VM").fill("as it was")
    page.keyboard.press("Enter")

    until(lambda: xenapi.VM.get_by_name_label("as it was"), what="the backup is restored")
    row = table_row(page, "kept")
    assert "not tested" in row.inner_text()
    assert "VM was off" in row.inner_text()
    row.get_by_role("button", name="More actions").press("Enter")
    row.get_by_role("button", name="Pin backup").press("Enter")
    row.get_by_text("Unpin backup").wait_for(state="attached")
    until(lambda: not jobs_of(xenapi, "backups"), what="all backup jobs have finished")

    page.get_by_role("button", name="Add schedule").click()
    form.get_by_role("textbox", name="Name").fill("databases")
    form.get_by_label("NFS share").fill(str(tmp_path))
    form.locator("[name=every_hours]").select_option("1 hour")
    form.get_by_role("button", name="Save").click()
    page.get_by_role("button", name="Back up now databases").click()
    until(lambda: len(xenapi.VM_backup.get_all()) > 1, what="the VM has a second backup")
    until(lambda: not jobs_of(xenapi, "backups"), what="all backup jobs have finished")
    for name in ("Edit databases", "Edit"):
        page.get_by_role("button", name=name, exact=True).click()
        page.get_by_role("button", name="Delete schedule").click()
        question = page.get_by_role("dialog", name="Delete backup schedule")
        question.get_by_role("button", name="Delete schedule").click()
        form.wait_for(state="detached")
    until(lambda: not xenapi.VM_backup.get_all(), what="the pool has stopped making backups")


def test_a_task_is_cancelled(page: Any, xenapi: Any, make_vm: MakeVm) -> None:
    vm = make_vm("deaf", platform=DEAF)
    xenapi.VM.start(vm, False, False)
    task = xenapi.Async.VM.clean_shutdown(vm)

    page.get_by_role("button", name="Cancel: Shut down deaf").click()

    until(lambda: xenapi.task.get_status(task) == "cancelled", what="the task is cancelled")


def test_an_ended_session_does_not_interrupt_the_user(
    page: Any, simulated_pool: RunningPool, make_vm: MakeVm
) -> None:
    make_vm("kept")
    page.get_by_role("link", name="kept").click()
    ended = page.evaluate("sessionStorage.getItem('vmpool.session')")
    simulated_pool.call("session.logout", ended)

    page.get_by_role("complementary", name="kept").get_by_role("button", name="Start").click()

    region(page, "Not running").get_by_role("link", name="kept").wait_for(state="detached")
    assert page.evaluate("sessionStorage.getItem('vmpool.session')") != ended


def test_logging_in_or_out_applies_to_all_tabs(page: Any, simulated_pool: RunningPool) -> None:
    other = page.context.new_page()
    other.goto(f"{simulated_pool.server}/ui/#view=hosts")
    region(other, "Host host1").wait_for()

    other.get_by_title("Logged in as root").wait_for()
    other.get_by_role("button", name="Log out").click()

    for each in (page, other):
        each.get_by_label("User").wait_for()


@needs_playwright
def test_logging_in_at_a_provider_returns_to_the_open_view(
    browser: Any, simulated_pool: RunningPool, make_vm: MakeVm
) -> None:
    make_vm("awaited")
    # tests/integration/http/test_oidc.py covers the provider. This is the response to its last
    # step.
    done = session_handoff_page(simulated_pool.log_in())
    context = new_context(browser)
    page = context.new_page()
    health = {"is_leader": True, "has_sso": True}
    page.route("**/health", lambda route: route.fulfill(json=health))
    page.route(
        "**/sign-in", lambda route: route.fulfill(body=done.body, headers=dict(done.headers))
    )
    page.goto(f"{simulated_pool.server}/ui/#view=vms")

    page.get_by_role("link", name="Use single sign-on").click()

    page.get_by_role("region", name="VMs").get_by_role("link", name="awaited").wait_for()
    context.close()


def test_a_refusal_is_explained(page: Any, make_vm: MakeVm) -> None:
    memory = str(1 << 50)
    make_vm(
        "too large",
        memory_static_max=memory,
        memory_dynamic_max=memory,
        memory_dynamic_min=memory,
    )
    region(page, "Not running").get_by_role("button", name="Start too large").click()

    page.get_by_text("Not enough memory").wait_for()


def test_a_vm_is_made_changed_cloned_and_deleted(page: Any, xenapi: Any) -> None:
    page.get_by_role("button", name="New VM").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Name", exact=True).fill("made here")
    dialog.get_by_label("Memory").fill("0.25")
    dialog.get_by_label("Disk").fill("3")
    dialog.get_by_label("Start after creation").uncheck()
    dialog.get_by_role("button", name="Create").click()
    panel = page.get_by_role("complementary", name="made here")
    panel.wait_for()
    (vm,) = xenapi.VM.get_by_name_label("made here")
    (disk,) = [xenapi.VBD.get_VDI(vbd) for vbd in xenapi.VM.get_VBDs(vm)]
    assert (xenapi.VDI.get_virtual_size(disk), len(xenapi.VM.get_VIFs(vm))) == (str(3 * 2**30), 1)
    assert xenapi.VM.get_memory_static_max(vm) == str(2**28)
    search = page.get_by_role("searchbox")
    search.fill(xenapi.VIF.get_MAC(xenapi.VM.get_VIFs(vm)[0]))
    region(page, "Not running").get_by_role("link", name="made here").wait_for()
    search.fill("")

    panel.get_by_role("button", name="Edit").click()
    panel.get_by_label("CPUs").fill("3")
    panel.get_by_label("Tags").fill("new, small")
    panel.get_by_role("button", name="Save").click()
    panel.get_by_role("link", name="small", exact=True).wait_for()
    until(lambda: xenapi.VM.get_VCPUs_max(vm) == "3", what="the VM has three CPUs")

    panel.get_by_role("button", name="More").click()
    panel.get_by_role("button", name="Clone").click()
    page.get_by_role("dialog").get_by_role("button", name="Clone").click()
    for name in ("made here clone", "made here"):
        page.get_by_role("link", name=name).click()
        shown = page.get_by_role("complementary", name=name, exact=True)
        shown.get_by_role("button", name="More").click()
        shown.get_by_role("button", name="Delete").click()
        page.get_by_role("dialog").get_by_role("button", name="Delete").click()
        page.get_by_role("link", name=name).wait_for(state="detached")
    until(lambda: disk not in xenapi.VDI.get_all(), what="the VM's disk is deleted too")


def test_the_web_ui_shows_the_pool_as_it_was(
    page: Any, xenapi: Any, hosts: dict[str, str], make_vm: MakeVm
) -> None:
    vm = make_vm("travelled")
    xenapi.VM.start_on(vm, hosts["host1"], False, False)
    xenapi.VM.pool_migrate(vm, hosts["host2"], {})
    region(page, "Host host2").get_by_role("link", name="travelled").click()
    panel = page.get_by_role("complementary", name="travelled")
    panel.get_by_role("link", name="History").click()

    row = panel.get_by_role("listitem").filter(has_text="Started travelled on host1")
    row.get_by_role("button").click()

    region(page, "Host host1").get_by_role("link", name="travelled").wait_for()
    assert not panel.get_by_role("button", name="Shut down").count(), "the past cannot be changed"
    page.get_by_text("VM has changed since").click()
    page.get_by_text("was on host1, is now on host2").wait_for()
    page.get_by_role("button", name="Return to present").click()
    region(page, "Host host2").get_by_role("link", name="travelled").wait_for()


def test_a_url_opens_a_list_of_vms_and_a_past_moment(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("kept in mind", tags=["shop/web"])
    make_vm("left out", tags=["shopping"])
    (created,) = xenapi.event.get_log({"ref": vm, "type": "VmCreated"})
    xenapi.VM.set_name_label(vm, "renamed since")
    page.get_by_role("link", name="VMs", exact=True).click()
    page.get_by_role("navigation", name="Tags").get_by_role("link", name="shop 1").click()
    page.get_by_role("button", name="Memory").click()
    vms = page.get_by_role("region", name="VMs")
    vms.get_by_role("link", name="left out").wait_for(state="detached")
    now = page.url

    page.goto(f"{now}&moment={created['time'].replace('+', '%2B')}")

    vms.get_by_role("link", name="kept in mind").wait_for()
    page.get_by_role("button", name="Return to present").click()
    vms.get_by_role("link", name="renamed since").wait_for()
    assert page.url == now


def test_a_host_shows_where_its_vms_would_go(
    page: Any, xenapi: Any, hosts: dict[str, str], make_vm: MakeVm
) -> None:
    vm = make_vm("sheltered")
    xenapi.VM.start_on(vm, hosts["host3"], False, False)
    region(page, "Host host3").get_by_role("link", name="sheltered").wait_for()
    region(page, "Host host3").get_by_role("link", name="host3", exact=True).click()
    page.get_by_role("button", name="More").click()
    page.get_by_role("button", name="Preview failover").click()
    region(page, "Failover preview for host3").get_by_text("sheltered").wait_for()

    page.get_by_role("button", name="Evacuate…").click()
    page.get_by_role("button", name="Evacuate now").click()

    until(lambda: xenapi.VM.get_resident_on(vm) != hosts["host3"], what="the VM has left host3")
    page.get_by_text("host3 is disabled and accepts no new VMs · since").click()
    page.get_by_text("Enable it when the maintenance is finished").wait_for()
    page.get_by_role("button", name="Enable", exact=True).click()
    until(lambda: xenapi.host.get_enabled(hosts["host3"]), what="host3 is enabled again")


def test_the_effect_on_vms_is_shown_before_an_update_and_before_a_host_is_removed(
    page: Any, xenapi: Any, hosts: dict[str, str], make_vm: MakeVm
) -> None:
    vm = make_vm("on its way")
    xenapi.VM.start_on(vm, hosts["host3"], False, False)
    region(page, "Host host3").get_by_role("link", name="on its way").wait_for()
    page.get_by_role("link", name="Pool", exact=True).press("Enter")
    software = region(page, "Software")
    software.get_by_role("button", name="Preview migrations").press("Enter")
    software.get_by_text("on its way").wait_for()

    software.get_by_role("link", name="host3", exact=True).press("Enter")
    # The Pool view has a "More" menu, too.
    page.get_by_role("complementary").get_by_role("button", name="More").press("Enter")
    page.get_by_role("button", name="Remove…").press("Enter")

    region(page, "Remove host3").get_by_text("on its way").wait_for()


def test_a_permanently_lost_host_is_removed(page: Any, xenapi: Any) -> None:
    uuid = str(uuid4())
    xenapi.host.create(uuid, "sold", "", "sold", "192.0.2.9")
    page.get_by_role("link", name="sold", exact=True).click()
    page.get_by_role("button", name="More").click()
    page.get_by_role("button", name="Remove…").click()

    page.get_by_role("button", name="Remove now").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Reason").fill("it is in another house")
    dialog.get_by_role("button", name="Declare dead").click()

    page.get_by_role("link", name="sold", exact=True).wait_for(state="detached")
    assert uuid not in {each["uuid"] for each in xenapi.host.get_all_records().values()}


def test_on_a_phone_long_names_make_nothing_wider_than_the_screen(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    name = "x" * 200
    vm = make_vm(name, tags=[name])
    attach(xenapi, vm, new_disk(xenapi))
    xenapi.VM.snapshot(vm, name)
    page.set_viewport_size({"width": 360, "height": 740})
    page.get_by_role("link", name=name).click()
    places = (
        ("Devices", "text=Add disk…"),
        ("Snapshots", "text=Take snapshot"),
        ("Overview", ".explanation"),
    )

    for tab, shown in places:
        page.get_by_role("complementary").get_by_role("link", name=tab, exact=True).click()
        page.locator(f"aside >> {shown}").first.wait_for()
        assert page.evaluate(TOO_WIDE) == [], tab
    page.get_by_role("link", name="Close").click()
    views = ("Dashboard", "Hosts", "VMs", "Storage", "Networks", "Backups", "Replicas", "Alerts")
    for view in (*views, "Tasks", "Audit log", "Validation", "Pool", "Users"):
        open_view(page, view)
        assert page.evaluate(TOO_WIDE) == [], view


@pytest.mark.parametrize(
    "views",
    [
        pytest.param(VIEWS, id="main"),
        pytest.param(FURTHER_VIEWS, id="further", marks=pytest.mark.nightly),
    ],
)
@needs_playwright
def test_the_web_ui_has_no_accessibility_barriers(
    page: Any, xenapi: Any, make_vm: MakeVm, views: tuple[tuple[str, str, str], ...]
) -> None:
    axe = pytest.importorskip("axe_playwright_python.sync_playwright", reason="needs axe").Axe()
    vm = make_vm("read aloud")
    xenapi.VM.start(vm, False, False)
    alert = xenapi.message.create("VM_CRASHED", 2, "VM", xenapi.VM.get_uuid(vm), "It crashed.")
    page.emulate_media(color_scheme="light", reduced_motion="reduce")
    page.get_by_role("link", name="read aloud").click()
    page.evaluate(axe.axe_script)  # `axe.run` would send and compile it again for each view.

    for role, name, shown in views:
        page.get_by_role(role, name=name, exact=True).click()
        page.locator(shown).first.wait_for()
        assert page.evaluate(VIOLATIONS) == [], name
    page.emulate_media(color_scheme="dark")
    assert page.evaluate(VIOLATIONS) == [], "in the dark"
    xenapi.message.destroy(alert)


@pytest.mark.nightly
@pytest.mark.libvirt
def test_the_screen_of_a_real_guest_is_shown(browser: Any) -> None:
    if os.geteuid() != 0 or shutil.which("qemu-system-x86_64") is None:
        pytest.skip("an embedded QEMU driver needs root and qemu-system-x86_64")
    # The path of QEMU's socket is limited to 107 characters.
    with (
        tempfile.TemporaryDirectory(prefix="v") as folder,
        running_pool(Path(folder), hosts=1, hypervisor="embed") as pool,
        pool.session() as xenapi,
    ):
        (template,) = xenapi.VM.get_by_name_label("Other install media")
        vm = xenapi.VM.clone(template, "seen")
        xenapi.VM.provision(vm)
        xenapi.VM.start(vm, False, False)
        with logged_in(browser, pool.server, pool.user, pool.password) as page:
            page.get_by_role("link", name="seen").click()
            page.get_by_role("link", name="Console").click()
            page.locator(".console canvas").wait_for()
            until(
                lambda: page.evaluate(COLOURS) > 1, what="the console shows the firmware's output"
            )
        xenapi.VM.hard_shutdown(vm)


def test_the_hardware_of_a_halted_vm_is_upgraded(page: Any, xenapi: Any, make_vm: MakeVm) -> None:
    vm = make_vm("legacy", platform={"hardware-version": "1"})
    region(page, "Not running").get_by_role("link", name="legacy").click()
    button = page.get_by_role("button", name="Upgrade hardware")
    button.click()
    page.get_by_role("dialog").get_by_role("button", name="Upgrade", exact=True).click()
    until(
        lambda: xenapi.VM.get_platform(vm).get("hardware-version") == "3", what="the VM is upgraded"
    )
    button.wait_for(state="detached")
