"""A VM keeps its machine type, and the pool records the hardware of existing VMs.

See docs/design/migration.md#cpu-features-and-machine-types and
docs/design/guests.md#device-addresses.
"""

from typing import Any, Final

import pytest
from msgspec.structs import replace

from host_agent.core.domains.capabilities import read_machine_types
from pool_master.core.rules.capacity.placement import choose_host
from pool_master.core.rules.hardware.compatibility import compatibility_error
from pool_master.core.state.alert import AlertRaised
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.hardware_identity import record_existing_vm
from shared.xenapi.refs import VmRef, derive_ref
from tests.support.facts import (
    HOST,
    HOST_2,
    VM,
    a_pool,
    domain_observation,
    host_described,
    inventory,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.support.storage import action_of, record

DEBIAN_12: Final = {"hypervisor": "7.2.22", "machine-types": "i440fx 1.4-7.2, q35 2.4-7.2"}
DEBIAN_13: Final = {"hypervisor": "10.0.13", "machine-types": "i440fx 2.4-10.0, q35 2.4-10.0"}
FUTURE: Final = {"hypervisor": "14.1.0", "machine-types": "i440fx 8.1-14.1, q35 8.1-14.1"}
OLD_AGENT: Final = {"hypervisor": "7.2.22"}
OLD_TYPE: Final = "pc-i440fx-7.2"
PINNED: Final = {"machine-type": OLD_TYPE}


def pool_with(*versions: dict[str, str], **changes: Any) -> Example:
    hosts = [
        replace(host_described(number), hypervisor="qemu", software_version=each)
        for number, each in enumerate(versions, 1)
    ]
    return given(*a_pool(len(versions)), *hosts, vm_created(**changes))


def start(example: Example) -> Any:
    """Start the VM on the first host, and return the host's DomainConfig."""
    example.when_called("VM.start_on", VM, HOST, False, False).then_apply()
    return action_of(example, 1).config


def booted_with(machine: str, **addresses: str) -> Any:
    return domain_observation(cpu_flags={"machine": machine}, addresses=addresses)


def test_a_host_reports_the_range_of_its_machine_types() -> None:
    names = ("pc-q35-2.11", "pc", "pc-q35-2.4", "pc-q35-10.0", "microvm", "pc-q35-4.0.1")
    machines = "".join(f"<machine>{name}</machine>" for name in names)
    xml = f"<capabilities><guest><arch name='x86_64'>{machines}</arch></guest></capabilities>"
    assert read_machine_types(xml) == "q35 2.4-10.0"


@pytest.mark.parametrize(
    ("hosts", "platform", "version"),
    [
        ((DEBIAN_13, DEBIAN_12), {}, "7.2"),
        ((FUTURE, DEBIAN_12), {}, "8.1"),
        ((DEBIAN_13,), PINNED, "7.2"),
        ((FUTURE,), PINNED, "8.1"),
        ((DEBIAN_12,), {"machine-type": "pc-i440fx-10.0"}, "7.2"),
        ((OLD_AGENT,), {"machine-type": "pc-i440fx-10.0"}, "7.2"),
        ((DEBIAN_13,), {**PINNED, "device-model": "q35"}, ""),
        ((DEBIAN_13,), {"machine-type": "pc-i440fx-7.9"}, ""),
    ],
)
def test_a_vm_starts_with_the_nearest_machine_type_that_its_host_offers(
    hosts: tuple[dict[str, str], ...], platform: dict[str, str], version: str
) -> None:
    assert start(pool_with(*hosts, platform=platform)).machine_version == version


def test_an_adopted_vm_starts_after_qemu_has_removed_its_machine_type() -> None:
    hardware = "<domain><os><type machine='pc-q35-5.2'>hvm</type></os></domain>"
    config = start(pool_with(FUTURE, platform={"hardware-xml": hardware}))
    assert config.platform["hardware-xml"] == hardware.replace("5.2", "8.1")


@pytest.mark.parametrize("platform", [{}, {"machine-type": "pc-q35-7.2"}])
def test_the_first_boot_with_a_chipset_pins_the_machine_type(platform: dict[str, str]) -> None:
    example = pool_with(DEBIAN_12, platform=platform)
    start(example)
    outcome = example.when_done(1, booted_with(OLD_TYPE, chipset="i440fx"))
    assert not [event for event in outcome.events if isinstance(event, AlertRaised)]
    assert outcome.then_apply().vm().config.platform["machine-type"] == OLD_TYPE


def test_a_start_with_another_machine_type_raises_an_alert_and_keeps_the_pin() -> None:
    example = pool_with(FUTURE, platform=PINNED)
    start(example)
    outcome = example.when_done(1, booted_with("pc-i440fx-8.1", chipset="i440fx"))
    (alert,) = [event for event in outcome.events if isinstance(event, AlertRaised)]
    assert alert.name == "VM_MACHINE_TYPE_UNAVAILABLE"
    assert outcome.then_apply().vm().config.platform["machine-type"] == OLD_TYPE


def test_the_pool_chooses_a_host_with_the_machine_type_even_over_a_preferred_host() -> None:
    example = pool_with(FUTURE, DEBIAN_13, platform=PINNED, affinity=HOST)
    assert choose_host(example.pool, example.vm(), 0.0) == HOST_2
    assert choose_host(example.pool, example.vm(), 0.0, without=(HOST_2,)) == HOST


def test_a_guest_cannot_migrate_to_a_qemu_that_has_removed_its_machine_type() -> None:
    example = pool_with(DEBIAN_13, FUTURE).and_given(vm_started(cpu_flags={"machine": OLD_TYPE}))
    assert compatibility_error(example.vm(), example.host(HOST)) is None
    assert "no longer emulates" in str(compatibility_error(example.vm(), example.host(HOST_2)))


def test_a_guest_that_was_booted_with_kvm_cannot_continue_on_a_host_that_lacks_it() -> None:
    example = pool_with(DEBIAN_13, DEBIAN_13).and_given(vm_started(cpu_flags={"features": "sse"}))
    facts = {"accelerator": "tcg", "reason": "no_device"}
    emulating = with_changes(example.host(HOST_2), cpu_info={}, virtualization=facts)
    assert "booted with KVM" in str(compatibility_error(example.vm(), emulating))
    emulated = with_changes(example.vm(), last_boot_CPU_flags={"features": ""})
    assert compatibility_error(emulated, emulating) is None
    assert compatibility_error(emulated, example.host(HOST)) is None


def test_a_running_guest_corrects_the_computed_addresses_once() -> None:
    example = pool_with(DEBIAN_12).and_given(vm_started(cpu_flags={"machine": OLD_TYPE}))
    example.and_given(*record_existing_vm(example.pool, example.vm(), {"machine": OLD_TYPE}))
    observed = booted_with(OLD_TYPE, chipset="i440fx", **{"rng.0": "00:09", "bad key": "x"})
    example.when_host_reports(inventory(1, observed)).then_apply()
    assert example.vm().config.platform == {
        **PINNED,
        "device-addresses": "chipset=i440fx rng.0=00:09",
    }
    example.when_host_reports(inventory(1, observed)).then_nothing_new()
    example.when_host_reports(inventory(1, booted_with(OLD_TYPE))).then_nothing_new()


def test_a_backup_of_an_earlier_build_restores_with_its_last_machine_type() -> None:
    example = pool_with(DEBIAN_13).and_given(vm_started(cpu_flags={"machine": OLD_TYPE}))
    example.when_called("VM.import_record", record(example, "VM", VM), [], [], {}).then_apply()
    assert example.vm(VmRef(derive_ref("c1", "VM"))).config.platform["machine-type"] == OLD_TYPE


def test_set_platform_preserves_the_recorded_hardware() -> None:
    recorded = {**PINNED, "device-addresses": "chipset=i440fx"}
    example = pool_with(DEBIAN_12, platform=recorded)
    example.when_called("VM.set_platform", VM, {"acpi": "1"}).then_apply()
    assert example.vm().config.platform == {**recorded, "acpi": "1"}


@pytest.mark.parametrize("key", ["machine-type", "device-addresses"])
def test_a_malformed_value_is_refused(key: str) -> None:
    refusal = pool_with(DEBIAN_12).when_called("VM.add_to_platform", VM, key, "pc,accel=x").refusal
    assert refusal is not None
    assert refusal.description[:2] == ["INVALID_VALUE", f"platform:{key}"]
