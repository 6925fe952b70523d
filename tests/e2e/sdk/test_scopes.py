"""Scoped roles on a running pool: granted with `vmpool user`, used with the SDK."""

import json
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.conftest import MakeVm
from tests.e2e.sdk.consoles import cookie
from tests.e2e.sdk.users import PASSWORD, logged_in
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.support.cli import vmpool
from tests.support.consoles import raw_console
from tests.support.pool import RunningPool, refusal, until


@pytest.fixture
def anna(pool: RunningPool) -> Iterator[Any]:
    """The SDK of a user who may operate the VMs with the tag `web`."""
    vmpool(
        pool,
        "user",
        "create",
        "anna",
        "--role",
        "vm-operator",
        "--scope",
        "tag:web",
        stdin=f"{PASSWORD}\n",
    )
    with logged_in(pool, "anna", PASSWORD) as hers:
        yield hers
    vmpool(pool, "user", "destroy", "anna")


def figures(pool: RunningPool, session: str) -> str:
    url = f"{pool.server}/rrd_updates?start=-60&host=true&host_uuid=all&session_id={session}"
    with urllib.request.urlopen(url, timeout=30) as answer:
        return str(answer.read().decode())


def test_a_scoped_user_restarts_the_web_server_and_sees_its_console_and_nothing_else(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm, anna: Any
) -> None:
    web, db = make_vm("shop-web", tags=["web"]), make_vm("payroll")
    for vm in (web, db):
        xenapi.VM.start(vm, False, False)
    own, other = xenapi.VM.get_uuid(web), xenapi.VM.get_uuid(db)
    session = str(pool.call("session.login_with_password", "anna", PASSWORD))

    anna.VM.clean_reboot(web)
    assert refusal(anna.VM.clean_reboot, db) == ["HANDLE_INVALID", "VM", db]
    assert anna.VM.get_by_name_label("payroll") == []
    admin = pool.log_in()
    until(
        lambda: all(x in figures(pool, admin) for x in (own, other)), what="both VMs have metrics"
    )
    everything = getattr(anna.event, "from")(["*"], "", 0.0)
    for told in (figures(pool, session), str(everything), str(anna.event.get_log({}))):
        assert own in told
        assert [each for each in (db, other, "payroll") if each in told] == []

    with raw_console(pool.server, f"/console?uuid={other}", headers=cookie(session)) as refused:
        assert refused.status == 404
    with raw_console(pool.server, f"/console?uuid={own}", headers=cookie(session)) as console:
        console.read_until(own.encode())
        assert own in anna.VM.get_console_log(web)
        xenapi.VM.remove_tags(web, "web")
        console.read_to_end()
    for vm in (web, db):
        assert refusal(anna.VM.get_console_log, vm)[0] == "HANDLE_INVALID"
    news = getattr(anna.event, "from")(["vm"], everything["token"], 5.0)["events"]
    assert [(event["operation"], event["ref"]) for event in news] == [("del", web)]


def test_a_scope_is_changed_from_the_command_line(
    pool: RunningPool, xenapi: Any, anna: Any
) -> None:
    def row() -> tuple[str, list[str]]:
        rows = json.loads(vmpool(pool, "user", "list", "--json").stdout)
        return next((x["role"], x["scope"]) for x in rows if x["name"] == "anna")

    del anna
    group = xenapi.VM_group.create({"name_label": "shop", "placement": "normal"})
    vmpool(pool, "user", "set", "anna", "--scope", "group:shop", "--scope", "folder:/test")
    assert row() == ("vm-operator", ["group:shop", "folder:/test"])
    refused = vmpool(pool, "user", "set", "anna", "--role", "pool-operator", code=2)
    assert "--whole-pool" in refused.stderr
    vmpool(pool, "user", "set", "anna", "--role", "vm-admin", "--scope", "web", code=1)
    assert row() == ("vm-operator", ["group:shop", "folder:/test"])
    vmpool(pool, "user", "set", "anna", "--role", "pool-operator", "--whole-pool")
    assert row() == ("pool-operator", [])
    vmpool(pool, "user", "set", "anna", "--role", "pool-admin")
    demotion = ("user", "set", "anna", "--role", "vm-admin", "--scope", "tag:web")
    vmpool(pool, "--user", "anna", "--password", PASSWORD, *demotion)
    assert row() == ("vm-admin", ["tag:web"])
    xenapi.VM_group.destroy(group)


def test_isos_are_used_by_all_and_changed_by_none(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm, anna: Any, tmp_path: Path
) -> None:
    vmpool(pool, "user", "set", "anna", "--role", "vm-admin")
    (tmp_path / "debian.iso").write_bytes(bytes(65_536))
    library: Any = ("0", "isos", "", "iso", "iso", True, {})
    sr = xenapi.SR.create(xenapi.host.get_all()[0], {"location": str(tmp_path)}, *library)
    (iso,) = anna.SR.get_VDIs(sr)
    vm = make_vm(tags=["web"])
    drive = {**NEW_DRIVE, "type": "CD", "mode": "RO", "VM": vm, "VDI": iso}
    anna.VBD.destroy(anna.VBD.create(drive))

    denied = [
        refusal(anna.VDI.destroy, iso),
        refusal(anna.VDI.set_read_only, iso, False),
        refusal(anna.VDI.create, {**NEW_DISK, "SR": sr, "name_label": "hers.iso"}),
    ]
    assert {error[0] for error in denied} == {"RBAC_PERMISSION_DENIED"}
    assert refusal(anna.VBD.create, {**drive, "type": "Disk", "mode": "RW"})[0] == "VDI_READONLY"
    for pbd in xenapi.SR.get_PBDs(sr):
        xenapi.PBD.unplug(pbd)
    xenapi.SR.forget(sr)


def test_a_scope_with_a_tag_that_no_vm_has_causes_a_warning(pool: RunningPool, xenapi: Any) -> None:
    xenapi.VM.add_tags(xenapi.VM.get_all()[0], "shop")
    scope = ("--role", "vm-operator", "--scope", "tag:shop", "--scope", "tag:Shop")
    for words in (
        ("user", "create", "bo", "--external"),
        ("user", "set", "bo"),
        ("token", "create"),
    ):
        warnings = vmpool(pool, *words, *scope).stderr
        assert "no VM has the tag 'Shop'" in warnings
        assert "'shop'" not in warnings
