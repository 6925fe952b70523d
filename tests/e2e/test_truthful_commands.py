"""Commands and views say what has happened, what will happen, and why something is refused."""

import re
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any, Final
from urllib.request import urlopen

import pytest

from tests.e2e.sdk.transfers import CONTENT, MIB, has_ended, put
from tests.support.browser import logged_in, needs_browser, open_view
from tests.support.cli import create_vm, json_output, vmpool
from tests.support.pool import LONG_TIMEOUTS, RunningPool, running_pool, until

pytestmark = pytest.mark.nightly

PASSWORD: Final = "a long enough passphrase"


def said(pool: RunningPool, *words: str, code: int = 0, stdin: str = "") -> str:
    """Run a command, and return all its output as one line."""
    done = vmpool(pool, *words, code=code, stdin=stdin)
    return " ".join(f"{done.stdout} {done.stderr}".split())


def audit_after(pool: RunningPool, *options: str) -> Callable[[], list[str]]:
    """Return a function that lists the lines that `vmpool audit` has gained since this call."""

    def lines() -> list[str]:
        return vmpool(pool, "audit", "--limit", "100000", *options).stdout.splitlines()

    before = {*lines()}
    return lambda: [line for line in lines() if line not in before]


def disk_of(xenapi: Any, vm: str) -> str:
    """Return the reference of a VM's only disk."""
    (vbd,) = xenapi.VM.get_VBDs(vm)
    return str(xenapi.VBD.get_VDI(vbd))


def is_live(pool: RunningPool, name: str) -> bool:
    """Return whether the pool considers a host live."""
    with pool.session() as xenapi:
        metrics = xenapi.host.get_metrics(*xenapi.host.get_by_name_label(name))
        return bool(xenapi.host_metrics.get_live(metrics))


def freeze(pool: RunningPool, name: str) -> None:
    """Stop a host's agent, and wait until the pool has noticed."""
    pool.kill(name, signal.SIGSTOP)
    until(lambda: not is_live(pool, name), what=f"{name} is down", interval_min_s=1)


