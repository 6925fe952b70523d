"""A snapshot whose VM is gone remains until a user deletes it, and can become a VM again."""

from collections.abc import Iterator
from typing import Any, Final

import pytest

from pool_master.shell.leader.reconcile_loop import CONTROLLERS
from shared.xenapi.enums import Role
from shared.xenapi.refs import NULL
from tests.support.controllers import context_of
from tests.support.facts import VM, master_elected
from tests.support.rewound_pool import RewoundPool
from tests.support.scopes import WEB, Teams, two_teams

UUID: Final = "11111111-2222-3333-4444-555555555555"
YEAR_S: Final = 365 * 86_400


@pytest.fixture
def teams() -> Iterator[Teams]:
    with two_teams() as made:
        yield made
        made.assert_well("orphaned snapshots")


def leave_orphan(teams: Teams, kind: str) -> str:
    """Delete the running VM `web` and its disk, but not its snapshot of this kind."""
    call, vm = teams.pool.call, teams.web
    if kind == "replica":
        arguments: Any = ({"location": "/replicas"}, "0", "local", "", "file", "user", False, {})
        call("VM.replicate", vm, NULL, call("SR.create", teams.thief_ref, *arguments), "600", "0")
    else:
        call("VTPM.create", vm, False)
    call("VM.start", vm, False, False)
    if kind != "replica":
        call(f"VM.{kind}", vm, *(("backup", UUID) if "working" in kind else ("orphan",)))
    teams.pool.wait(20.0)
    disk = teams.disk_of(vm)
    call("VM.hard_shutdown", vm)
    call("VM.destroy", vm)
    call("VDI.destroy", disk)
    teams.pool.wait(10.0)
    (orphan,) = (ref for ref, x in teams.pool.records("VM").items() if x["is_a_snapshot"])
    assert teams.pool.record("VM", orphan)["snapshot_of"] == NULL
    return orphan


@pytest.mark.parametrize("kind", ["snapshot", "checkpoint", "create_working_snapshot", "replica"])
def test_the_owner_creates_a_vm_from_an_orphan_and_deletes_both_without_a_trace(
    teams: Teams, kind: str
) -> None:
    others = teams.pool.records("VDI").keys() - {teams.disk_of(teams.web)}
    orphan, anna = leave_orphan(teams, kind), teams.user("anna", Role.VM_POWER_ADMIN, WEB)

    vm = anna.call("VM.install", orphan, {"name_label": "web again"})
    anna.call("VM.uninstall", orphan, anna.call("VM.get_uninstalled_objects", orphan))

    anna.call("VM.start", vm, False, False)
    anna.call("VM.hard_shutdown", vm)
    anna.call("VM.uninstall", vm, anna.call("VM.get_uninstalled_objects", vm))
    teams.pool.wait(20.0)
    assert teams.pool.records("VDI").keys() == others
    assert teams.pool.records("VTPM") == {}


def test_no_controller_of_a_new_leader_deletes_an_orphan() -> None:
    pool = RewoundPool().call("VM.create_working_snapshot", VM, "backup", UUID)
    pool.snapshot()
    example = pool.destroy(VM).example.and_given(master_elected(2))
    before = {*example.pool.vms}, {*example.pool.vdis}

    for _ in range(3):
        for controller in CONTROLLERS:
            example.record(controller.decide(example.pool, context_of(example)))
        example.after(YEAR_S)

    pool.settle()
    assert ({*example.pool.vms}, {*example.pool.vdis}) == before
