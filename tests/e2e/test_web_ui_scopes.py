"""Scoped roles in the web UI: an administrator grants them, and the user exercises them."""

from typing import Any, Final

from tests.e2e.conftest import MakeVm
from tests.support.browser import logged_in, needs_browser, open_view, region
from tests.support.pool import RunningPool, until

pytestmark = needs_browser
PASSWORD: Final = "correct horse"


def add_anna(page: Any) -> None:
    open_view(page, "Users")
    page.get_by_role("button", name="Add user").click()
    form = page.get_by_role("form", name="Add user")
    form.get_by_label("Name", exact=True).fill("anna")
    form.get_by_label("Password").fill(PASSWORD)
    form.get_by_label("Role").select_option("vm-admin")
    form.get_by_label("Scope").select_option("tag")
    form.get_by_role("combobox", name="Tag", exact=True).fill("wbe")
    form.get_by_text("No VM has the tag “wbe”").wait_for()
    form.get_by_role("combobox", name="Tag", exact=True).fill("web")
    form.get_by_text("No VM has the tag").wait_for(state="hidden")
    form.get_by_role("button", name="Add").click()
    page.get_by_role("button", name="Edit scope of anna").wait_for()
    region(page, "Users").get_by_text("only VMs with the tag web").wait_for()


def test_a_user_has_the_vms_that_an_administrator_gives_and_no_others(
    page: Any, browser: Any, xenapi: Any, make_vm: MakeVm, simulated_pool: RunningPool
) -> None:
    web = make_vm("shop-web", tags=["web"])
    make_vm("payroll", other_config={"folder": "/office"})
    add_anna(page)
    with logged_in(browser, simulated_pool.server, "anna", PASSWORD) as hers:
        for view in ("Dashboard", "Storage", "Tasks", "Validation", "Pool", "Users", "VMs"):
            open_view(hers, view)
            assert "payroll" not in hers.locator("main").inner_text()
        hers.get_by_role("link", name="shop-web").first.click()
        hers.get_by_role("complementary").get_by_role("button", name="Start", exact=True).click()
        until(lambda: xenapi.VM.get_power_state(web) == "Running", what="the VM runs")

        hers.get_by_role("button", name="New VM").click()
        dialog = hers.get_by_role("dialog")
        dialog.get_by_label("Name", exact=True).fill("annas")
        dialog.get_by_label("Start after creation").uncheck()
        dialog.get_by_role("button", name="Create", exact=True).click()
        hers.get_by_role("complementary", name="annas").wait_for()

        page.get_by_role("button", name="Edit scope of anna").click()
        form = page.get_by_role("form", name="Scope of anna")
        form.get_by_label("VMs with the tag web").uncheck()
        form.get_by_label("Add to scope").select_option("folder")
        form.get_by_label("Folder", exact=True).fill("/office")
        form.get_by_role("button", name="Save").click()
        hers.locator("main").get_by_role("link", name="payroll").first.wait_for()
        hers.locator("main").get_by_role("link", name="shop-web").first.wait_for(state="detached")

    (made,) = xenapi.VM.get_by_name_label("annas")
    assert xenapi.VM.get_tags(made) == ["web"]
    (disk,) = [xenapi.VBD.get_VDI(vbd) for vbd in xenapi.VM.get_VBDs(made)]
    xenapi.VM.destroy(made)
    xenapi.VDI.destroy(disk)
    xenapi.subject.destroy(*xenapi.subject.get_all_where('field "subject_identifier" = "anna"'))
