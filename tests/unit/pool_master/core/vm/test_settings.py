"""XenAPI's cases for VM setters: NVRAM and similar fields, and the order of memory limits."""

import contextlib
from typing import Any

import pytest

from pool_master.core.log import events as ev
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.rules.allowed.vm_operations import ADVERTISED, ALLOWED_POWER_STATES
from shared.protocol.messages import StartDomain
from shared.xenapi.enums import PowerState, VmOperation
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import NULL_VDI
from shared.xenapi.virtual_hardware import EFI_VARIABLES
from tests.support.facts import GIB, HOST, VM, a_pool, paused, running, vm_created
from tests.support.spec import Example, given
from tests.support.storage import vbd_created


def a_halted_vm(**changes: Any) -> Example:
    return given(*a_pool(1), vm_created(**changes))


def field(name: str, value: Any) -> ev.FieldSet:
    return ev.FieldSet(object_class="VM", ref=VM, field=name, value=value)


# --- what counts at the next boot


def test_nvram_is_set_added_to_and_removed_from_while_halted() -> None:
    example = a_halted_vm().when_called("VM.set_NVRAM", VM, {"a": "1"}).then_apply()
    assert example.vm().config.NVRAM == {"a": "1"}
    example.when_called("VM.add_to_NVRAM", VM, "b", "2").then_apply()
    example.when_called("VM.add_to_NVRAM", VM, "b", "2").then_refused(
        "MAP_DUPLICATE_KEY", "VM", "NVRAM", VM, "b"
    )
    example.when_called("VM.remove_from_NVRAM", VM, "a").then_apply()
    example.when_called("VM.remove_from_NVRAM", VM, "a").then()
    assert example.vm().config.NVRAM == {"b": "2"}


def test_a_vm_gets_the_keys_of_secure_boot_back() -> None:
    """By the button "propagate certificates" of Xen Orchestra."""
    example = a_halted_vm(NVRAM={EFI_VARIABLES: "spoiled", "a": "1"})
    example.when_called("VM.set_uefi_mode", VM, "setup").then_refused(
        "VALUE_NOT_SUPPORTED",
        "mode",
        "setup",
        "setup mode is not supported; a VM either has the Secure Boot keys or boots without "
        "Secure Boot",
    )
    example.when_called("VM.set_uefi_mode", VM, "user").then_apply()
    assert example.vm().config.NVRAM == {"a": "1"}
    runs = given(*a_pool(1), *running())
    runs.when_called("VM.set_uefi_mode", VM, "user").then_refused(
        "VM_BAD_POWER_STATE", VM, "halted", "running"
    )


def test_bios_strings_are_set_once_and_only_as_firmware_has_them() -> None:
    strings = {"system-manufacturer": "Dell Inc.", "system-serial-number": "3/3"}
    for wrong in ({"oem-1": "x"}, {"bios-vendor": ""}, {"bios-vendor": "é"}):
        (key,) = wrong
        a_halted_vm().when_called("VM.set_bios_strings", VM, wrong).then_refused(
            "INVALID_VALUE", key, wrong[key]
        )
    example = a_halted_vm().when_called("VM.set_bios_strings", VM, strings).then_apply()
    shown = example.vm().config.bios_strings
    assert (len(shown), shown["oem-1"], shown["baseboard-version"]) == (16, "Xen", "")
    assert strings.items() <= shown.items()
    example.when_called("VM.start", VM, False, False).then_apply()
    ((_, command),) = plan_all_commands(example.pool)
    assert isinstance(command.action, StartDomain)
    assert command.action.config.bios_strings == strings
    for method, value in (("set", strings), ("copy", HOST)):
        example.when_called(f"VM.{method}_bios_strings", VM, value).then_refused(
            "VM_BIOS_STRINGS_ALREADY_SET"
        )


@pytest.mark.parametrize(
    ("method", "arguments"),
    [
        ("set_NVRAM", ({"a": "2"},)),
        ("add_to_NVRAM", ("b", "2")),
        ("remove_from_NVRAM", ("a",)),
        ("set_HVM_shadow_multiplier", (2.0,)),
    ],
)
def test_boot_settings_cannot_be_set_while_the_guest_runs(
    method: str, arguments: tuple[Any, ...]
) -> None:
    example = given(*a_pool(1), *running(NVRAM={"a": "1"}))
    example.when_called(f"VM.{method}", VM, *arguments).then_refused(
        "VM_BAD_POWER_STATE", VM, "halted", "running"
    )
    assert example.vm().config.NVRAM == {"a": "1"}


@pytest.mark.parametrize(
    ("name", "value"),
    [("HVM_boot_policy", ""), ("domain_type", "pvh"), ("HVM_shadow_multiplier", 1.5)],
)
def test_a_setting_is_stored(name: str, value: Any) -> None:
    stored, *notices = a_halted_vm().when_called(f"VM.set_{name}", VM, value).main_events()
    assert stored == field(name, value)
    assert len(notices) == (name != "HVM_boot_policy")


@pytest.mark.parametrize("value", [0.99, -1.0])
def test_a_shadow_multiplier_is_at_least_one(value: float) -> None:
    outcome = a_halted_vm().when_called("VM.set_HVM_shadow_multiplier", VM, value)
    outcome.then_refused("INVALID_VALUE", "HVM_shadow_multiplier", str(value))


# --- operations and what a VM has


