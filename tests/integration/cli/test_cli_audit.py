"""An auditor's questions to a real pool, through `vmpool audit` and through rsyslog."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from shared.protocol.machine_login import MachineLogin
from tests.support.cli import create_vm, json_output, refusal, vmpool
from tests.support.pool import RunningPool, running_pool, until
from tests.support.pool import refusal as api_refusal
from tests.support.rsyslog import running_rsyslog

pytestmark = pytest.mark.nats

PASSWORD = "an auditor's long password"
FORGED = '"] \n<110>1 2026-01-01T00:00:00Z vmpool vmpool - VmDestroyed - forged '


@pytest.fixture(scope="module")
def pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    """A pool in which payroll was backed up, restored, exported, denied to anna and deleted."""
    directory = tmp_path_factory.mktemp("audit")
    with running_pool(directory, hosts=1) as running, running.session() as xenapi:
        vm = xenapi.VM.get_by_uuid(create_vm(running, "payroll", "--disk", "1MiB"))
        (directory / "store").mkdir()
        schedule = {"target": str(directory / "store"), "verify": "0"}
        xenapi.pool.set_backup_schedule(xenapi.pool.get_all()[0], schedule)
        xenapi.VM_backup.run([vm])
        vmpool(running, "backup", "restore", "payroll", "--name", "restored")
        vmpool(running, "vm", "export", "payroll", str(directory / "payroll.xva"))
        vmpool(running, "user", "create", "anna", "--role", "read-only", stdin=PASSWORD)
        anna = running.call("session.login_with_password", "anna", PASSWORD)
        api_refusal(running.call, "VM.copy", anna, vm, "stolen", "OpaqueRef:NULL")
        api_refusal(running.call, "VM.start", anna, vm, False, False)
        (restored,) = xenapi.VM.get_by_name_label("restored")
        xenapi.VM.set_name_label(restored, FORGED + "x" * 200)
        xenapi.VM.set_name_description(restored, FORGED * 100 + "x" * 50_000)
        vmpool(running, "vm", "destroy", "payroll", "--disks", "--yes")
        yield running


def audit(pool: RunningPool, *options: str) -> list[str]:
    """Return the lines of `vmpool audit`, without their times and causes."""
    lines = vmpool(pool, "audit", *options).stdout.splitlines()
    parts = [[part for part in line.split("  ") if part.strip()] for line in lines]
    return [f"{each[1].split()[0]} {each[-2]}" for each in parts if len(each) > 1]


def test_one_command_shows_who_read_the_data_of_a_vm_and_who_tried_to(pool: RunningPool) -> None:
    (made,) = json.loads(json_output(pool, "audit", "--type", "VmBackupsReported")[0]["detail"])[
        "backups"
    ]
    assert audit(pool, "--vm", "payroll", "--category", "data-access") == [
        "root backed up payroll",
        f"root restored payroll from the backup of {made} as restored",
        "root exported payroll (disk payroll disk)",
        "anna was denied VM.copy on payroll: the role does not allow it",
    ]


def test_each_action_is_one_line_with_its_steps_beneath(pool: RunningPool) -> None:
    lines = audit(pool, "--vm", "payroll")
    assert lines[0] == "root payroll was created"
    assert "root payroll was deleted" in lines
    succeeded = audit(pool, "--actor", "root", "--outcome", "success")
    assert "root exported payroll (disk payroll disk)" in succeeded
    assert len(audit(pool, "--vm", "payroll", "--outcome", "denied")) == 2
    steps = [line for line in audit(pool, "--vm", "payroll", "--steps") if line not in lines]
    assert "root asked to delete the disk payroll disk of payroll" in steps
    assert "vmpool-machine" in {line.split()[0] for line in steps}
    assert "vmpool-machine" not in {line.split()[0] for line in lines}


def test_a_new_user_and_a_backup_to_another_store_are_one_line_each(
    pool: RunningPool, tmp_path: Path
) -> None:
    (line,) = audit(pool, "--object", "anna", "--category", "authorization", "--actor", "root")
    assert line.startswith("root the user or group anna was created; ")
    assert line.endswith("are now: read-only")
    create_vm(pool, "shop", "--disk", "1MiB")
    vmpool(pool, "vm", "add-disk", "shop", "1MiB")
    before = audit(pool, "--vm", "shop")
    vmpool(pool, "backup", "run", "--vm", "shop", "--to", str(tmp_path), "--new")
    vmpool(pool, "vm", "export", "shop", str(tmp_path / "shop.xva"))
    backup, export = audit(pool, "--vm", "shop")[len(before) :]
    assert backup.startswith("root shop was backed up to ")
    assert export.count("exported shop (disk ") == 2
    vmpool(pool, "vm", "rename", "shop", "old shop")
    vmpool(pool, "vm", "import", str(tmp_path / "shop.xva"))
    assert audit(pool, "--vm", "shop") == ["root shop was created"]
    assert audit(pool, "--actor", "root", "--category", "change")[-2].startswith(
        "root the name of shop was changed"
    )
    listed = vmpool(pool, "task", "list").stdout.splitlines()
    start = next(n for n, line in enumerate(listed) if line.startswith("Import shop "))
    assert listed[start + 1].startswith("  Create the disk shop disk")


def test_a_refusal_is_logged_and_a_repetition_is_no_change(pool: RunningPool) -> None:
    create_vm(pool, "ledger", "--disk", "1MiB")
    vmpool(pool, "backup", "run", "--vm", "ledger")
    made = json_output(pool, "backup", "pin", "ledger")["restore_point"]
    assert "was already pinned" in vmpool(pool, "backup", "pin", "ledger").stdout
    refused = vmpool(pool, "backup", "destroy", "ledger", "--restore-point", made, code=1)
    assert "is pinned" in refused.stderr
    (line,) = audit(pool, "--vm", "ledger", "--outcome", "failure")
    assert line.startswith("root failed to delete a backup of ledger: ")
    assert "already" not in vmpool(pool, "vm", "exclude-disk", "ledger", "0").stdout
    assert "already" in vmpool(pool, "vm", "exclude-disk", "ledger", "0").stdout
    assert len(audit(pool, "--vm", "ledger", "--search", "exclusion")) == 1
    vmpool(pool, "vm", "start", "ledger")
    assert "ledger is already running" in refusal(pool, "vm", "start", "ledger")


def test_an_unknown_filter_is_refused(pool: RunningPool) -> None:
    assert "did you mean VmDestroyed" in refusal(pool, "audit", "--type", "VmDeleted")
    assert "data-access" in refusal(pool, "audit", "--category", "reads", code=2)
    assert "--format json" in refusal(pool, "log", "export", "--outcome", "denied", code=2)


def test_no_client_can_act_as_the_machine(pool: RunningPool) -> None:
    log_in = "session.login_with_password"
    guess = MachineLogin("0" * 64).originator
    session = pool.call(log_in, pool.user, pool.password, "2.21", guess)
    assert pool.call("session.get_auth_user_name", session, session) == pool.user
    for name in ("vmpool-machine", "Vmpool-Machine 2"):
        vmpool(pool, "user", "create", name, "--role", "pool-admin", stdin=PASSWORD)
        assert "reserved" in api_refusal(pool.call, log_in, name, PASSWORD)[2]
    with pool.session() as xenapi:
        refused = xenapi.event.get_log({"type": "LoginFailed", "wait": "60"})
    assert {entry["actor"] for entry in refused} == {"user:"}


def test_json_output_says_that_it_is_incomplete(pool: RunningPool) -> None:
    assert "earlier matches" in vmpool(pool, "audit", "--json", "--limit", "1").stderr


def test_the_file_of_rsyslog_alone_shows_who_deleted_exported_and_was_denied(
    pool: RunningPool, tmp_path: Path
) -> None:
    categories = ("--category", "data-access,authorization,change")
    exported = vmpool(pool, "log", "export", "--format", "json", *categories).stdout.splitlines()
    last = json.loads(exported[-1])["sequence"]
    with running_rsyslog(tmp_path) as (url, file):
        vmpool(pool, "log", "export", "--format", "syslog", *categories, url)
        until(lambda: f'"sequence":"{last}"' in file.read_text(), what="rsyslog has the last event")
        until(lambda: file.read_text().endswith("\n"), what="rsyslog has written the whole line")
        lines = file.read_text().split("\n")[: len(exported)]

    entries: list[Any] = [json.loads(line[line.index("{") :])["audit"] for line in lines]
    assert [x["sequence"] for x in entries] == [json.loads(x)["sequence"] for x in exported]
    assert {x["category"] for x in entries} == {"data-access", "authorization", "change"}
    assert [x for x in entries if "truncated" in x], "the long description is among them"
    assert {
        ("user:root", "payroll was deleted", "change", "success"),
        ("user:root", "deleted the disk payroll disk of payroll", "change", "success"),
        ("user:root", "exported payroll (disk payroll disk)", "data-access", "success"),
        (
            "user:anna",
            "was denied VM.copy on payroll: the role does not allow it",
            "authorization",
            "denied",
        ),
    } <= {
        (x["initiator"], x["message"], x["category"], x["outcome"])
        for x in entries
        if (x.get("vm_name"), x.get("initiator_address")) == ("payroll", "127.0.0.1")
    }
