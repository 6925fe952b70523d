"""Only new VMs get the current hardware version, and only updated hosts run them."""

from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.rules.capacity.placement import eligible_hosts
from pool_master.core.schema.default_records import IMPORTED_RECORD
from pool_master.core.state.vm import NO_GENERATION_ID
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.boot import domain_config
from pool_master.core.vm.templates import create_default_templates
from pool_master.shell.transfers.ovf import OvfVm, render_ovf
from pool_master.shell.transfers.ovf_reader import read_ovf
from shared.settings.definitions import TEMPLATE_SET
from shared.xenapi.refs import VmRef, derive
from shared.xenapi.virtual_hardware import CURRENT_HARDWARE_CAPABILITY, HARDWARE_VERSION
from tests.support.facts import (
    HOST,
    POOL,
    VM,
    a_pool,
    host_described,
    host_ref,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.support.vms import vm_record
from tests.unit.pool_master.core.cross_pool.two_pools import SEND, TICKET, resting

UPDATED: Final = (CURRENT_HARDWARE_CAPABILITY,)
CURRENT: Final = {HARDWARE_VERSION: "2"}
UUID: Final = derive("pool", "pool")
WINDOWS: Final = "Windows 11 or Server"


def updated_pool(*events: ev.Event) -> Example:
    return given(*a_pool(2, capabilities=UPDATED), *events)


def ref_of(example: Example, name: str) -> VmRef:
    (ref,) = example.answer("VM.get_by_name_label", name)
    return VmRef(ref)


def version_of(example: Example, name: str) -> str | None:
    return example.vm(ref_of(example, name)).config.platform.get(HARDWARE_VERSION)


@pytest.mark.parametrize(
    ("fields", "version"),
    [
        ({}, "2"),
        ({"uuid": "", "power_state": "Halted", "blocked_operations": {"destroy": "true"}}, "2"),
        ({"platform": {HARDWARE_VERSION: "1"}}, "1"),
        (IMPORTED_RECORD, None),
        ({"other_config": {"mac_seed": UUID}}, None),
        ({"other_config": {"base_template_name": "Other install media"}}, None),
        ({"blocked_operations": {"start": "Importing…", "start_on": "Importing…"}}, None),
        ({"power_state": "Suspended"}, None),
        ({**IMPORTED_RECORD, "platform": CURRENT}, "2"),
    ],
)
def test_create_adds_the_version_only_to_a_new_vm(fields: dict[str, Any], version: str) -> None:
    example = updated_pool().when_called("VM.create", vm_record("web", **fields)).then_apply()
    assert version_of(example, "web") == version


@pytest.mark.parametrize(("capabilities", "version"), [(UPDATED, "2"), ((), None)])
def test_new_vms_get_the_version_that_all_hosts_support(
    capabilities: tuple[str, ...], version: str | None
) -> None:
    example = updated_pool(host_described(2, capabilities=capabilities))
    example.and_given(*create_default_templates(example.pool, POOL, UUID))
    example.when_called("VM.create", vm_record("created")).then_apply()
    example.when_called("VM.clone", ref_of(example, "Small guest"), "cloned").then_apply()
    assert (version_of(example, "created"), version_of(example, "cloned")) == (version, version)


@pytest.mark.parametrize("platform", [{}, CURRENT])
@pytest.mark.parametrize("capabilities", [UPDATED, ()])
def test_a_clone_has_the_version_of_its_source(
    platform: dict[str, str], capabilities: tuple[str, ...]
) -> None:
    example = given(*a_pool(1, capabilities=capabilities), vm_created(platform=platform))
    example.when_called("VM.clone", VM, "clone").then_apply()
    assert version_of(example, "clone") == platform.get(HARDWARE_VERSION)


def test_a_host_with_an_old_agent_never_boots_or_receives_a_current_vm() -> None:
    example, old = updated_pool(host_described(2), vm_created(platform=CURRENT)), host_ref(2)
    refusal = "the VM has hardware version 2: update vmpool on the host"
    code = "VM_INCOMPATIBLE_WITH_THIS_HOST"
    assert eligible_hosts(example.pool, example.vm(), srs=()) == [HOST]
    example.when_called("VM.start_on", VM, old, False, False).then_refused(code, VM, old, refusal)
    example.and_given(vm_started())
    example.when_called("VM.pool_migrate", VM, old, {}).then_refused(code, VM, old, refusal)
    example.and_given(host_described(1))  # The update of the VM's host was rolled back.
    example.when_called("VM.hard_reboot", VM).then_refused(code, VM, HOST, refusal)


def test_the_version_changes_only_on_request_and_while_the_vm_is_halted() -> None:
    example = updated_pool(vm_created(platform=CURRENT))
    example.when_called("VM.set_platform", VM, {"acpi": "1"}).then_apply()
    assert example.vm().config.platform == {**CURRENT, "acpi": "1"}
    example.when_called("VM.set_platform", VM, {HARDWARE_VERSION: "1"}).then_apply()
    assert example.vm().config.platform == {HARDWARE_VERSION: "1"}
    example.and_given(vm_started())
    example.when_called("VM.set_platform", VM, CURRENT).then_refused(
        "OPERATION_NOT_ALLOWED",
        f"the hardware version of {example.vm().config.name_label} can change only while the VM "
        "is halted: shut the VM down first",
    )


@pytest.mark.parametrize("value", ["3", "0", "02", "new"])
def test_an_unknown_version_is_refused(value: str) -> None:
    outcome = updated_pool(vm_created()).when_called(
        "VM.add_to_platform", VM, HARDWARE_VERSION, value
    )
    assert outcome.refusal is not None
    assert "it takes 1 or 2" in str(outcome.refusal.parameters)


def pool_with_first_templates() -> Example:
    """Return a pool with the default templates as the previous version created them."""
    example = updated_pool()
    for event in create_default_templates(example.pool, POOL, UUID):
        if isinstance(event, ev.VmCreated):
            old = event.config.platform.keys() & {"secureboot", "vtpm", "disk_type", "nic_type"}
            platform = {key: event.config.platform[key] for key in sorted(old)}
            config = with_changes(event.config, platform=platform)
            example.and_given(with_changes(event, config=config))
        else:
            is_mark = isinstance(event, ev.MapKeySet)
            example.and_given(with_changes(event, value="1") if is_mark else event)
    assert example.pool.record.other_config[TEMPLATE_SET.key] == "1"
    return example


def test_existing_default_templates_are_updated_once_and_keep_their_changes() -> None:
    example = pool_with_first_templates()
    removed, ordinary = ref_of(example, "Small guest"), ref_of(example, "Other install media")
    example.when_called("VM.set_is_default_template", ordinary, False).then_apply()
    example.and_given(ev.VmDestroyed(vm=removed))
    windows = ref_of(example, WINDOWS)
    example.when_called("VM.set_platform", windows, {"viridian": "false"}).then_apply()

    example.and_given(*create_default_templates(example.pool, POOL, UUID))

    assert removed not in example.pool.vms
    assert example.vm(ordinary).config.platform == {}
    assert example.vm(windows).config.platform["viridian"] == "false"
    assert "vtpm" not in example.vm(windows).config.platform
    assert version_of(example, WINDOWS) == version_of(example, "Debian direct-kernel") == "2"
    assert create_default_templates(example.pool, POOL, UUID) == []


def test_an_updated_template_has_the_platform_of_a_new_one() -> None:
    old, new = pool_with_first_templates(), updated_pool()
    for example in (old, new):
        example.and_given(*create_default_templates(example.pool, POOL, UUID))
    for ref, template in new.guests.items():
        assert old.vm(ref).config.platform == template.config.platform


def kvm_host(number: int, hyperv: str) -> ev.HostPropertiesChanged:
    described = host_described(number, capabilities=UPDATED)
    return with_changes(described, cpu_info={**described.cpu_info, "hyperv": hyperv})


@pytest.mark.parametrize(
    ("platform", "expected"),
    [
        ({**CURRENT, "viridian": "true"}, ("relaxed",)),
        ({"viridian": "true"}, None),
        (CURRENT, None),
    ],
)
def test_windows_starts_with_the_enlightenments_of_all_hosts(
    platform: dict[str, str], expected: tuple[str, ...] | None
) -> None:
    hosts = (kvm_host(1, "relaxed vpindex"), kvm_host(2, "relaxed vapic"))
    example = updated_pool(*hosts, vm_created(platform=platform))
    example.when_called("VM.start_on", VM, HOST, False, False).then_apply()
    assert domain_config(example.pool, example.vm(), example.operation()).hyperv == expected


def test_windows_does_not_migrate_to_a_host_that_lacks_one_of_its_enlightenments() -> None:
    started = with_changes(vm_started(), cpu_flags={"hyperv": "relaxed vpindex"})
    example = updated_pool(kvm_host(2, "relaxed"), vm_created(platform=CURRENT), started)
    example.when_called("VM.pool_migrate", VM, host_ref(2), {}).then_refused(
        "VM_INCOMPATIBLE_WITH_THIS_HOST",
        VM,
        host_ref(2),
        "the host lacks the Hyper-V enlightenments vpindex; shut the VM down to run it on this host",
    )
    example.and_given(kvm_host(2, "relaxed vapic vpindex"))
    example.when_called("VM.pool_migrate", VM, host_ref(2), {}).then_apply()


def test_a_current_vm_does_not_migrate_to_a_pool_that_would_ignore_its_version() -> None:
    example = resting().when_called("VM.set_platform", VM, CURRENT).then_apply()
    refusal = example.when_called(*SEND).refusal
    assert refusal is not None
    assert "the destination pool does not support" in refusal.parameters[0]
    example.when_called(*SEND[:2], {**TICKET, **CURRENT}, *SEND[3:]).then_apply()


@pytest.mark.parametrize("platform", [{}, CURRENT, {**CURRENT, "viridian": "true"}])
def test_an_ova_preserves_the_version(platform: dict[str, str]) -> None:
    exported = OvfVm(
        name="web",
        vcpus=1,
        memory=1 << 30,
        disks=(),
        has_current_hardware=bool(platform),
        has_viridian="viridian" in platform,
    )
    (imported,) = read_ovf(render_ovf(exported).encode())
    assert imported.platform == platform


def test_only_vms_of_the_current_version_get_a_generation_id() -> None:
    example = updated_pool(vm_created())
    example.and_given(*create_default_templates(example.pool, POOL, UUID))
    example.when_called("VM.create", vm_record("new")).then_apply()
    example.when_called("VM.clone", ref_of(example, WINDOWS), "installed").then_apply()
    example.when_called("VM.clone", ref_of(example, "new"), "clone").then_apply()
    example.when_called("VM.clone", VM, "old clone").then_apply()
    assert example.vm(ref_of(example, "old clone")).config.generation_id == NO_GENERATION_ID
    example.when_called("VM.add_to_platform", VM, HARDWARE_VERSION, "2").then_apply()

    vms = VM, *(ref_of(example, name) for name in ("new", "installed", "clone"))
    assert len({example.vm(vm).config.generation_id for vm in vms} - {NO_GENERATION_ID}) == 4