@pytest.mark.parametrize("operation", VmOperation)
def test_a_drive_without_a_disk_stops_no_check(operation: VmOperation) -> None:
    empty = vbd_created(vdi=NULL_VDI, userdevice="3", type="CD", mode="RO", empty=True)
    for facts in ([vm_created()], running(), paused()):
        example = given(*a_pool(1), *facts, empty)
        state = example.vm().power_state
        asked = example.answer
        with contextlib.suppress(XenApiError):  # refused in its own words, not fallen over
            assert asked("VM.assert_operation_valid", VM, operation.value) is None
        advertised = asked("VM.get_allowed_operations", VM)
        assert all(state in ALLOWED_POWER_STATES[VmOperation(each)] for each in advertised)


@pytest.mark.parametrize("is_upgrading", [False, True])
@pytest.mark.parametrize("state", [PowerState.HALTED, PowerState.RUNNING])
def test_a_rolling_upgrade_flag_does_not_block_migration(
    is_upgrading: bool, state: PowerState
) -> None:
    # The generic check lets it pass, whatever its disks are.
    vm = running() if state is PowerState.RUNNING else [vm_created()]
    example = given(*a_pool(1), *vm)
    if is_upgrading:
        key = "rolling_upgrade_in_progress"
        example.when_called(
            "pool.add_to_other_config", example.pool.record.ref, key, "1"
        ).then_apply()
    assert example.answer("VM.assert_operation_valid", VM, "migrate_send") is None
    assert VmOperation.MIGRATE_SEND in ADVERTISED


# --- the bounds of memory (GiB): static_min, dynamic_min, dynamic_max, static_max

VALID = [
    (0, 1, 3, 4),
    (1, 2, 4, 5),
    (1, 1, 3, 4),
    (1, 2, 4, 4),
    (2, 2, 3, 4),
    (1, 2, 3, 3),
    (3, 3, 3, 4),
    (1, 2, 2, 2),
    (4, 4, 4, 4),
    (1, 1, 1, 1),
]
INVALID = [
    (2, 1, 3, 4),
    (4, 1, 3, 4),
    (5, 1, 3, 4),
    (0, 4, 3, 4),
    (0, 5, 3, 4),
    (0, 1, 5, 4),
]


@pytest.mark.parametrize("bounds", VALID)
def test_bounds_in_order_are_set(bounds: tuple[int, ...]) -> None:
    static_min, dynamic_min, dynamic_max, static_max = (x * GIB for x in bounds)
    asked = (static_min, static_max, dynamic_min, dynamic_max)
    config = a_halted_vm().when_called("VM.set_memory_limits", VM, *asked).then_apply().vm().config
    assert asked == (
        config.memory_static_min,
        config.memory_static_max,
        config.memory_dynamic_min,
        config.memory_dynamic_max,
    )


@pytest.mark.parametrize("bounds", INVALID)
def test_bounds_out_of_order_are_refused(bounds: tuple[int, ...]) -> None:
    static_min, dynamic_min, dynamic_max, static_max = (x * GIB for x in bounds)
    example = a_halted_vm()
    before = example.vm().config
    asked = (static_min, static_max, dynamic_min, dynamic_max)
    outcome = example.when_called("VM.set_memory_limits", VM, *asked)
    outcome.then_refused("MEMORY_CONSTRAINT_VIOLATION_ORDER")
    assert example.vm().config == before


# --- of a VM that runs guests of its own, for which both dynamic bounds must be static_max

PINNED = [(0, 1, 1, 1), (0, 2, 2, 2), (1, 2, 2, 2), (0, 5, 5, 5)]
UNPINNED = [(0, 0, 1, 5), (0, 1, 2, 5), (0, 2, 3, 5), (0, 5, 5, 6)]
NESTED = {"nested-virt": "true"}


@pytest.mark.parametrize(("bounds", "is_pinned"), [(x, x in PINNED) for x in PINNED + UNPINNED])
def test_a_vm_without_a_balloon_has_all_its_memory_or_none(
    bounds: tuple[int, ...], is_pinned: bool
) -> None:
    static_min, dynamic_min, dynamic_max, static_max = (x * GIB for x in bounds)
    asked = (static_min, static_max, dynamic_min, dynamic_max)
    a_halted_vm().when_called("VM.set_memory_limits", VM, *asked).then_apply()
    outcome = a_halted_vm(platform=NESTED).when_called("VM.set_memory_limits", VM, *asked)
    if is_pinned:
        outcome.then_apply()
    else:
        outcome.then_refused(
            "MEMORY_CONSTRAINT_VIOLATION_MAXPIN", "the VM uses nested virtualization"
        )


@pytest.mark.parametrize(
    ("method", "arguments"),
    [
        ("set_memory_dynamic_range", (GIB // 4, GIB // 4)),
        ("set_memory_dynamic_max", (GIB // 4,)),
        ("set_memory_dynamic_min_live", (GIB // 4,)),
    ],
)
def test_a_running_vm_with_nested_virtualization_keeps_its_memory(
    method: str, arguments: tuple[int, ...]
) -> None:
    example = given(*a_pool(1), *running(platform=NESTED))
    example.when_called(f"VM.{method}", VM, *arguments).then_refused("VM_IS_USING_NESTED_VIRT", VM)
    assert "changing_dynamic_range" not in example.answer("VM.get_allowed_operations", VM)
