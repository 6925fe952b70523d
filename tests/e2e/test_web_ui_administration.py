"""Administration in the web UI, on the shared pool: other pools, users, storage, roles."""

import re
import shutil
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final
from uuid import uuid4

import pytest

from pool_master.core.api.alerts.notifications import web_ui_url
from pool_master.core.state.alert import Alert
from pool_master.core.state.pool import Pool
from shared.images.chains import SR_MARKER
from shared.xenapi.enums import AlertStatus, MessageClass
from shared.xenapi.refs import MessageRef
from tests.e2e.conftest import MakeVm
from tests.e2e.replicated_vms import destroy_replicated, replicate
from tests.e2e.sdk.transfers import attach, new_disk
from tests.support.browser import (
    logged_in,
    needs_browser,
    needs_playwright,
    open_form,
    open_view,
    region,
    table_row,
)
from tests.support.cli import vmpool
from tests.support.pool import RunningPool, polling_in_background, running_pool, until
from tests.support.ssh_keys import SSH_KEY
from tests.support.vms import halted_vm

pytestmark = [needs_browser, pytest.mark.nightly]
PASSWORD: Final = "correct horse"


@pytest.fixture(params=["read-only"])
def colleague(
    request: pytest.FixtureRequest, browser: Any, xenapi: Any, simulated_pool: RunningPool
) -> Iterator[Any]:
    """The page of a user with a role, which is read-only unless the test specifies another."""
    (role,) = xenapi.role.get_by_name_label(request.param)
    user = xenapi.subject.create({"subject_identifier": "vera", "other_config": {}})
    xenapi.subject.set_password(user, PASSWORD)
    xenapi.subject.add_to_roles(user, role)
    with logged_in(browser, simulated_pool.server, "vera", PASSWORD) as page:
        yield page
    xenapi.subject.destroy(user)


def introduce(here: Any, own: str, there: Any, name: str) -> None:
    """Allow the pool of one page to replicate VMs to the pool of the other."""
    for page in (here, there):
        page.get_by_role("link", name="Replicas", exact=True).click()
    there.get_by_role("button", name="Invite pool…").click()
    form = there.get_by_role("form", name="Invite pool")
    form.get_by_label("Name of the remote pool").fill(own)
    form.get_by_label("Name of this pool").fill(name)
    form.get_by_role("button", name="Invite").click()
    invitation = there.get_by_role("dialog").get_by_label("Invitation")
    text = invitation.input_value()
    there.get_by_role("dialog").get_by_role("button", name="Done").click()
    here.get_by_role("button", name="Accept invitation…").click()
    form = here.get_by_role("form", name="Accept invitation")
    form.get_by_label("Invitation from the remote pool").fill(text)
    form.get_by_role("button", name="Connect").click()
    region(here, "Remote pools").get_by_role("button", name=f"Disconnect {name}").wait_for()


@pytest.fixture
def attic(browser: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Any, Any]]:
    """Another pool, and its page."""
    with (
        running_pool(tmp_path_factory.mktemp("attic"), hosts=1) as pool,
        logged_in(browser, pool.server, pool.user, pool.password) as page,
    ):
        yield pool, page


@pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")
def test_a_vm_is_replicated_to_another_pool_and_fails_over(
    page: Any, pool: RunningPool, xenapi: Any, make_vm: MakeVm, attic: tuple[RunningPool, Any]
) -> None:
    vm, (other, there) = make_vm("travelling"), attic
    attach(xenapi, vm, new_disk(xenapi))
    introduce(page, "home", there, "attic")
    introduce(there, "attic", page, "home")
    page.get_by_role("link", name="Hosts", exact=True).click()
    page.get_by_role("link", name="travelling").click()
    page.get_by_role("button", name="Replicate to pool").click()
    order = page.get_by_role("form", name="Replication of travelling")
    order.get_by_role("button", name="Save").click()
    page.get_by_text("in pool attic: none yet").wait_for()
    vmpool(pool, "site", "run-jobs", "--once")
    page.get_by_text("next sync at").wait_for()
    assert int(xenapi.VM.get_site_replication(vm)["size"]) > 0

    copies = region(there, "Replicas from home")
    copies.get_by_role("button", name="Fail over travelling").click()
    there.get_by_role("dialog").get_by_role("button", name="Fail over").click()
    copies.get_by_text("will start in this pool after home").wait_for()
    with polling_in_background(partial(vmpool, pool, "site", "run-jobs", "--once"), pause_s=0.5):
        vmpool(other, "site", "run-jobs", "--once")

    copies.wait_for(state="detached")
    with other.session() as session:
        (copy,) = session.VM.get_by_name_label("travelling")
        assert session.VM.get_power_state(copy) == "Running"
    assert xenapi.VM.get_power_state(vm) == "Halted"
    page.get_by_role("link", name="Replicas", exact=True).click()
    page.get_by_role("button", name="Disconnect attic").click()
    page.get_by_role("dialog").get_by_role("button", name="Disconnect").click()
    page.get_by_role("button", name="Disconnect attic").wait_for(state="detached")
    open_view(page, "Users")
    page.get_by_role("button", name="Remove attic").click()
    page.get_by_role("dialog").get_by_role("button", name="Remove").click()
    page.get_by_role("button", name="Remove attic").wait_for(state="detached")
    vmpool(pool, "vm", "destroy", "travelling", "--disks", "--yes")


