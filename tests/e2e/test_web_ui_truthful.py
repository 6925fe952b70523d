"""The web UI shows what the pool has, and keeps what the user has typed."""

import json
import re

from tests.e2e.sdk.transfers import attach, new_disk
from tests.support.browser import needs_browser, needs_playwright, open_form, open_view, reload_with
from tests.support.cli import refusal, vmpool
from tests.support.pool import until

pytestmark = needs_browser


def test_a_role_is_shown_only_once_the_pool_has_accepted_it(page, xenapi):
    (viewer,), (admin,) = map(xenapi.role.get_by_name_label, ("read-only", "pool-admin"))
    subject = xenapi.subject.create({"subject_identifier": "promoted", "other_config": {}})
    xenapi.subject.add_to_roles(subject, viewer)
    open_view(page, "Users")
    role, dialog = page.get_by_label("Role of promoted"), page.get_by_role("dialog")
    role.select_option(admin)
    dialog.get_by_role("button", name="Cancel").click()
    assert (role.input_value(), xenapi.subject.get_roles(subject)) == (viewer, [viewer])
    role.select_option(admin)
    dialog.get_by_role("button", name="Grant").click()
    until(lambda: role.input_value() == admin, what="the row has the new role")
    assert xenapi.subject.get_roles(subject) == [admin]


def test_halted_vms_on_shared_storage_have_nothing_to_move(page, hosts, make_vm):
    make_vm("at rest")
    open_view(page, "VMs")
    page.get_by_label("Select at rest").check()
    page.get_by_label("Migrate the selected VMs to host").select_option(hosts["host3"])
    page.get_by_text("Nothing to move").wait_for()
    assert page.get_by_text("1 of 1 done").count() == 0


def test_several_running_vms_migrate_only_after_a_confirmation(page, xenapi, hosts, *, make_vm):
    vms = [make_vm(name) for name in ("pair 1", "pair 2")]
    open_view(page, "VMs")
    for number, vm in enumerate(vms, 1):
        xenapi.VM.start_on(vm, hosts["host1"], False, False)
        page.get_by_role("row").filter(has_text=f"pair {number}").get_by_text("host1").wait_for()
        page.get_by_label(f"Select pair {number}").check()
    page.get_by_label("Migrate the selected VMs to host").select_option(hosts["host3"])
    page.get_by_role("dialog").get_by_text("Migrate 2 VMs to host3").wait_for()
    assert {xenapi.VM.get_resident_on(vm) for vm in vms} == {hosts["host1"]}


def test_a_resize_names_the_exact_size(page, xenapi):
    disk = new_disk(xenapi, 61 << 29, name="uneven")
    open_view(page, "Storage").get_by_role("link", name="Shared storage").click()
    page.get_by_role("button", name="Resize uneven").click()
    page.get_by_role("dialog").get_by_text(re.compile(r"size is 30\.5\sGiB")).wait_for()
    xenapi.VDI.destroy(disk)


def test_another_template_replaces_only_the_sizes_that_were_not_typed(page, xenapi, make_vm):
    template = make_vm("wide", VCPUs_max="4", VCPUs_at_startup="4")
    xenapi.VM.set_is_a_template(template, True)
    page.get_by_role("button", name="New VM").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Memory (GiB)").fill("7")
    dialog.get_by_label("Template").select_option(template)
    until(lambda: dialog.get_by_label("CPUs").input_value() == "4", what="the CPUs follow")
    assert dialog.get_by_label("Memory (GiB)").input_value() == "7"


def test_a_vm_that_was_shut_down_has_no_load(page, xenapi, make_vm):
    xenapi.VM.start(vm := make_vm("busy"), False, False)
    legend = [f"AVERAGE:vm:{xenapi.VM.get_uuid(vm)}:cpu_avg"]
    metrics = {"meta": {"legend": legend}, "data": [{"t": 1, "values": [0.98]}]}
    page.route("**/rrd_updates?*", lambda route: route.fulfill(json=metrics))
    page.reload()
    load = open_view(page, "VMs").get_by_role("row").filter(has_text="busy").get_by_text("98")
    load.wait_for()
    xenapi.VM.hard_shutdown(vm)
    load.wait_for(state="detached")


def test_the_name_of_a_vm_does_not_match_the_disks_of_its_clones(page, xenapi, make_vm):
    make_vm("ledger")
    attach(xenapi, make_vm("copy"), new_disk(xenapi, name="ledger scratch"))
    names = open_view(page, "VMs").locator("tbody th a")
    for word, expected, other in (("scratch", "copy", "ledger"), ("ledger", "ledger", "copy")):
        page.get_by_role("searchbox").fill(word)
        names.get_by_text(other).wait_for(state="detached")
        names.get_by_text(expected).wait_for()
        assert names.all_inner_texts() == [expected]


def test_the_previous_event_of_a_deletion_shows_the_vm_again(page, xenapi, make_vm):
    attach(xenapi, vm := make_vm("doomed"), new_disk(xenapi))
    xenapi.VM.destroy(vm)
    deletion = xenapi.event.get_log({"type": "VmDestroyed", "vm": vm})[-1]["sequence"]
    page.evaluate("moment => { location.hash = `view=vms&moment=${moment}` }", deletion)
    page.locator(".moment-summary").wait_for()
    page.get_by_role("button", name="Previous event").click()
    page.get_by_role("link", name="doomed", exact=True).wait_for(timeout=20_000)


