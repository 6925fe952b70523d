"""A VM's choice of firmware and hardware: bad values are refused, fitting hosts found, and UEFI
variables follow the VM.
"""

import base64
import struct
from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.rules.capacity.placement import choose_host, fitting_hosts
from pool_master.core.rules.hardware.compatibility import compatibility_error
from pool_master.core.rules.hardware.virtual_hardware import hardware_value_error, uefi_config
from pool_master.core.rules.networks.vifs import nics_on
from pool_master.core.state.network import NetworkConfig, VifConfig
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.boot import domain_config
from pool_master.core.vm.templates import TEMPLATES
from shared.protocol.messages import EfiVariablesChanged, StartDomain, UefiConfig
from shared.xenapi.enums import VmOperation
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import NetworkRef, VifRef, VmRef, derive_ref
from shared.xenapi.secure_boot import add_certificates
from shared.xenapi.varstored import encode_variables
from tests.support.facts import (
    HOST,
    HOST_2,
    HOST_3,
    VM,
    VM_UUID,
    a_pool,
    host_described,
    operation_accepted,
    running,
    vm_created,
)
from tests.support.secure_boot import certificates, old_variables
from tests.support.spec import Example, given

UEFI: Final = {"firmware": "uefi"}
SECURE: Final = {"secureboot": "true"}


def pool_of_unlike_hosts(**changes: Any) -> Example:
    """The first host has no UEFI, the second no Secure Boot, the third both."""
    return given(
        *a_pool(3),
        host_described(2, capabilities=("uefi",)),
        host_described(3, capabilities=("uefi", "secure-boot")),
        vm_created(**changes),
    )


@pytest.mark.parametrize(
    ("platform", "hosts"),
    [
        ({}, [HOST_2, HOST_3]),
        ({"secureboot": "false"}, [HOST_2, HOST_3]),
        ({"secureboot": "auto"}, [HOST_2, HOST_3]),
        (SECURE, [HOST_3]),
    ],
)
def test_a_vm_starts_on_a_host_that_has_its_firmware(
    platform: dict[str, str], hosts: list[str]
) -> None:
    example = pool_of_unlike_hosts(HVM_boot_params=UEFI, platform=platform)
    assert fitting_hosts(example.pool, example.vm()) == hosts


def test_a_bios_vm_boots_anywhere_regardless_of_secure_boot() -> None:
    example = pool_of_unlike_hosts(HVM_boot_params={"firmware": "bios"}, platform=SECURE)
    assert fitting_hosts(example.pool, example.vm()) == [HOST, HOST_2, HOST_3]


def test_a_start_reports_that_no_host_has_the_firmware() -> None:
    example = given(*a_pool(1), vm_created(HVM_boot_params=UEFI))
    example.when_called("VM.start", VM, False, False).then_refused(
        "VM_INCOMPATIBLE_WITH_THIS_HOST", VM, HOST, "the host has no UEFI firmware (package ovmf)"
    )


@pytest.mark.parametrize(
    ("changes", "parameters"),
    [
        ({"HVM_boot_params": {"firmware": "efi"}}, ["HVM_boot_params:firmware", "efi"]),
        ({"platform": {"secureboot": "yes"}}, ["platform:secureboot", "yes"]),
        ({"platform": {"device-model": "isapc"}}, ["platform:device-model", "isapc"]),
        ({"platform": {"nic_type": "ne2k"}}, ["platform:nic_type", "ne2k"]),
        ({"platform": {"vga": "voodoo"}}, ["platform:vga", "voodoo"]),
        ({"platform": {"cores-per-socket": "two"}}, ["platform:cores-per-socket", "two"]),
        ({"platform": {"videoram": "9"}}, ["platform:videoram", "9"]),
        (
            {"HVM_boot_params": UEFI, "platform": {"device-model": "pc"}},
            ["platform:device-model", "pc, but UEFI needs q35"],
        ),
    ],
)
def test_hardware_that_no_host_has_is_refused_before_anything_starts(
    changes: dict[str, Any], parameters: list[str]
) -> None:
    example = given(*a_pool(1), vm_created(**changes))
    with pytest.raises(XenApiError) as refused:
        choose_host(example.pool, example.vm(), 0.0)
    assert refused.value.description == ["INVALID_VALUE", *parameters]