def test_a_read_only_user_sees_why_the_buttons_are_disabled(
    colleague: Any, make_vm: MakeVm
) -> None:
    make_vm("looked at")
    colleague.get_by_text("role: read-only").wait_for()
    colleague.get_by_role("link", name="looked at").click()
    panel = colleague.get_by_role("complementary")
    start = panel.get_by_role("button", name="Start", exact=True)
    assert start.get_attribute("title") == "Your role (read-only) does not allow this."
    assert panel.get_by_role("button", name="Edit").is_disabled()
    panel.get_by_role("link", name="Console").click()
    panel.get_by_text("Your role (read-only) does not allow this.").wait_for()
    for view in ("Storage", "Networks", "Backups", "Replicas", "Pool", "Users"):
        usable = open_view(colleague, view).locator(
            "button:not(:disabled):not(.moment, .explain, thead *)"
        )
        names = set(usable.all_inner_texts())
        own_account = {"Change password…", "Two-factor authentication…"}
        assert names <= {"Preview migrations", *own_account}, view


@pytest.mark.parametrize("colleague", ["vm-admin"], indirect=True)
def test_a_user_who_may_manage_vms_creates_one(
    colleague: Any, xenapi: Any, pool: RunningPool
) -> None:
    colleague.get_by_role("button", name="New VM").click()
    dialog = colleague.get_by_role("dialog")
    dialog.get_by_label("Name", exact=True).fill("hers")
    dialog.get_by_role("button", name="Create").click()
    until(
        lambda: (
            [xenapi.VM.get_power_state(vm) for vm in xenapi.VM.get_by_name_label("hers")]
            == ["Running"]
        ),
        what="the VM runs",
    )
    vmpool(pool, "vm", "stop", "hers", "--force")
    vmpool(pool, "vm", "destroy", "hers", "--disks", "--yes")


@pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")
def test_a_vm_fails_over_to_its_replica_on_another_host(
    page: Any, pool: RunningPool, xenapi: Any, make_vm: MakeVm, homes: dict[str, str]
) -> None:
    vm = make_vm("spare")
    host = replicate(xenapi, vm, homes)
    page.get_by_role("link", name="spare").click()
    page.get_by_role("button", name="Fail over to replica").click()
    page.get_by_role("dialog").get_by_role("button", name="Fail over").click()

    until(lambda: xenapi.VM.get_resident_on(vm) == host, what="the VM runs on the replica's host")
    xenapi.VM.hard_shutdown(vm)
    destroy_replicated(pool, xenapi, vm)


def respond_to(page: Any, responses: dict[str, dict[str, Any]]) -> None:
    """Answer these API methods instead of the pool, each with its `result` or `error`."""

    def respond(route: Any) -> None:
        call = route.request.post_data_json
        if response := responses.get(call["method"]):
            route.fulfill(json={"jsonrpc": "2.0", "id": call["id"], **response})
        else:
            route.continue_()

    page.route("**/jsonrpc", respond)


NO_HOSTS: Final = {"error": {"code": 1, "message": "NO_HOSTS_AVAILABLE", "data": []}}


@pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")
@needs_playwright
def test_a_failed_start_after_a_failover_does_not_offer_an_older_replica(
    page: Any, pool: RunningPool, xenapi: Any, make_vm: MakeVm, homes: dict[str, str]
) -> None:
    vm = make_vm("no memory")
    replicate(xenapi, vm, homes)
    second = xenapi.VM.snapshot(vm, "second")
    (disk,) = xenapi.VM.get_own_disks(second)
    _, there = homes.values()
    xenapi.VM.add_replica(second, "second replica", {disk: new_disk(xenapi, sr=there)})
    succeeded = xenapi.Async.VM.get_possible_hosts(vm)
    respond_to(page, {"Async.VM.fail_over": {"result": succeeded}, "Async.VM.start": NO_HOSTS})
    page.get_by_role("link", name="no memory").click()
    page.get_by_role("button", name="Fail over to replica").click()
    with page.expect_request(lambda request: "Async.VM.start" in (request.post_data or "")):
        page.get_by_role("dialog").get_by_role("button", name="Fail over").click()

    page.get_by_text("Fail over no memory failed: ").wait_for()
    destroy_replicated(pool, xenapi, vm)


def test_a_new_vm_gets_a_larger_copy_of_an_image_and_the_ssh_key(
    page: Any, xenapi: Any, pool: RunningPool
) -> None:
    image = new_disk(xenapi, name="cloud image")
    page.get_by_role("button", name="New VM").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Name", exact=True).fill("cloudy")
    dialog.get_by_label("Install from").select_option(image)
    dialog.get_by_label("Public SSH key").fill(SSH_KEY)
    dialog.get_by_label("Disk (GiB)").fill("2")
    dialog.get_by_label("CPUs").fill("2")
    dialog.get_by_label("Start after creation").uncheck()
    dialog.get_by_role("button", name="Create", exact=True).click()
    page.get_by_role("complementary", name="cloudy").wait_for()

    (vm,) = xenapi.VM.get_by_name_label("cloudy")
    disk, seed = (xenapi.VDI.get_record(xenapi.VBD.get_VDI(x)) for x in xenapi.VM.get_VBDs(vm))
    assert (disk["name_label"], disk["virtual_size"]) == ("cloudy disk", str(2 << 30))
    assert seed["name_label"] != disk["name_label"]
    assert (xenapi.VM.get_VCPUs_at_startup(vm), xenapi.VDI.get_VBDs(image)) == ("2", [])
    vmpool(pool, "vm", "destroy", "cloudy", "--disks", "--yes")
    xenapi.VDI.destroy(image)


@pytest.mark.parametrize("has_confirmed", [True, False])
def test_the_shutdown_dialog_names_the_tiebreakers_that_stay_on(
    page: Any, xenapi: Any, *, has_confirmed: bool
) -> None:
    hosts, pi = xenapi.host.get_all(), str(uuid4())
    names = {xenapi.host.get_uuid(hosts[0]): "big", pi: "pi", str(uuid4()): "nuc"}
    machines = {uuid: {"name": name, "needed": ""} for uuid, name in names.items()}
    steps = ("host.disable", "pool.shutdown_machines", "Async.host.shutdown")
    responses: dict[str, dict[str, Any]] = {step: {"result": ""} for step in steps}
    responses["pool.get_machines"] = {"result": machines}
    responses["pool.get_machine_shutdowns"] = {"result": {pi: 0}}
    respond_to(page, responses)
    methods: list[str] = []
    page.on("request", lambda x: methods.append((x.post_data_json or {}).get("method", "")))
    page.get_by_role("link", name="Pool", exact=True).click()
    page.get_by_role("button", name="Shut down pool").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_text("about a minute after the hosts: pi, nuc.").wait_for()

    with page.expect_response(lambda x: "get_machine_shutdowns" in (x.request.post_data or "")):
        dialog.get_by_role("button", name="Shut down").click()
    page.wait_for_event("request", lambda x: "get_machine_shutdowns" in (x.post_data or ""))
    assert "Async.host.shutdown" not in methods
    if has_confirmed:
        responses["pool.get_machine_shutdowns"] = {"result": {}}
    else:
        page.clock.set_system_time(datetime.now(UTC) + timedelta(seconds=31))

    page.get_by_text("Shutting down machines").wait_for(state="detached")
    expected = [*[steps[0]] * len(hosts), steps[1], *[steps[2]] * len(hosts)]
    assert [method for method in methods if method in steps] == expected
    assert dialog.get_by_text("run sudo poweroff on pi.").count() == (not has_confirmed)


