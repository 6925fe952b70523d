"""Only new VMs get the current hardware version."""

from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.schema.default_records import IMPORTED_RECORD
from pool_master.core.state.vm import NO_GENERATION_ID
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.boot import domain_config
from pool_master.core.vm.templates import create_default_templates
from pool_master.shell.transfers.ovf import OvfVm, identity_entries, render_ovf
from pool_master.shell.transfers.ovf_reader import read_ovf
from shared.xenapi.refs import VmRef, derive
from shared.xenapi.virtual_hardware import HARDWARE_VERSION
from tests.support.facts import (
    HOST,
    VM,
    a_pool,
    host_described,
    host_ref,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.support.vms import vm_record

VERSION_2: Final = {HARDWARE_VERSION: "2"}
VERSION_3: Final = {HARDWARE_VERSION: "3"}
UUID: Final = derive("pool", "pool")
WINDOWS: Final = "Windows 11 or Server"


def pool_with(*events: ev.Event) -> Example:
    return given(*a_pool(2), *events)


def ref_of(example: Example, name: str) -> VmRef:
    (ref,) = example.answer("VM.get_by_name_label", name)
    return VmRef(ref)


def version_of(example: Example, name: str) -> str | None:
    return example.vm(ref_of(example, name)).config.platform.get(HARDWARE_VERSION)


@pytest.mark.parametrize(
    ("fields", "version"),
    [
        ({}, "3"),
        ({"uuid": "", "power_state": "Halted", "blocked_operations": {"destroy": "true"}}, "3"),
        ({"platform": {HARDWARE_VERSION: "1"}}, "1"),
        (IMPORTED_RECORD, None),
        ({"other_config": {"mac_seed": UUID}}, None),
        ({"other_config": {"base_template_name": "Other install media"}}, None),
        ({"blocked_operations": {"start": "Importing…", "start_on": "Importing…"}}, None),
        ({"power_state": "Suspended"}, None),
        ({**IMPORTED_RECORD, "platform": VERSION_2}, "2"),
    ],
)
def test_create_adds_the_version_only_to_a_new_vm(fields: dict[str, Any], version: str) -> None:
    example = pool_with().when_called("VM.create", vm_record("web", **fields)).then_apply()
    assert version_of(example, "web") == version


def test_new_vms_get_the_latest_version() -> None:
    example = pool_with()
    example.and_given(*create_default_templates(UUID))
    example.when_called("VM.create", vm_record("created")).then_apply()
    example.when_called("VM.clone", ref_of(example, "Small guest"), "cloned").then_apply()
    example.when_called("VM.create", vm_record("explicit", platform=VERSION_3)).then_apply()
    record = vm_record("imported", platform=VERSION_3)
    example.when_called("VM.import_record", record, [], [], {}).then_apply()
    names = ("created", "cloned", "explicit", "imported")
    assert {version_of(example, name) for name in names} == {"3"}


@pytest.mark.parametrize("platform", [{}, VERSION_2])
def test_a_clone_has_the_version_of_its_source(platform: dict[str, str]) -> None:
    example = pool_with(vm_created(platform=platform, is_a_template=True))
    example.when_called("VM.clone", VM, "clone").then_apply()
    assert version_of(example, "clone") == platform.get(HARDWARE_VERSION)


def test_the_version_changes_only_on_request_and_while_the_vm_is_halted() -> None:
    example = pool_with(vm_created(platform=VERSION_2))
    example.when_called("VM.set_platform", VM, {"acpi": "1"}).then_apply()
    assert example.vm().config.platform == {**VERSION_2, "acpi": "1"}
    example.when_called("VM.set_platform", VM, {HARDWARE_VERSION: "1"}).then_apply()
    assert example.vm().config.platform == {HARDWARE_VERSION: "1"}
    example.and_given(vm_started())
    example.when_called("VM.set_platform", VM, VERSION_2).then_refused(
        "OPERATION_NOT_ALLOWED",
        f"the hardware version of {example.vm().config.name_label} can change only while the VM "
        "is halted: shut the VM down first",
    )


@pytest.mark.parametrize("value", ["4", "0", "02", "new"])
def test_an_unknown_version_is_refused(value: str) -> None:
    outcome = pool_with(vm_created()).when_called("VM.add_to_platform", VM, HARDWARE_VERSION, value)
    assert outcome.refusal is not None
    assert "it takes 1 to 3" in str(outcome.refusal.parameters)


def kvm_host(number: int, hyperv: str) -> ev.HostPropertiesChanged:
    described = host_described(number)
    return with_changes(described, cpu_info={**described.cpu_info, "hyperv": hyperv})


@pytest.mark.parametrize(
    ("platform", "expected"),
    [
        ({**VERSION_2, "viridian": "true"}, ("relaxed",)),
        ({"viridian": "true"}, None),
        (VERSION_2, None),
    ],
)
def test_windows_starts_with_the_enlightenments_of_all_hosts(
    platform: dict[str, str], expected: tuple[str, ...] | None
) -> None:
    hosts = (kvm_host(1, "relaxed vpindex"), kvm_host(2, "relaxed vapic"))
    example = pool_with(*hosts, vm_created(platform=platform))
    example.when_called("VM.start_on", VM, HOST, False, False).then_apply()
    assert domain_config(example.pool, example.vm(), example.operation()).hyperv == expected


def test_windows_does_not_migrate_to_a_host_that_lacks_one_of_its_enlightenments() -> None:
    started = with_changes(vm_started(), cpu_flags={"hyperv": "relaxed vpindex"})
    example = pool_with(kvm_host(2, "relaxed"), vm_created(platform=VERSION_2), started)
    example.when_called("VM.pool_migrate", VM, host_ref(2), {}).then_refused(
        "VM_INCOMPATIBLE_WITH_THIS_HOST",
        VM,
        host_ref(2),
        "the host lacks the Hyper-V enlightenments vpindex; shut the VM down to run it on this host",
    )
    example.and_given(kvm_host(2, "relaxed vapic vpindex"))
    example.when_called("VM.pool_migrate", VM, host_ref(2), {}).then_apply()


@pytest.mark.parametrize("platform", [{}, VERSION_2, {**VERSION_2, "viridian": "true"}, VERSION_3])
def test_an_ova_preserves_the_version(platform: dict[str, str]) -> None:
    exported = OvfVm(
        name="web",
        vcpus=1,
        memory=1 << 30,
        disks=(),
        has_current_hardware=bool(platform),
        has_viridian="viridian" in platform,
        identity=identity_entries(platform),
    )
    assert ("hardware-version=2" in render_ovf(exported)) == bool(platform)
    (imported,) = read_ovf(render_ovf(exported).encode())
    assert imported.platform == (platform or {"acpi_s3": "false", "acpi_s4": "false"})


def test_only_vms_of_the_current_version_get_a_generation_id() -> None:
    example = pool_with(vm_created())
    example.and_given(*create_default_templates(UUID))
    example.when_called("VM.create", vm_record("new")).then_apply()
    example.when_called("VM.clone", ref_of(example, WINDOWS), "installed").then_apply()
    example.when_called("VM.clone", ref_of(example, "new"), "clone").then_apply()
    example.when_called("VM.clone", VM, "old clone").then_apply()
    assert example.vm(ref_of(example, "old clone")).config.generation_id == NO_GENERATION_ID
    example.when_called("VM.add_to_platform", VM, HARDWARE_VERSION, "2").then_apply()

    vms = VM, *(ref_of(example, name) for name in ("new", "installed", "clone"))
    assert len({example.vm(vm).config.generation_id for vm in vms} - {NO_GENERATION_ID}) == 4
