"""The web UI shows what the pool has, and keeps what the user has typed."""

from tests.support.browser import needs_browser, open_view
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