def test_the_effect_on_vms_is_shown_before_all_machines_are_shut_down(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    xenapi.VM.start(make_vm("going off"), False, False)
    page.get_by_role("link", name="Pool", exact=True).click()
    page.get_by_role("button", name="Shut down pool").click()
    page.get_by_role("dialog").get_by_text("going off").wait_for()


def test_the_audit_log_shows_one_users_actions_of_a_day(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("touched")
    xenapi.VM.set_name_label(vm, "touched by root")
    page.get_by_role("link", name="Audit log", exact=True).click()
    deeds = region(page, "Audit log")
    deeds.get_by_label("Filter by user").select_option("root")
    deeds.get_by_text("touched by root").first.wait_for()

    deeds.get_by_label("Filter by date").fill("2020-02-29")

    deeds.get_by_text("No events").wait_for()
    deeds.get_by_role("button", name="Calendar").click()
    deeds.get_by_role("button", name="Next month").click()
    deeds.get_by_role("button", name="March 10, 2020").click()
    page.wait_for_url("**day=2020-03-10**")
    deeds.get_by_label("Filter by date").fill(f"{datetime.now(UTC):%Y-%m-%d}")
    deeds.get_by_text("touched by root").first.wait_for()

    deeds.get_by_label("Filter by category").select_option("authentication")
    deeds.get_by_text("touched by root").first.wait_for(state="detached")
    deeds.get_by_text("logged in").first.wait_for()
    deeds.get_by_label("Filter by outcome").select_option("denied")
    deeds.get_by_text("No events").wait_for()
    page.reload()
    assert deeds.get_by_label("Filter by outcome").input_value() == "denied", "the URL has it"


def test_a_request_and_its_outcome_are_one_line(page: Any, xenapi: Any, make_vm: MakeVm) -> None:
    vm = make_vm("ordered")
    xenapi.VM.start(vm, False, False)
    page.get_by_role("link", name="Audit log", exact=True).click()
    deeds = region(page, "Audit log")

    line = deeds.get_by_role("row").filter(has_text="Started ordered on")

    line.first.wait_for()
    assert "root" in line.first.inner_text()


@needs_playwright
def test_one_more_machine_is_added(page: Any, xenapi: Any) -> None:
    (pool,) = xenapi.pool.get_all()
    xenapi.pool.set_machines(pool, {str(uuid4()): {"name": "host1", "needed": ""}})
    answer = {"jsonrpc": "2.0", "id": 1, "result": "10.0.0.1/0f/token-1"}

    def answer_token(route: Any) -> None:
        if "create_join_token" in (route.request.post_data or ""):
            route.fulfill(json=answer)
        else:
            route.continue_()

    page.route("**/jsonrpc", answer_token)
    page.reload()  # The page must know the machines before the button is pressed.
    page.get_by_role("button", name="Add host…").press("Enter")
    dialog = page.get_by_role("dialog")
    command = dialog.get_by_label("Command").input_value()
    assert command == "sudo vmpool pool join 10.0.0.1/0f/token-1"
    dialog.get_by_role("button", name="Done").click()

    # Create the host as vmpool-machine does for a machine that has joined.
    host = xenapi.host.create(str(uuid4()), "newcomer", "", "newcomer", "192.0.2.9")
    region(page, "Host newcomer").get_by_text("joining").wait_for()

    xenapi.host.destroy(host)
    xenapi.pool.set_machines(pool, {})


def test_a_disk_that_a_vm_has_lost_is_attached_to_another(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("heir")
    disk = new_disk(xenapi)
    xenapi.VDI.set_name_label(disk, "heirloom")
    page.get_by_role("link", name="heir").click()
    page.get_by_role("link", name="Devices", exact=True).click()
    page.get_by_label("Attach disk").select_option("heirloom")
    until(lambda: len(xenapi.VM.get_VBDs(vm)) == 1, what="the VM has the disk")
    xenapi.VM.destroy(vm)
    xenapi.VDI.destroy(disk)


def test_storage_in_the_machine_of_one_host_is_added(
    page: Any, xenapi: Any, tmp_path: Path
) -> None:
    page.get_by_role("link", name="Storage", exact=True).click()
    for name, use in (("its disks", "Disks"), ("its installers", "ISO files")):
        form = open_form(page, "Add storage")
        form.get_by_label("Name", exact=True).fill(name)
        form.get_by_label("Content").select_option(use)
        form.get_by_label("Available on").select_option("host2")
        form.get_by_label("Directory on host2").fill(str(tmp_path))
        form.get_by_role("button", name="Add").click()

        table_row(page, f"Storage {name}").get_by_text("On host2", exact=True).wait_for()

    table_row(page, "Storage its installers").get_by_text("ISO library").wait_for()
    for name in ("its disks", "its installers"):
        page.get_by_role("link", name=name).press("Enter")
        page.get_by_role("button", name="More").press("Enter")
        page.get_by_role("button", name="Disconnect").press("Enter")
        page.get_by_role("dialog").get_by_role("button", name="Disconnect").press("Enter")
        table_row(page, f"Storage {name}").wait_for(state="detached")


def disconnect(xenapi: Any, sr: str) -> None:
    for pbd in xenapi.SR.get_PBDs(sr):
        xenapi.PBD.unplug(pbd)
    xenapi.SR.forget(sr)


def test_storage_that_was_disconnected_is_used_again(
    page: Any, xenapi: Any, tmp_path: Path
) -> None:
    lent: tuple[Any, ...] = ({"location": str(tmp_path)}, "0", "lent", "", "file", "user", True, {})
    sr = xenapi.SR.create(xenapi.host.get_all()[0], *lent)
    uuid = xenapi.SR.get_uuid(sr)
    disconnect(xenapi, sr)
    (tmp_path / SR_MARKER).write_text(uuid)  # as hosts do that are not simulated
    page.get_by_role("link", name="Storage", exact=True).click()
    form = open_form(page, "Add storage")
    form.get_by_label("Name", exact=True).fill("back again")
    form.get_by_label("NFS share").fill(str(tmp_path))
    form.get_by_role("button", name="Add").click()
    page.get_by_role("dialog").get_by_role("button", name="Reattach").click()

    table_row(page, "Storage back again").get_by_text("On all hosts").wait_for()
    (sr,) = xenapi.SR.get_by_name_label("back again")
    assert xenapi.SR.get_uuid(sr) == uuid
    disconnect(xenapi, sr)


def test_a_disks_data_is_destroyed_only_after_a_warning(page: Any, xenapi: Any) -> None:
    page.get_by_role("link", name="Storage", exact=True).click()
    form = open_form(page, "Add storage")
    form.get_by_label("Name", exact=True).fill("fast")
    form.get_by_label("Content").select_option("Disks on LVM")
    form.get_by_label("Available on").select_option("host3")
    form.get_by_label("Volume group on host3").fill("/dev/sdb")
    form.get_by_role("button", name="Add").click()

    question = page.get_by_role("dialog", name="Use /dev/sdb")
    question.get_by_text("All data on /dev/sdb of host3 will be erased").wait_for()
    question.get_by_role("button", name="Cancel").click()

    question.wait_for(state="detached")
    assert xenapi.SR.get_by_name_label("fast") == []
    assert form.get_by_label("Name", exact=True).input_value() == "fast", "it can be put right"


@pytest.fixture
def alert(xenapi: Any) -> Iterator[Any]:
    """Write a message to operators; it is dismissed in the end."""
    written: list[str] = []

    def write(name: str, kind: str, uuid: str, text: str, about: str = "") -> None:
        written.append(xenapi.message.create(name, 3, kind, uuid, text, about))

    yield write
    known = xenapi.message.get_all()
    xenapi.message.destroy_many([ref for ref in written if ref in known])


def test_an_alert_links_to_the_view_that_resolves_it(
    page: Any, xenapi: Any, hosts: dict[str, str], make_vm: MakeVm, alert: Any
) -> None:
    (pool,) = xenapi.pool.get_all()
    of_pool, host = xenapi.pool.get_uuid(pool), xenapi.host.get_uuid(hosts["host2"])
    vm = xenapi.VM.get_uuid(make_vm("alarmed"))
    alert("VM_CRASHED", "VM", vm, "alarmed is halted: it crashed.")
    alert("HOST_WITHOUT_KVM", "Host", host, "host2 has no KVM.")
    alert("LOG_DAMAGED", "Pool", of_pool, "its copy of the log is damaged", "host3")
    xenapi.message.resolve("LOG_DAMAGED", of_pool, "host3")
    alert("STALE_DOMAIN_REMOVAL_FAILED", "Host", host, "host2 could not remove an old domain.")
    alert("VM_BACKUP_OVERDUE", "Pool", of_pool, "No backup was made.")
    alert("HA_POOL_DROP_IN_PLAN_EXISTS_FOR", "Pool", of_pool, "If another host fails now")
    ways = (
        ("alarmed is halted", "View serial log", "tab=output"),
        ("no KVM", "View host", "tab=machine"),
        ("its copy of the log", "Console of host3", "tab=console"),
        ("an old domain", "Console of host2", "tab=console"),
        ("No backup was made", "View backups", "view=backups"),
        ("If another host fails", "View pool", "view=pool"),
    )

    for text, way, place in ways:
        page.get_by_role("link", name="Alerts", exact=True).click()
        if text != "alarmed is halted":
            # The pool does not have these problems, so the leader resolves their alerts.
            page.get_by_role("link", name=re.compile("^Resolved")).click()
        said = page.get_by_role("row").filter(has_text=text)
        said.get_by_role("link", name=way).press("Enter")
        page.wait_for_url(f"**{place}**")


def test_the_url_in_a_mail_opens_the_subject_of_the_alert(
    page: Any, simulated_pool: RunningPool, xenapi: Any, hosts: dict[str, str], make_vm: MakeVm
) -> None:
    sr = xenapi.pool.get_default_SR(xenapi.pool.get_all()[0])
    about = {
        (MessageClass.VM, xenapi.VM.get_uuid(make_vm("mailed"))): "mailed",
        (MessageClass.HOST, xenapi.host.get_uuid(hosts["host2"])): "host2",
        (MessageClass.SR, xenapi.SR.get_uuid(sr)): xenapi.SR.get_name_label(sr),
    }
    leader = Pool(master_url=simulated_pool.server)
    for (cls, uuid), name in about.items():
        alert = Alert(
            ref=MessageRef(""), uuid="", name="", cls=cls, obj_uuid=uuid, status=AlertStatus.ACTIVE
        )
        page.goto(web_ui_url(leader, alert))
        page.get_by_role("complementary", name=name).wait_for()


def test_the_response_of_a_guest_agent_resolves_the_alert_about_its_silence(
    page: Any, xenapi: Any, alert: Any
) -> None:
    vm = halted_vm(xenapi, "silent")
    xenapi.VM.start(vm, False, False)
    uuid = xenapi.VM.get_uuid(vm)
    alert("VM_GUEST_AGENT_UNRESPONSIVE", "VM", uuid, "silent may hang")
    page.get_by_role("link", name=re.compile(r"^\d+ alerts?$")).click()
    alerts = region(page, "Alerts").get_by_role("row")
    alerts.filter(has_text="silent may hang").wait_for()
    alert("VM_GUEST_AGENT_RECOVERED", "VM", uuid, "silent responds again")
    alerts.filter(has_text="silent may hang").wait_for(state="hidden")
    assert not alerts.filter(has_text="silent responds again").is_visible()
    xenapi.VM.hard_shutdown(vm)
    xenapi.VM.destroy(vm)


def test_a_resolved_alert_needs_no_attention(page: Any, xenapi: Any, alert: Any) -> None:
    (pool,) = xenapi.pool.get_all()
    of_pool = xenapi.pool.get_uuid(pool)
    alert("VM_BACKUP_DAMAGED", "Pool", of_pool, "web: a backup is damaged")
    alert("VM_BACKUP_FAILED", "Pool", of_pool, "Backups: there is no such share")
    page.get_by_role("link", name=re.compile(r"^\d+ alerts?$")).click()
    alerts = region(page, "Alerts")
    said = alerts.get_by_role("row").filter(has_text="there is no such share")
    said.wait_for()
    alert("VM_BACKED_UP", "Pool", of_pool, "Backups: backups succeed again")
    said.wait_for(state="hidden")
    damaged = alerts.get_by_role("row").filter(has_text="a backup is damaged")
    damaged.wait_for()
    alert("VM_BACKUP_DAMAGE_CLEARED", "Pool", of_pool, "web: the damaged backups were deleted")
    damaged.wait_for(state="hidden")
    alerts.get_by_role("link", name="Resolved").click()
    said.wait_for()

    # The dates of these two alerts are equal. Only their order shows that the failure is current.
    alerts.get_by_role("link", name="Active").click()
    alert("VM_BACKED_UP", "Pool", of_pool, "Backups: backups succeed again")
    alert("VM_BACKUP_FAILED", "Pool", of_pool, "Backups: the share is full")
    failure = alerts.get_by_role("row").filter(has_text="the share is full")
    failure.wait_for()
    page.reload()
    failure.wait_for()


def test_a_lost_host_is_confirmed_to_be_off_from_its_alert(
    page: Any, xenapi: Any, alert: Any
) -> None:
    uuid = str(uuid4())
    host = xenapi.host.create(uuid, "burnt", "", "burnt", "192.0.2.9")
    alert("HA_HOST_FAILED", "Host", uuid, "burnt does not respond.")
    page.get_by_role("link", name="Alerts", exact=True).click()
    said = page.get_by_role("row").filter(has_text="burnt does not respond")
    said.get_by_role("button", name="Declare dead…").click()
    page.get_by_role("dialog").get_by_label("Reason").fill("I have seen it")
    page.get_by_role("dialog").get_by_role("button", name="Declare dead").press("Enter")

    until(
        lambda: xenapi.event.get_log({"ref": host, "type": "HostDisabled"}),
        what="the pool knows",
    )
    xenapi.host.destroy(host)


def test_high_availability_is_paused_and_resumed(
    page: Any, xenapi: Any, hosts: dict[str, str], make_vm: MakeVm
) -> None:
    vm = make_vm("guarded")
    xenapi.VM.set_ha_restart_priority(vm, "restart")
    xenapi.VM.start_on(vm, hosts["host1"], False, False)
    xenapi.pool.enable_ha([], {})
    page.get_by_role("link", name="Pool", exact=True).click()
    region(page, "High availability").get_by_role("button", name="More").press("Enter")
    page.get_by_role("button", name="Pause for 1 hour…").press("Enter")
    page.get_by_role("dialog").get_by_text("guarded").wait_for()
    page.get_by_role("dialog").get_by_role("button", name="Pause").press("Enter")

    page.get_by_role("link", name="Alerts", exact=True).click()
    alerts = page.get_by_role("row").filter(has_text="High availability is paused until")
    alerts.get_by_role("button", name="Resume HA").click()

    page.get_by_role("link", name="Pool", exact=True).click()
    region(page, "High availability").get_by_role("button", name="More").press("Enter")
    page.get_by_role("button", name="Pause for 1 hour…").wait_for()
    xenapi.pool.disable_ha()


def test_a_pool_that_cannot_protect_all_vms_says_why(
    page: Any, xenapi: Any, hosts: dict[str, str], make_vm: MakeVm
) -> None:
    (pool,) = xenapi.pool.get_all()
    vm = make_vm("exposed")
    xenapi.VM.set_ha_restart_priority(vm, "restart")
    xenapi.VM.start_on(vm, hosts["host1"], False, False)
    xenapi.pool.enable_ha([], {})
    xenapi.pool.set_ha_host_failures_to_tolerate(pool, 1)
    xenapi.pool.set_ha_allow_overcommit(pool, True)
    for name in ("host2", "host3"):
        xenapi.host.disable(hosts[name])
    page.get_by_role("link", name="Pool", exact=True).click()

    availability = region(page, "High availability")
    availability.get_by_text("cannot protect all VMs · since").click()
    availability.get_by_text("host3 was disabled, and accepts no new VMs").wait_for()
    availability.get_by_text("enable host2, host3").wait_for()

    for name in ("host2", "host3"):
        xenapi.host.enable(hosts[name])
    xenapi.pool.set_ha_host_failures_to_tolerate(pool, 0)
    xenapi.pool.set_ha_allow_overcommit(pool, False)
    xenapi.pool.disable_ha()


def test_the_progress_of_replication_to_another_pool_is_shown(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("on its way there")
    now = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"
    xenapi.VM.replicate_to_pool(vm, "rome", "3600", ["1"])
    xenapi.VM.report_site_replica(vm, "", "", now, str(3 << 30), "-1")
    page.get_by_role("link", name="on its way there").press("Enter")
    copies = page.get_by_role("complementary")
    copies.get_by_text("old, 3 GiB sent, next sync at").wait_for()

    xenapi.VM.report_site_replica(vm, "", "1 GiB of 8 GiB of disk data sent")

    copies.get_by_text("sync in progress, 1 GiB of 8 GiB").wait_for()