@pytest.mark.parametrize("cores", ["3", "8", "0", "-2"])
def test_vcpus_that_do_not_fill_their_sockets_are_refused(cores: str) -> None:
    example = given(*a_pool(1), vm_created(VCPUs_max=4, platform={"cores-per-socket": cores}))
    example.when_called("VM.start", VM, False, False).then_refused(
        "VCPU_MAX_NOT_CORES_PER_SOCKET_MULTIPLE", "4", cores
    )


def test_vms_of_the_windows_template_start_with_any_vcpu_count() -> None:
    windows = next(x for x in TEMPLATES if x.platform.get("vtpm"))
    for vcpus in range(1, 9):
        made = vm_created(VCPUs_max=vcpus, platform=dict(windows.platform))
        assert hardware_value_error(made.config) is None


@pytest.mark.parametrize(
    ("secureboot", "host", "expected"),
    [("auto", 2, False), ("auto", 3, True), ("true", 3, True), ("false", 3, False), ("", 3, False)],
)
def test_secure_boot_is_on_where_it_is_wanted_and_possible(
    secureboot: str, host: int, expected: bool
) -> None:
    example = pool_of_unlike_hosts(HVM_boot_params=UEFI, platform={"secureboot": secureboot})
    example.and_given(operation_accepted(VmOperation.START, host=(HOST, HOST_2, HOST_3)[host - 1]))
    config = domain_config(example.pool, example.vm(), example.operation())
    assert config.uefi == UefiConfig(has_secure_boot=expected)


# --- UEFI variables


def a_guest_with_uefi() -> Example:
    example = given(
        *a_pool(2),
        *(host_described(number, capabilities=("uefi",)) for number in (1, 2)),
        *running(HVM_boot_params=UEFI, NVRAM={"other": "kept"}),
    )
    return example.when_host_reports(variables("new")).then_apply()


def variables(value: str, incarnation: int = 1) -> EfiVariablesChanged:
    return EfiVariablesChanged(vm_uuid=VM_UUID, incarnation=incarnation, variables=value)


def test_variables_that_the_guest_has_changed_are_logged_once() -> None:
    example = a_guest_with_uefi()
    assert example.vm().config.NVRAM == {"other": "kept", "EFI-variables": "new"}
    example.when_host_reports(variables("new")).then()


def test_variables_from_another_incarnation_or_host_are_ignored() -> None:
    example = a_guest_with_uefi()
    example.when_host_reports(variables("old", incarnation=0)).then()
    example.when_host_reports(variables("old"), number=2).then()
    assert example.vm().config.NVRAM["EFI-variables"] == "new"


def test_a_guest_whose_host_died_has_its_variables_on_another() -> None:
    example = a_guest_with_uefi()
    example.when_lost().then_apply()
    example.when_called("VM.power_state_reset", VM).then_apply()
    example.when_called("VM.start_on", VM, HOST_2, False, False).then_apply()
    ((host, command),) = plan_commands(example.pool, example.pool.operations)
    assert host == HOST_2
    assert isinstance(command.action, StartDomain)
    assert command.action.config.uefi == UefiConfig(variables="new", copy_incarnation=1)


@pytest.mark.parametrize("is_logged", [False, True])
@pytest.mark.parametrize(
    ("edit", "copy_incarnation"),
    [(("VM.set_uefi_mode", VM, "user"), 0), (("VM.add_to_NVRAM", VM, "note", "x"), 1)],
)
def test_only_an_edit_of_the_variables_discards_those_that_a_failed_host_has_left(
    edit: tuple[str, ...], copy_incarnation: int, *, is_logged: bool
) -> None:
    example = a_guest_with_uefi()
    if not is_logged:
        removed = ev.MapKeyRemoved(object_class="VM", ref=VM, field="NVRAM", key="EFI-variables")
        example.record([removed])
    example.when_lost().then_apply()
    example.when_called("VM.power_state_reset", VM).then_apply()
    example.when_called(*edit).then_apply()
    example.when_called("VM.start_on", VM, HOST_2, False, False).then_apply()
    ((_, command),) = plan_commands(example.pool, example.pool.operations)
    assert isinstance(command.action, StartDomain)
    assert (uefi := command.action.config.uefi)
    assert uefi.copy_incarnation == copy_incarnation


def test_a_snapshot_keeps_the_variables_of_its_moment_and_a_revert_brings_them_back() -> None:
    example = a_guest_with_uefi()
    example.skip_commands(9).when_called("VM.snapshot", VM, "before", []).then_apply()
    kept = VmRef(derive_ref("c10", "VM"))
    example.when_host_reports(variables("newer")).then_apply()
    assert example.vm(kept).config.NVRAM["EFI-variables"] == "new"

    example.record([ev.VmHalted(vm=VM, reason="hard_shutdown")])
    example.when_called("VM.revert", kept).then_apply()
    assert example.vm().config.NVRAM["EFI-variables"] == "new"


