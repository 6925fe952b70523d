"""VM.clone_live creates a complete VM or nothing, in any power state.

See docs/design/api.md#whole-vms-in-one-call.
"""

from collections.abc import Iterator
from typing import Final

import pytest

from shared.xenapi.enums import Role
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.support.scopes import WEB, Teams, User, two_teams

IDENTITY: Final = "i=1;h=shop"


@pytest.fixture(scope="module")
def teams() -> Iterator[Teams]:
    with two_teams() as running:
        yield running


@pytest.fixture(scope="module")
def user(teams: Teams) -> User:
    """A user who may clone, but may not take snapshots."""
    return teams.user("anna", Role.VM_ADMIN, WEB)


@pytest.fixture
def vm(teams: Teams) -> Iterator[str]:
    """A running VM with a TPM, a disk and a read-only seed disk."""
    call = teams.pool.call
    made = teams.new_vm("shop", tags=["web"], platform={"cloud-init": IDENTITY})
    seed = call("VDI.create", {**NEW_DISK, "SR": teams.pool.sr, "name_label": "shop cloud-init"})
    call("VBD.create", {**NEW_DRIVE, "VM": made, "VDI": seed, "userdevice": "1", "mode": "RO"})
    call("VTPM.create", made, False)
    call("VM.start", made, False, False)
    yield made
    if call("VM.get_power_state", made) != "Halted":
        call("VM.hard_shutdown", made)


def disks_of(teams: Teams, vm: str) -> list[tuple[str, str, bool]]:
    """Return the name, the mode and the flag `is_a_snapshot` of each disk."""
    vbds = [teams.pool.record("VBD", x) for x in teams.pool.record("VM", vm)["VBDs"]]
    vdis = [(teams.pool.record("VDI", x["VDI"]), x["mode"]) for x in vbds]
    return sorted((vdi["name_label"], mode, vdi["is_a_snapshot"]) for vdi, mode in vdis)


@pytest.mark.parametrize("operation", ["get_uuid", "pause", "suspend", "hard_shutdown"])
def test_a_vm_in_any_state_gives_a_clone_that_starts(
    teams: Teams, user: User, vm: str, operation: str
) -> None:
    teams.pool.call(f"VM.{operation}", vm)
    before = teams.pool.record("VM", vm)

    clone = user.call("VM.clone_live", vm, "twin")

    record, after = user.call("VM.get_record", clone), teams.pool.record("VM", vm)
    assert [after[x] for x in ("power_state", "domid")] == [before["power_state"], before["domid"]]
    assert after["snapshots"] == []
    assert disks_of(teams, clone) == [("twin", "RW", False), ("twin cloud-init", "RO", False)]
    assert record["platform"]["cloud-init"].endswith("h=twin")
    assert len({*record["VTPMs"], *after["VTPMs"]}) == 2
    user.call("VM.start", clone, False, False)
    user.call("VM.hard_shutdown", clone)
    user.call("VM.uninstall", clone, user.call("VM.get_uninstalled_objects", clone))
    if operation == "suspend":
        user.call("VM.resume", vm, False, False)


def test_xenapis_clone_keeps_its_error_and_a_block_applies_to_both(user: User, vm: str) -> None:
    assert user.refusal("VM.clone", vm, "twin") == ["VM_BAD_POWER_STATE", vm, "halted", "running"]
    user.call("VM.add_to_blocked_operations", vm, "clone", "licensed")
    assert user.refusal("VM.clone_live", vm, "twin") == ["OPERATION_BLOCKED", vm, "licensed"]


def test_a_vm_outside_the_scope_cannot_be_cloned(teams: Teams, user: User) -> None:
    assert user.refusal("VM.clone_live", teams.db, "stolen")[0] == "HANDLE_INVALID"