@pytest.fixture
def default_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a new pool notice a lost host within seconds."""
    monkeypatch.delitem(LONG_TIMEOUTS, "VMPOOL_MASTER_HEARTBEAT_S")
    monkeypatch.delitem(LONG_TIMEOUTS, "VMPOOL_MASTER_AUTHORITY_S")


@pytest.fixture
def undo(homes: dict[str, str]) -> Iterator[ExitStack]:
    """Callbacks that run after the test, while the local SRs still exist."""
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def new_vm(pool: RunningPool, xenapi: Any, undo: ExitStack) -> Callable[..., str]:
    """A factory for VMs with a disk, which are deleted with their snapshots after the test."""

    def destroy(vm: str) -> None:
        if xenapi.VM.get_power_state(vm) != "Halted":
            xenapi.VM.hard_shutdown(vm)
        if xenapi.VM.get_replication(vm):
            vmpool(pool, "vm", "replicate", vm, "--stop", "--destroy-replica", "--yes")
            until(lambda: not xenapi.VM.get_replication(vm), what="the replication has stopped")
        vmpool(pool, "vm", "destroy", *xenapi.VM.get_snapshots(vm), vm, "--disks", "--yes")

    def create(name: str, *options: str, disk: str = "4MiB") -> str:
        vm: str = xenapi.VM.get_by_uuid(create_vm(pool, name, "--disk", disk, *options))
        undo.callback(destroy, vm)
        return vm

    return create


def test_a_revert_is_one_headline_under_the_filter_by_user(pool, new_vm):
    new_vm("undone")
    vmpool(pool, "vm", "start", "undone")
    vmpool(pool, "vm", "snapshot", "undone", "earlier")
    gained = audit_after(pool, "--actor", pool.user, "--category", "change")
    vmpool(pool, "vm", "revert", "undone", "earlier", "--yes")
    (line,) = gained()
    assert "reverted undone to earlier" in line


def test_a_failover_is_not_logged_as_a_snapshot(pool, homes, new_vm):
    new_vm("standby", "--sr", homes["host1"])
    vmpool(pool, "vm", "replicate", "standby", "--to", "host2", "--sr", homes["host2"], "--wait")
    gained = audit_after(pool, "--actor", pool.user, "--vm", "standby")
    vmpool(pool, "vm", "failover", "standby", "--yes")
    lines = gained()
    assert "failed over standby to its replica" in lines[0]
    assert not [line for line in lines if "took a snapshot" in line]


def test_a_changed_schedule_is_logged_with_its_tags_days_and_retention(pool, undo, tmp_path):
    schedule = ("backup", "schedule", "weekly")
    vmpool(pool, *schedule, "--to", str(tmp_path), "--time", "02:00", "--tag", "old")
    undo.callback(vmpool, pool, *schedule, "--off", "--yes")
    gained = audit_after(pool, "--search", "weekly", "--actor", pool.user)
    vmpool(pool, *schedule, "--tag", "shops", "--days", "Sat", "--keep-daily", "11", "--yes")
    (line,) = gained()
    assert re.search(r"on sat.*shops.*11 daily", line, re.IGNORECASE)


def test_the_deletion_of_a_vlan_names_its_network(pool):
    vmpool(pool, "network", "create", "guests", "--vlan", "71")
    gained = audit_after(pool, "--category", "change")
    vmpool(pool, "network", "destroy", "guests")
    lines = gained()
    assert lines
    assert [line for line in lines if "the network guests" not in line] == []
    tasks = vmpool(pool, "task", "list").stdout.splitlines()
    *_, last = (line for line in tasks if line[:1].strip())  # steps are indented
    assert re.search("network guests.*(deleted|deletion)|Delete the network guests", last)


def test_a_replica_on_shared_storage_is_located_by_its_sr(pool, new_vm, homes):
    new_vm("mirrored", "--sr", homes["host1"])
    vmpool(pool, "vm", "replicate", "mirrored", "--to", "host2", "--sr", "Shared storage", "--wait")
    for words in (("vm", "restore-points"), ("vm", "show", "mirrored")):
        assert "in Shared storage" in said(pool, *words)


def test_a_protected_vms_disks_keep_their_host_in_the_pool(
    pool, xenapi, hosts, *, homes, new_vm, undo
):
    vm, (record,) = new_vm("precious", "--sr", homes["host2"]), xenapi.pool.get_all()
    xenapi.VM.add_to_blocked_operations(vm, "destroy", "true")
    undo.callback(xenapi.VM.remove_from_blocked_operations, vm, "destroy")
    machine = {xenapi.host.get_uuid(hosts["host2"]): {"name": "host2", "needed": ""}}
    xenapi.pool.set_machines(record, machine)
    undo.callback(xenapi.pool.set_machines, record, {})
    refused = said(pool, "host", "remove", "host2", "--abandon-disks", "--yes", code=1)
    assert "precious has deletion protection" in refused
    assert xenapi.host.get_enabled(hosts["host2"])


def test_an_export_that_is_closed_early_is_not_listed_as_failed(pool, xenapi, new_vm):
    disk = disk_of(xenapi, new_vm("streamed", disk="64MiB"))
    assert put(pool, b"data" * (16 * MIB), vdi=disk) == (200, b"")
    task = xenapi.task.create("read the index", "")
    query = f"session_id={pool.log_in()}&vdi={disk}&task_id={task}&format=vhd"
    with urlopen(f"{pool.server}/export_raw_vdi?{query}") as response:
        response.read(512)
    until(lambda: has_ended(xenapi, task), what="the export ends")
    listed = {x["ref"]: x["status"] for x in json_output(pool, "task", "list")}
    xenapi.task.destroy(task)
    assert listed[task] == "cancelled"


def test_a_disk_that_is_smaller_than_its_image_is_refused(pool, xenapi, new_vm):
    new_vm("roomy", "--template", disk="40MiB")
    refused = said(pool, "vm", "create", "tight", "--image", "roomy", "--disk", "10MiB", code=1)
    assert re.search("10 MiB.*at least 40 MiB", refused)
    assert not xenapi.VM.get_by_name_label("tight")


@needs_browser
def test_a_running_vms_disk_is_offered_only_the_srs_of_its_host(page, pool, homes, new_vm):
    new_vm("rooted")
    vmpool(pool, "vm", "start", "rooted", "--on", "host1")
    open_view(page, "Storage").get_by_role("link", name="Shared storage").click()
    offered = page.get_by_label("Move rooted disk to")
    offered.locator(f"option[value='{homes['host1']}']").wait_for(state="attached")
    assert not offered.locator(f"option[value='{homes['host2']}']").count()


def test_an_internal_network_that_prevents_an_evacuation_has_a_remedy(pool, new_vm, undo):
    vmpool(pool, "network", "create", "inner")
    undo.callback(vmpool, pool, "network", "destroy", "inner")
    new_vm("enclosed", "--network", "inner")
    vmpool(pool, "vm", "start", "enclosed", "--on", "host3")
    undo.callback(vmpool, pool, "host", "enable", "host3")
    assert "move their NICs" in said(pool, "host", "evacuate", "host3", "--yes", code=1)


@needs_browser
def test_a_refused_role_is_not_shown_in_the_users_row(page, pool, xenapi, undo):
    vmpool(pool, "user", "create", "lea", "--role", "vm-admin", "--scope", "tag:a", stdin=PASSWORD)
    undo.callback(vmpool, pool, "user", "destroy", "lea")
    role = open_view(page, "Users").get_by_label("Role of lea")
    role.select_option(label="pool-operator")
    page.get_by_role("alert").get_by_text("cannot be limited to some VMs").wait_for()
    assert [role.input_value()] == xenapi.role.get_by_name_label("vm-admin")


def test_no_pool_user_is_named_root(pool):
    create = ("user", "create", "root", "--role", "pool-admin")
    assert "password file" in said(pool, *create, stdin=PASSWORD, code=1)
    vmpool(pool, "user", "passwd", "root", stdin=PASSWORD, code=1)


def test_a_wrong_code_of_an_enrolment_is_called_wrong(pool, undo):
    vmpool(pool, "user", "create", "otto", "--role", "read-only", stdin=PASSWORD)
    undo.callback(vmpool, pool, "user", "destroy", "otto")
    enrol = ("--user", "otto", "--password", PASSWORD, "totp", "enrol")
    assert "code is wrong" in said(pool, *enrol, stdin="12345\n", code=1)


def test_an_error_names_a_field_as_the_user_knows_it(pool):
    blank = vmpool(pool, "vm", "create", " ", code={1, 2}).stderr
    rate = vmpool(pool, "pool", "set", "migration-rate-mib=fast", code={1, 2}).stderr
    assert re.search(r"\bname\b", blank, re.IGNORECASE)
    assert "migration-rate-mib" in rate
    assert not re.search(r"record\.|name_label|other.config", blank + rate)


@needs_browser
def test_the_failover_plan_names_a_local_disk(page, pool, xenapi, homes, new_vm):
    vm = new_vm("tied", "--sr", homes["host1"])
    vmpool(pool, "vm", "start", "tied")
    xenapi.VM.set_ha_restart_priority(vm, "restart")
    (move,) = json_output(pool, "ha", "plan", "--kill", "host1")["moves"]
    assert re.search("cannot access own.* with tied disk", move["reason"])
    open_view(page, "Hosts").get_by_role("link", name="host1", exact=True).first.click()
    page.get_by_role("complementary").get_by_role("button", name="More").click()
    page.get_by_role("button", name="Preview failover").click()
    page.get_by_text(re.compile("cannot access own.* with tied disk")).first.wait_for(
        timeout=20_000
    )


def test_the_data_of_a_cloned_template_is_counted_once(embedded_pool):
    def used() -> int:
        rows = json_output(pool, "sr", "usage")
        return sum(int(x["disks"]) + int(x["snapshots"]) for x in rows)

    pool = embedded_pool
    before = used()
    with ExitStack() as undo, pool.session() as xenapi:
        uuid = create_vm(pool, "pattern", "--disk", "4MiB", "--network", "none", "--template")
        undo.callback(vmpool, pool, "vm", "destroy", uuid, "--disks", "--yes")
        assert put(pool, CONTENT, vdi=disk_of(xenapi, xenapi.VM.get_by_uuid(uuid))) == (200, b"")
        data = used() - before
        assert data >= MIB
        vmpool(pool, "vm", "clone", "pattern", "offspring")
        undo.callback(vmpool, pool, "vm", "destroy", "offspring", "--disks", "--yes")
        assert data <= used() - before < 1.5 * data


class TestWithBackups:
    """These tests have their own pool, because the records of backups outlive their VMs."""

    @pytest.fixture(scope="class")
    @classmethod
    def pool(cls, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
        directory = tmp_path_factory.mktemp("backed-up")
        with running_pool(directory, hosts=1) as pool:
            (directory / "store").mkdir()
            vmpool(pool, "backup", "schedule", "--to", str(directory / "store"), "--verify", "0")
            for name in ("books", "mail"):
                create_vm(pool, name, "--disk", "1MiB")
            vmpool(pool, "backup", "run")
            yield pool

    @needs_browser
    def test_a_late_users_refused_deletion_is_found_by_the_filters(self, browser, pool, xenapi):
        (vm,) = xenapi.VM.get_by_name_label("books")
        for number in range(1_000):
            xenapi.VM.set_name_description(vm, str(number))
        vmpool(pool, "user", "create", "late", "--role", "pool-admin", stdin=PASSWORD)
        made = json_output(pool, "backup", "pin", "books")["restore_point"]
        destroy = ("backup", "destroy", "books", "--restore-point", made)
        vmpool(pool, "--user", "late", "--password", PASSWORD, *destroy, code=1)
        with logged_in(browser, pool.server, pool.user, pool.password) as page:
            view = open_view(page, "Audit log")
            view.get_by_label("Filter by user").select_option("late")
            view.get_by_label("Filter by outcome").select_option("failure")
            view.get_by_text("logged in").first.wait_for(state="detached")
            view.get_by_text("Failed to delete a backup of books").wait_for()

    def test_an_excluded_vm_has_no_next_run(self, pool):
        vmpool(pool, "backup", "schedule", "--time", "02:00", "--exclude", "mail", "--yes")
        vmpool(pool, "backup", "run", "--vm", "mail")
        books, mail = said(pool, "vm", "restore-points").split(" mail ")
        assert re.search(r" in \d", books)
        assert "not scheduled" in mail

    def test_the_default_schedule_finds_its_backups_again(self, pool, tmp_path):
        schedule, before = ("backup", "schedule"), json_output(pool, "backup", "list")
        vmpool(pool, *schedule, "other", "--to", str(tmp_path), "--tag", "none")
        vmpool(pool, *schedule, "--off", "--yes")
        vmpool(pool, *schedule, "--to", str(pool.data.parent / "store"), "--verify", "0")
        assert len(before) >= 2
        until(
            lambda: json_output(pool, "backup", "list") == before,
            what="the backups are listed",
            interval_min_s=1,
        )


@pytest.mark.usefixtures("default_timeouts")
def test_a_default_sr_is_removed_with_a_warning_and_no_returning_host_recreates_it(tmp_path):
    with running_pool(tmp_path, hosts=2) as pool, pool.session() as xenapi:
        freeze(pool, "host2")
        assert "default SR" in said(pool, "sr", "forget", "Shared storage")
        assert not is_live(pool, "host2")
        pool.kill("host2")  # `vmpool up` starts it again
        until(lambda: is_live(pool, "host2"), what="host2 is back", interval_min_s=1)
        until(
            lambda: not xenapi.task.get_all_where('field "status" = "pending"'),
            what="all tasks end",
        )
        assert "Shared storage" not in said(pool, "sr", "list") + said(pool, "alert", "list")
        assert not [x for x in json_output(pool, "task", "list") if x["status"] == "failure"]


@pytest.mark.usefixtures("default_timeouts")
def test_the_forecast_after_the_removal_of_a_host_keeps_separate_masters(tmp_path):
    with running_pool(tmp_path, hosts=3, masters=3) as pool, ExitStack() as undo:
        create_vm(pool, "web")
        vmpool(pool, "vm", "start", "web", "--on", "host1")
        vmpool(pool, "vm", "protect", "web")
        vmpool(pool, "ha", "enable", "--timeout", "10", "--tolerate", "1")
        undo.callback(pool.kill, "host3")
        freeze(pool, "host3")
        forget = ("host", "forget", "host3", "--yes")
        until(
            lambda: not vmpool(pool, *forget, code={0, 1}).returncode,
            what="host3 is removed",
            interval_min_s=2,
        )
        forecast = json_output(pool, "ha", "daily-forecast", "--refresh")
        assert forecast["status"] == "ok"
        assert "stay down" not in said(pool, "status") + said(pool, "alert", "list")
