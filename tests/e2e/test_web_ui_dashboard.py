"""The dashboard, the command palette and the shared table of the web UI."""

from typing import Any

from tests.e2e.conftest import MakeVm
from tests.support.browser import needs_browser, open_view, region
from tests.support.pool import until

pytestmark = needs_browser


def test_the_dashboard_lists_the_most_urgent_problem_first_and_names_unprotected_vms(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    xenapi.message.destroy_many(xenapi.message.get_all())
    uuid = xenapi.VM.get_uuid(make_vm("a bare VM"))
    alerts = [
        xenapi.message.create("VM_CRASHED", 2, "VM", uuid, "It crashed. Run `dmesg` in it."),
        xenapi.message.create("VM_DISK_ERROR", 3, "VM", uuid, "Its disk failed."),
    ]
    open_view(page, "Dashboard")
    status = region(page, "Pool status")

    status.get_by_text("Its disk failed.").wait_for()
    text = status.inner_text()
    assert text.index("It crashed.") < text.index("Its disk failed."), "although it is older"
    assert "need attention" in text
    assert "dmesg" not in text, "the advice is collapsed"
    status.get_by_role("link", name="View serial log").wait_for()
    region(page, "Protection").get_by_role("link", name="a bare VM").wait_for()

    xenapi.message.destroy_many(alerts)
    status.get_by_text("It crashed.").wait_for(state="detached")


def test_the_command_palette_starts_and_opens_a_vm(page: Any, xenapi: Any, make_vm: MakeVm) -> None:
    vm = make_vm("summoned")
    page.get_by_role("link", name="summoned").wait_for()

    def run(command: str) -> None:
        page.keyboard.press("Control+k")
        palette = page.get_by_role("dialog", name="Command palette")
        palette.get_by_label("Command", exact=True).fill(command)
        palette.get_by_text(command).first.wait_for()
        page.keyboard.press("Enter")
        palette.wait_for(state="detached")

    run("summoned")
    page.get_by_role("complementary", name="summoned").wait_for()
    assert xenapi.VM.get_power_state(vm) == "Halted", "a name alone changes nothing"

    run("Start summoned")
    until(lambda: xenapi.VM.get_power_state(vm) == "Running", what="the VM runs")


def test_a_table_keeps_its_order_in_the_url_and_spares_hidden_rows(
    page: Any, xenapi: Any, hosts: dict[str, str]
) -> None:
    before = [xenapi.host.get_enabled(host) for host in hosts.values()]
    page.get_by_role("link", name="Table", exact=True).click()
    for direction in ("ascending", "descending"):
        page.get_by_role("button", name="Name", exact=True).click()
        page.locator(f"[aria-sort={direction}]").wait_for()
    page.reload()
    page.get_by_label("Select all rows").check()
    assert page.locator("tbody th a").all_inner_texts() == sorted(hosts, reverse=True)

    page.get_by_role("searchbox").fill("host2")
    region(page, "Selection").get_by_text("1 selected").wait_for()
    region(page, "Selection").get_by_role("button", name="Disable").click()

    until(lambda: not xenapi.host.get_enabled(hosts["host2"]), what="host2 is disabled")
    xenapi.host.enable(hosts["host2"])
    assert [xenapi.host.get_enabled(host) for host in hosts.values()] == before