def test_a_clone_has_the_variables_of_its_original() -> None:
    example = a_guest_with_uefi()
    example.record([ev.VmHalted(vm=VM, reason="hard_shutdown")])
    example.skip_commands(9).when_called("VM.clone", VM, "twin").then_apply()
    twin = example.vm(VmRef(derive_ref("c10", "VM")))
    assert twin.config.NVRAM["EFI-variables"] == "new"


@pytest.mark.parametrize(("nic_type", "model"), [("", "virtio"), ("e1000", "e1000")])
def test_all_network_interfaces_have_the_model_that_the_vm_chooses(
    nic_type: str, model: str
) -> None:
    network = NetworkRef("OpaqueRef:n")
    made = nev.NetworkCreated(network=network, uuid="n", config=NetworkConfig(bridge="br0"))
    config = VifConfig(device="0", network=network, VM=VM, MAC="02:00:00:00:00:01")
    vif = nev.VifCreated(vif=VifRef("OpaqueRef:vif"), uuid="v", config=config)
    example = given(*a_pool(1), vm_created(platform={"nic_type": nic_type}), made, vif)
    assert [nic.model for nic in nics_on(example.pool, example.vm(), HOST)] == [model]


# --- Secure Boot certificates

MARK: Final = "VM.update_secureboot_certificates_on_boot"


def certificate_state(example: Example) -> str:
    return str(example.answer("VM.get_secureboot_certificates_state", VM))


def test_a_certificate_update_stays_scheduled_until_a_host_reports_the_certificates() -> None:
    example, old = a_guest_with_uefi(), old_variables()
    example.when_host_reports(variables(encode_variables(old))).then_apply()
    assert certificate_state(example) == "update_available"
    for mark, state in (
        (True, "update_on_boot"),
        (False, "update_available"),
        (True, "update_on_boot"),
    ):
        example.when_called(MARK, VM, mark).then_apply()
        example.when_called(MARK, VM, mark).then()
        assert certificate_state(example) == state
        uefi = uefi_config(example.vm(), example.pool.hosts[HOST])
        assert uefi is not None
        assert uefi.updates_certificates == mark

    example.when_host_reports(variables(encode_variables(old[1:]))).then_apply()
    assert certificate_state(example) == "update_on_boot"

    new = encode_variables(add_certificates(old, certificates()))
    example.when_host_reports(variables(new)).then_apply()
    assert certificate_state(example) == "ok"
    assert {"other": "kept", "EFI-variables": new} == example.vm().config.NVRAM


def test_a_vm_with_a_custom_key_or_invalid_variables_is_not_flagged() -> None:
    own = encode_variables(old_variables(platform_key=b"Example Corporation"))
    overflow = base64.b64encode(struct.pack("<4sIQQQ", b"VARS", 1, 1, 8, 2**64 - 1)).decode()
    for value in (own, overflow, "", "é"):
        example = given(
            *a_pool(1), vm_created(HVM_boot_params=UEFI, NVRAM={"EFI-variables": value})
        )
        assert certificate_state(example) == "ok"
        example.when_called(MARK, VM, True).then_refused(
            "OPERATION_NOT_ALLOWED",
            f"no Secure Boot certificate update is available for {example.vm().config.name_label}: "
            "the VM has the current certificates, a custom platform key, or no Secure Boot keys",
        )


def test_a_paravirtual_guest_prefers_hosts_with_grub_and_migrates_only_to_them() -> None:
    example = given(
        *a_pool(2),
        host_described(2, capabilities=("pygrub",)),
        vm_created(PV_bootloader="pygrub", PV_kernel="", HVM_boot_policy="", affinity=HOST),
    )
    assert choose_host(example.pool, example.vm(), 0.0) == HOST_2
    # It may have boot code, and then starts as it did in 0.2.0.
    assert choose_host(example.pool, example.vm(), 0.0, without=(HOST_2,)) == HOST
    booted = with_changes(example.vm(), last_boot_CPU_flags={"pygrub": "true"})
    assert "grub-pc-bin" in str(compatibility_error(booted, example.host(HOST)))
    assert compatibility_error(booted, example.host(HOST_2)) is None
