"""A scoped user cannot lift an operator's rate limit (I37), and guests get their limits."""

import asyncio
from collections.abc import Iterator
from typing import Any, Final

import pytest

from shared.protocol.devices import DeviceLimit
from shared.xenapi.enums import Role
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.support.scopes import WEB, Teams, User, two_teams

DENIED: Final = "RBAC_PERMISSION_DENIED"
KINDS: Final = ("VIF", "VBD")
LIMIT: Final = ("ratelimit", {"kbps": "100"})


@pytest.fixture(scope="module")
def teams() -> Iterator[Teams]:
    with two_teams() as running:
        yield running


@pytest.fixture(scope="module")
def user(teams: Teams) -> User:
    return teams.user("anna", Role.VM_POWER_ADMIN, WEB)


@pytest.fixture
def vm(teams: Teams) -> str:
    return teams.new_vm("limited", tags=["web"])


def device(teams: Teams, vm: str, kind: str) -> str:
    return str(teams.pool.record("VM", vm)[f"{kind}s"][0])


def limit(teams: Teams, vm: str, caller: Any = None, kbps: str = "100") -> None:
    """Limit the VM's first NIC and disk, as root by default."""
    for kind in KINDS:
        ref, call = device(teams, vm, kind), (caller or teams.pool).call
        call(f"{kind}.set_qos_algorithm_type", ref, "ratelimit")
        call(f"{kind}.set_qos_algorithm_params", ref, {"kbps": kbps})


def assert_protected(teams: Teams, vm: str) -> None:
    for kind in KINDS:
        records = [teams.pool.record(kind, x) for x in teams.pool.record("VM", vm)[f"{kind}s"]]
        assert records
        for x in records:
            assert (x["qos_algorithm_type"], x["qos_algorithm_params"]) == LIMIT
            assert not x["qos_self_imposed"]


def add_disk(teams: Teams, vm: str) -> str:
    disk = teams.pool.call("VDI.create", {**NEW_DISK, "SR": teams.pool.sr})
    record = {**NEW_DRIVE, "VM": vm, "VDI": disk, "userdevice": "autodetect"}
    return str(teams.pool.call("VBD.create", record))


@pytest.mark.parametrize("kind", KINDS)
def test_no_setter_lifts_a_limit(teams: Teams, user: User, vm: str, kind: str) -> None:
    limit(teams, vm)
    limit(teams, vm, user)  # Repeating the values does not make the limit the user's own.
    ref = device(teams, vm, kind)
    for method, *values in (
        ("set_qos_algorithm_type", "ionice"),
        ("set_qos_algorithm_params", {"kbps": "101"}),
        ("remove_from_qos_algorithm_params", "kbps"),
        ("destroy",),
    ):
        assert user.refusal(f"{kind}.{method}", ref, *values)[0] == DENIED
    user.call(f"{kind}.add_to_qos_algorithm_params", ref, "class", "3")


def test_no_other_device_bypasses_a_limit(teams: Teams, user: User, vm: str) -> None:
    limit(teams, vm)
    disk, vbd = teams.disk_of(vm), device(teams, vm, "VBD")
    nic = {"device": "1", "network": teams.network, "VM": vm, "MAC": "", "other_config": {}}
    drive = {**NEW_DRIVE, "userdevice": "autodetect"}
    copy = user.call("VDI.clone", disk, {})
    user.call("VM.set_is_a_template", vm, True)
    template = '<provision><disk device="5" size="1048576"/></provision>'
    user.call("VM.add_to_other_config", vm, "disks", template)
    for call in (
        ("VIF.create", nic),
        ("VBD.create", {**drive, "VM": vm, "VDI": copy}),
        ("VBD.create", {**drive, "VM": teams.web, "VDI": disk}),
        ("VBD.set_userdevice", vbd, "7"),
        ("VDI.destroy", disk),
        ("VM.provision", vm),
    ):
        code, _, text = user.refusal(*call)
        assert (code, "an operator has limited" in text) == (DENIED, True), call


def test_a_limited_vm_is_uninstalled_with_its_disk(teams: Teams, user: User, vm: str) -> None:
    limit(teams, vm)
    disk = teams.disk_of(vm)
    user.call("VM.uninstall", vm, user.call("VM.get_uninstalled_objects", vm))
    teams.pool.wait(5.0)
    assert disk not in teams.pool.records("VDI")


def test_a_snapshot_from_before_a_limit_does_not_lift_it(teams: Teams, user: User, vm: str) -> None:
    extra = add_disk(teams, vm)
    with_extra_disk = user.call("VM.snapshot", vm, "two disks")
    teams.pool.call("VBD.destroy", extra)
    snapshot = user.call("VM.snapshot", vm, "one disk")
    limit(teams, vm)
    assert user.refusal("VM.revert", with_extra_disk)[0] == DENIED
    for source in (vm, snapshot, with_extra_disk):
        assert_protected(teams, user.call("VM.clone", source, "clone"))
    for caller in (user, teams.pool):
        caller.call("VM.revert", snapshot)
        assert_protected(teams, vm)


def test_users_keep_control_of_their_own_limits_until_an_operator_sets_them(
    teams: Teams, user: User, vm: str
) -> None:
    limit(teams, vm, user, "50")
    limit(teams, vm, user)
    limit(teams, vm)
    assert_protected(teams, vm)


def test_a_guest_has_the_current_limits_after_each_operation(teams: Teams, vm: str) -> None:
    pool, call = teams.pool, teams.pool.call
    first, second, *_ = pool.records("host")

    def assert_limits(kbps: int) -> None:
        pool.run(asyncio.sleep(5))
        found = pool.cluster.store.find(pool.record("VM", vm)["uuid"])
        (domain,) = (x for _, x in found if x.domid >= 0)
        assert [*domain.config.limits.values()] == 2 * [DeviceLimit(kib_per_s=kbps)]

    call("VM.start_on", vm, first, False, False)
    checkpoint = call("VM.checkpoint", vm, "unlimited")
    call("Async.VM.pool_migrate", vm, second, {})
    limit(teams, vm, kbps="10")
    assert_limits(10)
    call("VM.pause", vm)
    limit(teams, vm, kbps="20")
    call("VM.unpause", vm)
    assert_limits(20)
    call("VM.revert", checkpoint)
    call("VM.resume", vm, False, False)
    assert_limits(20)
    call("VM.hard_reboot", vm)
    assert_limits(20)
