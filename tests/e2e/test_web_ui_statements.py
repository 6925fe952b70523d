"""The web UI and the CLI name objects, events and errors so that people read them correctly."""

from typing import Any, Final

import pytest

from tests.e2e.conftest import MakeVm
from tests.e2e.sdk.transfers import attach, new_disk
from tests.support.browser import logged_in, needs_browser, open_view, region
from tests.support.cli import vmpool
from tests.support.pool import RunningPool
from tests.support.wording import JARGON, sample_errors

pytestmark = needs_browser
PASSWORD: Final = "correct horse"


def test_the_search_finds_descriptions_but_no_short_parts_of_uuids_and_stays_in_its_view(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    uuid = xenapi.VM.get_uuid(make_vm("printer"))
    make_vm("ldap", name_description=f"was in rack {uuid[9:16]}")
    names = open_view(page, "VMs").locator("tbody th a")
    for word, expected, other in ((uuid[9:16], "ldap", "printer"), (uuid[:8], "printer", "ldap")):
        page.get_by_role("searchbox").fill(word)
        names.get_by_text(expected).wait_for()
        names.get_by_text(other).wait_for(state="detached")
    open_view(page, "Storage").get_by_role("link", name="Shared storage").wait_for()
    assert page.get_by_role("searchbox").input_value() == ""


def test_the_audit_log_has_a_headline_for_a_revert_and_for_each_changed_vm(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    vms = {name: make_vm(name) for name in ("warm", "cold")}
    xenapi.VM.start(vms["warm"], False, False)
    snapshot = xenapi.VM.snapshot(vms["warm"], "before")
    xenapi.VM.revert(snapshot)
    for name, vm in vms.items():
        xenapi.VM.set_name_description(vm, f"note-{name}")
    view = open_view(page, "Audit log")
    for headline in ("Reverted warm to before", "note-warm", "note-cold"):
        view.get_by_text(headline).first.wait_for()
    assert "Powered off warm" not in view.inner_text()
    xenapi.VM.destroy(snapshot)


def test_srs_with_equal_names_are_shown_and_selected_with_their_host(
    page: Any, pool: RunningPool, homes: dict[str, str]
) -> None:
    storage = open_view(page, "Storage")
    for host in homes:
        storage.get_by_role("link", name=f"own on {host}").wait_for()
    assert "'own on host2'" in vmpool(pool, "sr", "scan", "own", code=1).stderr.replace("\n", " ")
    vmpool(pool, "sr", "scan", "own on host2")
    open_view(page, "Audit log").get_by_text("Rescanned the SR own on host2", exact=True).wait_for()

    authentication = open_view(page, "Users").get_by_role("region", name="Authentication")
    authentication.get_by_role("link", name="How to change root's password").wait_for()
    assert not authentication.get_by_role("button", name="Change password").count()


def test_the_deletion_protection_of_a_snapshot_is_turned_on_and_off(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    snapshot = xenapi.VM.snapshot(make_vm("guarded"), "before")
    page.get_by_role("link", name="guarded").click()
    page.get_by_role("link", name="Snapshots", exact=True).click()
    protect = page.get_by_role("button", name="Protect snapshot before", exact=True)
    unprotect = page.get_by_role("button", name="Unprotect snapshot before")

    protect.click()
    unprotect.wait_for()
    assert [*xenapi.VM.get_blocked_operations(snapshot)] == ["destroy"]

    unprotect.click()
    protect.wait_for()
    assert not xenapi.VM.get_blocked_operations(snapshot)


def test_an_error_keeps_the_names_in_its_sentence(page: Any, xenapi: Any) -> None:
    view, text = open_view(page, "Tasks"), "VBD and 65536 bytes share a disk"
    task = xenapi.task.create("names in an error", "")
    xenapi.task.set_error_info(task, ["OPERATION_NOT_ALLOWED", text])
    xenapi.task.set_status(task, "failure")
    row = view.get_by_role("row").filter(has_text="names in an error")
    row.get_by_text("failed").first.wait_for()
    assert text in page.locator("main").inner_text()
    xenapi.task.destroy(task)


@pytest.mark.nightly
def test_no_error_is_shown_with_a_reference_plain_bytes_or_vbd(page: Any, xenapi: Any) -> None:
    view = open_view(page, "Tasks")
    errors = sample_errors("OpaqueRef:00000000-0000-4000-8000-00000000abcd")
    for start in range(0, len(errors), 50):
        tasks = []
        for number, error in enumerate(errors[start : start + 50], start):
            tasks.append(xenapi.task.create(f"sample {number}.", ""))
            xenapi.task.set_error_info(tasks[-1], error)
            xenapi.task.set_status(tasks[-1], "failure")
        row = view.get_by_role("row").filter(has_text=f"sample {start + len(tasks) - 1}.")
        row.get_by_text("failed").first.wait_for()
        assert not JARGON.findall(page.locator("main").inner_text())
        for task in tasks:
            xenapi.task.destroy(task)


@pytest.mark.parametrize(
    "role",
    [
        "vm-admin --scope tag:web",
        pytest.param("read-only", marks=pytest.mark.nightly),
    ],
)
def test_looking_around_causes_no_denied_request(
    browser: Any, pool: RunningPool, xenapi: Any, make_vm: MakeVm, role: str
) -> None:
    vm = make_vm("shop", tags=["web"])
    attach(xenapi, vm, new_disk(xenapi))
    xenapi.VM.start(vm, False, False)
    user = "curious"
    vmpool(pool, "user", "create", user, "--role", *role.split(), stdin=PASSWORD)
    with logged_in(browser, pool.server, user, PASSWORD) as page:
        for name in (
            page.get_by_role("navigation", name="Views").get_by_role("link").all_inner_texts()
        ):
            open_view(page, name)
        for name, subject in (("VMs", "shop"), ("Hosts", "host1"), ("Storage", "Shared storage")):
            open_view(page, name).get_by_role("link", name=subject, exact=True).first.click()
            tabs = page.get_by_role("complementary", name=subject).locator("nav a")
            tabs.first.wait_for()
            for tab in tabs.all():
                tab.click()
                tab.and_(page.locator("[aria-current]")).wait_for()
            page.evaluate("location.hash = 'view=hosts'")
        open_view(page, "Dashboard")
        region(page, "Protection").get_by_text("without protection").wait_for()
    denied = xenapi.event.get_log({"type": "AccessDenied", "actor": f"user:{user}"})
    assert [entry["message"] for entry in denied] == []
    vmpool(pool, "user", "destroy", user)
