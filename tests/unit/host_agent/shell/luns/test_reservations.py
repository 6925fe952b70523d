"""A host never undoes its own fencing from a LUN, and reports only preemptions that have worked."""

import fcntl
from asyncio import CancelledError
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.luns import reservations
from host_agent.shell.luns.reservations import LunReservations
from host_agent.shell.ports.luns import KeyNotRegistered
from shared.storage.luns import Reservation
from shared.xenapi.errors import SrBackendFailure
from tests.unit.host_agent.shell.luns.memory_array import (
    ALL_REGISTRANTS,
    SCSI_ID,
    TIMEOUT,
    UNIT_ATTENTION,
    MemoryArray,
)

OWN, OTHER = 0xA1, 0x1B
REGISTERED: Final = {"other": OTHER, "sda": OWN, "sdb": OWN}
# At least as many as the registration of a new path needs.
COMMANDS_MAX: Final = 12


@pytest.fixture
def array(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MemoryArray:
    array = MemoryArray(tmp_path, monkeypatch)
    array.keys, array.reserved_as = dict(REGISTERED), ALL_REGISTRANTS
    return array


@pytest.fixture
def lun() -> LunReservations:
    return LunReservations(SCSI_ID)


def has_unconfirmed_paths(directory: Path) -> bool:
    return any(directory.glob("*.unconfirmed"))


async def test_a_key_is_registered_on_all_working_paths_and_reserves_the_lun(
    array: MemoryArray, lun: LunReservations
) -> None:
    array.keys, array.reserved_as = {}, ""
    assert await lun.read() == Reservation(is_supported=True)
    array.paths, array.down, array.moved = ["sda", "sdb", "sdc", "sdd"], {"sdc"}, {"sda"}

    await lun.register(OWN)

    assert (array.keys, array.reserved_as) == ({"sdb": OWN, "sdd": OWN}, ALL_REGISTRANTS)
    array.moved = set(array.paths)
    with pytest.raises(SrBackendFailure, match=r"cannot register .* leads to another LUN"):
        await lun.register(OTHER)
    with pytest.raises(SrBackendFailure, match="leads to another LUN"):
        await lun.read()
    array.down = set(array.paths)
    with pytest.raises(SrBackendFailure, match="no working path"):
        await lun.register(OTHER)


@pytest.mark.parametrize("reserved_as", [ALL_REGISTRANTS, "Exclusive Access", ""])
async def test_only_the_right_type_of_reservation_counts_as_held(
    array: MemoryArray, lun: LunReservations, reserved_as: str
) -> None:
    array.reserved_as = reserved_as
    is_held = reserved_as == ALL_REGISTRANTS
    assert await lun.read() == Reservation(is_supported=True, keys=(OTHER, OWN), is_held=is_held)


@pytest.mark.parametrize(
    "capabilities", ["(PTPL_C): 0", f"(PTPL_C): 1\n{ALL_REGISTRANTS}: 0", None]
)
async def test_a_lun_without_durable_keys_or_the_right_type_cannot_fence(
    array: MemoryArray, lun: LunReservations, capabilities: str | None
) -> None:
    array.capabilities = capabilities or ""
    array.intercept = lambda _, action: 5 if not capabilities and "report" in action else None
    assert not (await lun.read()).is_supported


async def test_a_reading_shows_a_registration_that_is_still_running(
    array: MemoryArray, lun: LunReservations, tmp_path: Path
) -> None:
    with (tmp_path / f"{SCSI_ID}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        assert (await lun.read()).is_registering
        fcntl.flock(lock, fcntl.LOCK_UN)


async def test_a_failing_path_is_tried_a_few_times_and_then_avoided(
    array: MemoryArray, lun: LunReservations
) -> None:
    array.intercept = lambda path, _: UNIT_ATTENTION if path == "sda" else None
    assert (await lun.read()).is_held
    assert [path for path, _ in array.commands] == ["sda"] * 6 + ["sdb"] * 3
    array.intercept = lambda path, _: TIMEOUT if path == "sda" else 5
    with pytest.raises(SrBackendFailure, match=f"{SCSI_ID}: --read-keys failed on sda"):
        await lun.read()


@pytest.mark.parametrize("reserved_as", [ALL_REGISTRANTS, "Exclusive Access"])
async def test_only_a_new_path_is_registered_and_then_all_paths_are_enabled(
    array: MemoryArray, lun: LunReservations, tmp_path: Path, reserved_as: str
) -> None:
    array.reserved_as = reserved_as
    assert await lun.register_paths(OWN)
    array.paths, array.down = [*array.paths, "sdc", "sdd"], {"sdd"}

    assert await lun.register_paths(OWN)

    assert (array.keys, array.disabled) == (REGISTERED | {"sdc": OWN}, set())
    assert [path for path, action in array.commands if action == "--register-ignore"] == ["sdc"]
    assert not has_unconfirmed_paths(tmp_path)


async def test_unchanged_paths_are_not_checked_again_but_a_lost_reservation_is_renewed(
    array: MemoryArray, lun: LunReservations
) -> None:
    assert await lun.register_paths(OWN)
    array.commands, array.reserved_as = [], ""
    assert await lun.register_paths(OWN)
    assert [action for _, action in array.commands] == [
        *("--read-keys", "--read-reservation", "--reserve")
    ]
    assert array.reserved_as == ALL_REGISTRANTS


async def test_a_path_that_leads_to_another_lun_is_not_registered(
    array: MemoryArray, lun: LunReservations
) -> None:
    array.paths, array.moved = [*array.paths, "sdc"], {"sdc"}
    with pytest.raises(SrBackendFailure, match="another LUN"):
        await lun.register_paths(OWN)
    assert (array.keys, array.disabled) == (REGISTERED, set())


@pytest.mark.parametrize("is_agent_killed", [False, True])
@pytest.mark.parametrize("moment", range(1, COMMANDS_MAX))
async def test_a_host_that_is_preempted_while_it_registers_a_path_never_writes_again(
    array: MemoryArray, lun: LunReservations, tmp_path: Path, moment: int, is_agent_killed: bool
) -> None:
    array.paths.append("sdc")

    def intercept(_path: str, _action: str) -> None:
        if len(array.commands) == moment:
            array.remove_key(OWN)
        assert len(array.commands) < moment or not array.can_write()
        if is_agent_killed and "sdc" in array.keys:
            raise CancelledError

    array.intercept = intercept
    with suppress(CancelledError):
        await lun.register_paths(OWN)
    is_agent_killed = False
    if len(array.commands) < moment:
        array.remove_key(OWN)
        moment = 0

    assert not await LunReservations(SCSI_ID).register_paths(OWN)

    assert (array.keys, array.disabled) == ({"other": OTHER}, set())
    assert not has_unconfirmed_paths(tmp_path)


async def leave_unconfirmed_path(
    array: MemoryArray, lun: LunReservations, path: str = "sdc"
) -> None:
    """Register a new path, which goes down before it is confirmed or withdrawn."""

    def intercept(_path: str, _action: str) -> None:
        if path in array.keys:
            array.down.add(path)
            raise CancelledError

    array.paths.append(path)
    array.intercept = intercept
    with suppress(CancelledError):
        await lun.register_paths(OWN)
    array.intercept = lambda _path, _action: None


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("is_preempted", [False, True])
async def test_paths_stay_disabled_while_the_only_registration_may_be_an_unconfirmed_one(
    array: MemoryArray, lun: LunReservations, is_preempted: bool, is_restarted: bool
) -> None:
    await leave_unconfirmed_path(array, lun)
    if is_preempted:
        array.keys = {"other": OTHER, "sdc": OWN}

    await (LunReservations(SCSI_ID) if is_restarted else lun).register_paths(OWN)

    assert array.can_write() is not is_preempted
    assert "sdc" in array.disabled


async def test_a_new_key_enables_the_paths_and_a_disconnection_forgets_the_unconfirmed_ones(
    array: MemoryArray, lun: LunReservations, tmp_path: Path
) -> None:
    await leave_unconfirmed_path(array, lun)
    await lun.register(OWN + 1)
    assert array.disabled == {"sdc"}
    lun.forget_unconfirmed()
    assert not has_unconfirmed_paths(tmp_path)


async def test_a_key_is_unregistered_even_from_a_path_that_is_gone(
    array: MemoryArray, lun: LunReservations
) -> None:
    array.down = {"sdb"}
    array.intercept = lambda _, action: TIMEOUT if action == "--preempt" else None
    with pytest.raises(SrBackendFailure, match="cannot remove this host's key"):
        await lun.unregister(OWN)
    array.keys, array.intercept = dict(REGISTERED), lambda _path, _action: None

    await lun.unregister(OWN)

    assert array.keys == {"other": OTHER}


async def test_a_preemption_aborts_the_victims_commands_and_can_be_repeated(
    array: MemoryArray, lun: LunReservations
) -> None:
    array.paths, array.reserved_as = ["sdc", *array.paths], ""
    await lun.preempt(OWN, OTHER)
    assert [path for path, action in array.commands if "preempt" in action] == ["sdc", "sda"]
    await lun.preempt(OWN, OTHER)
    assert (array.keys, array.aborted) == ({"sda": OWN, "sdb": OWN}, [OTHER])
    assert array.reserved_as == ALL_REGISTRANTS


@pytest.mark.parametrize("doubt", ["key remains", "timeout", "no reservation"])
async def test_a_preemption_fails_if_the_victim_may_still_write(
    array: MemoryArray, lun: LunReservations, doubt: str
) -> None:
    action, code = {
        "key remains": ("--preempt-abort", 0),
        "timeout": ("--preempt-abort", TIMEOUT),
        "no reservation": ("--reserve", TIMEOUT),
    }[doubt]
    array.reserved_as, array.intercept = "", lambda _, sent: code if sent == action else None
    if doubt == "timeout":
        array.remove_key(OTHER)
    with pytest.raises(SrBackendFailure, match=f"cannot preempt the key {OTHER:#x}"):
        await lun.preempt(OWN, OTHER)


async def test_a_fenced_host_preempts_no_other_host(
    array: MemoryArray, lun: LunReservations
) -> None:
    array.remove_key(OWN)
    with pytest.raises(KeyNotRegistered, match=SCSI_ID):
        await lun.preempt(OWN, OTHER)
    assert array.keys == {"other": OTHER}


@pytest.mark.parametrize("action", ["--reserve", "--register-ignore"])
async def test_a_new_path_that_has_failed_once_is_registered_at_the_next_check(
    array: MemoryArray, lun: LunReservations, tmp_path: Path, action: str
) -> None:
    array.paths.append("sdc")
    failures = {action, "--register"} if action == "--reserve" else {action}
    array.intercept = lambda path, sent: TIMEOUT if path == "sdc" and sent in failures else None
    assert await lun.register_paths(OWN)
    assert (array.keys, array.can_write()) == (REGISTERED, True)
    array.intercept = lambda _path, _action: None

    assert await lun.register_paths(OWN)

    assert (array.keys, array.disabled) == (REGISTERED | {"sdc": OWN}, set())
    assert not has_unconfirmed_paths(tmp_path)


@pytest.mark.parametrize("paths", [["sda"], ["sdc", "sdd", "sda"]], ids=len)
async def test_the_last_path_that_was_tried_decides_a_preemption(
    array: MemoryArray, lun: LunReservations, paths: list[str]
) -> None:
    array.paths, array.intercept = paths, lambda _path, _action: TIMEOUT
    with pytest.raises(SrBackendFailure) as raised:
        await lun.preempt(OWN, OTHER)
    why = f"cannot read the reservation of the LUN {SCSI_ID}: --read-keys failed on sda"
    assert raised.value.parameters == ("", "", why)
    array.intercept = lambda path, sent: TIMEOUT if path != "sda" and "abort" in sent else None

    await lun.preempt(OWN, OTHER)

    assert await lun.read() == Reservation(is_supported=True, keys=(OWN,), is_held=True)


async def test_no_path_is_registered_outside_the_multipath_device(
    array: MemoryArray, lun: LunReservations, monkeypatch: pytest.MonkeyPatch
) -> None:
    array.paths.append("sdc")
    monkeypatch.setattr(reservations, "multipath_device", lambda _scsi_id: None)
    assert (await lun.register_paths(OWN), array.keys) == (True, REGISTERED)


async def test_an_unconfirmed_path_that_returns_is_registered_again_and_enabled(
    array: MemoryArray, lun: LunReservations, tmp_path: Path
) -> None:
    array.paths, array.keys = ["sda"], {"sda": OWN}
    await leave_unconfirmed_path(array, lun)
    await lun.register_paths(OWN)
    array.down = set()

    assert await lun.register_paths(OWN)

    assert (array.keys, array.disabled) == ({"sda": OWN, "sdc": OWN}, set())
    assert not has_unconfirmed_paths(tmp_path)


async def test_an_interrupted_registration_after_a_successful_one_does_not_block_writes(
    array: MemoryArray, lun: LunReservations
) -> None:
    array.paths.append("sdd")
    await lun.register_paths(OWN)
    await leave_unconfirmed_path(array, lun)
    await lun.register_paths(OWN)
    assert array.disabled == {"sdc"}


async def test_an_unconfirmed_registration_does_not_justify_another_one(
    array: MemoryArray, lun: LunReservations
) -> None:
    await leave_unconfirmed_path(array, lun)
    array.keys, array.commands = {"other": OTHER, "sdc": OWN}, []
    await lun.register_paths(OWN)
    assert "--register-ignore" not in [action for _, action in array.commands]


@pytest.mark.parametrize("down", [{"sdc", "sdd"}, {"sdd"}, set()], ids=len)
@pytest.mark.parametrize("is_preempted", [False, True])
async def test_several_unconfirmed_paths_do_not_confirm_each_other(
    array: MemoryArray, lun: LunReservations, is_preempted: bool, down: set[str]
) -> None:
    array.paths, array.keys = ["sda"], {"other": OTHER, "sda": OWN}
    for path in ("sdc", "sdd"):
        await leave_unconfirmed_path(array, lun, path)
    if is_preempted:
        del array.keys["sda"]
    array.down = down

    await lun.register_paths(OWN)

    assert array.can_write() is not is_preempted
    assert array.keys.keys() == {"other", *(down if is_preempted else array.paths)}
    assert array.disabled == (set(array.paths) if is_preempted and down else down)


async def test_an_unconfirmed_path_that_stays_down_adds_no_work_to_later_checks(
    array: MemoryArray, lun: LunReservations
) -> None:
    await leave_unconfirmed_path(array, lun)
    await lun.register_paths(OWN)
    array.commands = []
    assert await lun.register_paths(OWN)
    assert [action for _, action in array.commands] == ["--read-keys", "--read-reservation"]
