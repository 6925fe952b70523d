"""Only a pool-operator decides whether a disk is excluded from backups (I37).

See docs/design/backups.md#schedules.
"""

from collections.abc import Iterator
from typing import Final

import pytest

from shared.xenapi.enums import Role
from shared.xenapi.refs import NULL_VDI
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.support.scopes import WEB, Teams, User, two_teams

DENIED: Final = "RBAC_PERMISSION_DENIED"
SETTER: Final = "VBD.set_exclude_from_backups"


@pytest.fixture(scope="module")
def teams() -> Iterator[Teams]:
    with two_teams() as running:
        yield running


@pytest.fixture(scope="module")
def user(teams: Teams) -> User:
    return teams.user("anna", Role.VM_POWER_ADMIN, WEB)


@pytest.fixture
def vm(teams: Teams) -> str:
    return teams.new_vm("cameras", tags=["web"])


def vbd_of(teams: Teams, vm: str) -> str:
    (vbd,) = teams.pool.record("VM", vm)["VBDs"]
    return str(vbd)


def is_excluded(teams: Teams, vm: str) -> bool:
    return bool(teams.pool.record("VBD", vbd_of(teams, vm))["exclude_from_backups"])


def test_a_user_excludes_no_disk_by_any_method(teams: Teams, user: User, vm: str) -> None:
    assert not is_excluded(teams, vm)
    assert user.refusal(SETTER, vbd_of(teams, vm), True)[0] == DENIED
    disk = user.call("VDI.create", {**NEW_DISK, "SR": teams.pool.sr})
    record = {**NEW_DRIVE, "VM": vm, "VDI": disk, "userdevice": "1", "exclude_from_backups": True}
    assert user.refusal("VBD.create", record)[0] == DENIED

    teams.pool.call(SETTER, vbd_of(teams, vm), True)

    assert not is_excluded(teams, user.call("VM.clone", vm, "anna's"))
    assert is_excluded(teams, teams.pool.call("VM.clone", vm, "root's"))


def test_a_revert_keeps_the_current_setting(teams: Teams, user: User, vm: str) -> None:
    for value in (True, False):
        snapshot = user.call("VM.snapshot", vm, "with the other value")
        teams.pool.call(SETTER, vbd_of(teams, vm), value)
        for _ in range(2):
            user.call("VM.revert", snapshot)
            assert is_excluded(teams, vm) is value


def test_a_revert_excludes_no_disk_because_of_its_device_number(teams: Teams, vm: str) -> None:
    call = teams.pool.call
    snapshot = call("VM.snapshot", vm, "first disk")
    call("VBD.destroy", vbd_of(teams, vm))
    disk = call("VDI.create", {**NEW_DISK, "SR": teams.pool.sr})
    call("VBD.create", {**NEW_DRIVE, "VM": vm, "VDI": disk, "exclude_from_backups": True})
    call("VM.revert", snapshot)
    assert not is_excluded(teams, vm)


def test_a_user_cannot_put_another_disk_into_an_excluded_device(
    teams: Teams, user: User, vm: str
) -> None:
    vbd = vbd_of(teams, vm)
    teams.pool.call(SETTER, vbd, True)
    user.call("VBD.set_mode", vbd, "RO")
    assert user.refusal("VBD.set_type", vbd, "CD")[0] == "VALUE_NOT_SUPPORTED"
    drive = {**NEW_DRIVE, "VM": vm, "userdevice": "1", "type": "CD", "mode": "RO", "empty": True}
    drive |= {"VDI": NULL_VDI, "exclude_from_backups": True}
    operator = teams.user("otto", Role.POOL_OPERATOR)
    assert operator.refusal("VBD.create", drive)[0] == "VALUE_NOT_SUPPORTED"
    operator.call(SETTER, vbd, False)
    user.call("VBD.set_type", vbd, "CD")


def test_a_revert_to_the_snapshot_of_a_backup_does_not_drop_an_excluded_disk(
    teams: Teams, user: User, vm: str
) -> None:
    call, disk = teams.pool.call, teams.disk_of(vm)
    call(SETTER, vbd_of(teams, vm), True)
    store = teams.pool.record("VM", vm)["uuid"]
    snapshot = call("VM.create_working_snapshot", vm, "backup", store, False, [disk])
    assert "first detach the VM's disk" in user.refusal("VM.revert", snapshot)[1]
    user.call("VBD.destroy", vbd_of(teams, vm))
    user.call("VM.revert", snapshot)
    assert disk in call("VDI.get_all")