def test_the_steps_of_a_move_are_listed_beneath_it(page, pool, xenapi, hosts, *, homes, make_vm):
    attach(xenapi, vm := make_vm("mover"), new_disk(xenapi, sr=homes["host1"]))
    xenapi.VM.start(vm, False, False)
    task = xenapi.Async.host.evacuate(hosts["host1"], "OpaqueRef:NULL", 0, False, "running")
    until(lambda: xenapi.task.get_status(task) != "pending", what="the evacuation ends")
    xenapi.host.enable(hosts["host1"])
    try:
        rows = open_view(page, "Tasks").locator("tbody tr")
        rows.get_by_text("Evacuate host1").first.wait_for()
        assert rows.first.inner_text().strip().startswith("Evacuate host1")
        assert rows.nth(1).locator(".task-step").count() == 1
        listed = json.loads(vmpool(pool, "task", "list", "--json").stdout)
        assert [x["ref"] for x in listed if not x["is_step"]][-1] == task
        xenapi.task.destroy(task)  # as the CLI does
        page.reload()
        rows.first.get_by_text("Evacuate host1").wait_for()
        assert rows.nth(1).locator(".task-step").count() == 1
    finally:
        xenapi.VM.hard_shutdown(vm)
        for vbd in xenapi.VM.get_VBDs(vm):
            xenapi.VDI.destroy(xenapi.VBD.get_VDI(vbd))


def test_the_history_of_a_host_has_the_outcomes_of_its_requests(page, xenapi, hosts, *, make_vm):
    xenapi.VM.start_on(make_vm("placed"), hosts["host1"], False, False)
    open_view(page, "Hosts").get_by_role("link", name="host1", exact=True).first.click()
    panel = page.get_by_role("complementary", name="host1")
    panel.get_by_role("link", name="History").click()
    panel.get_by_text("Started placed on host1").wait_for()


def test_a_new_vm_is_not_offered_disconnected_storage(page, xenapi, *, homes):
    (pbd,) = xenapi.SR.get_PBDs(homes["host2"])
    xenapi.PBD.unplug(pbd)
    try:
        open_view(page, "VMs")
        page.get_by_role("button", name="New VM").first.click()
        storage = page.get_by_role("dialog").get_by_label("Storage")
        storage.locator(f"option[value='{homes['host1']}']").wait_for(state="attached")
        assert not storage.locator(f"option[value='{homes['host2']}']").count()
    finally:
        xenapi.PBD.plug(pbd)


def test_the_cli_says_that_a_halted_vm_has_nothing_to_move(pool, make_vm):
    make_vm("idle")
    assert "Nothing to move" in vmpool(pool, "vm", "migrate", "idle", "--to", "host3").stderr


@needs_playwright
def test_a_call_waits_for_the_login_however_long_that_takes(page, pool, xenapi, make_vm):
    vm = make_vm("patient")
    page.clock.install()
    page.reload()  # The password is then forgotten.
    start = open_view(page, "VMs").get_by_role("button", name="Start patient")
    start.wait_for()
    page.route(
        "**/jsonrpc",
        lambda route: route.fulfill(json={"error": {"message": "SESSION_INVALID", "data": []}}),
    )
    start.dispatch_event("click")
    page.get_by_text("Your session has expired").wait_for()
    page.unroute("**/jsonrpc")
    page.clock.fast_forward("02:00")
    page.get_by_label("User").fill(pool.user)
    page.get_by_label("Password").fill(pool.password)
    page.get_by_role("button", name="Log in").click()
    until(lambda: xenapi.VM.get_power_state(vm) == "Running", what="the pending start is sent")


def test_a_start_offers_only_the_host_that_has_the_vms_disk(page, xenapi, homes, make_vm):
    attach(xenapi, make_vm("homely"), disk := new_disk(xenapi, sr=homes["host2"]))
    open_view(page, "VMs").get_by_role("link", name="homely").click()
    page.get_by_role("complementary", name="homely").get_by_role("button", name="More").click()
    page.get_by_role("button", name="Start on host").click()
    offered = page.get_by_label("Destination host").locator("option:not([disabled])")
    offered.first.wait_for(state="attached")
    names = [text.split()[0] for text in offered.all_text_contents()]
    xenapi.VDI.destroy(disk)
    assert names == ["host2"]


def test_the_cli_says_if_a_security_group_needed_no_change(pool, xenapi, make_vm):
    def run(*words):
        done = vmpool(pool, "security-group", *words)
        return done.stdout + done.stderr

    vm, group = make_vm("open"), xenapi.security_group.create({"name_label": "same"})
    network = xenapi.network.create({"name_label": "plain"})
    vif = xenapi.VIF.create({"VM": vm, "network": network, "device": "7"})
    try:
        assert "Nothing was changed" in run("add-rule", "same", "OUT any")
        assert "Nothing was changed" in run("set-default", "plain", "--none")
        assert "NIC 7 of open did not have same." in run("remove-vm", "same", "open", "--nic", "7")
        assert "no security group 'other'" in refusal(pool, "security-group", "show", "other")
    finally:
        xenapi.VIF.destroy(vif)
        xenapi.network.destroy(network)
        xenapi.security_group.destroy(group)


@needs_playwright
def test_a_private_network_is_not_offered_unless_a_host_supports_it(page):
    reload_with(page, "host", capabilities=["hvm"])
    open_view(page, "Networks")
    option = open_form(page, "Add network").locator("option[value=private]")
    assert option.get_attribute("disabled") is not None
