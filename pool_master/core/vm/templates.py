"""The default templates of a pool, from which its first VMs can be cloned.

The templates are created with the pool, so a removed template is not recreated. Their UUIDs are
derived from the pool's UUID.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import command
from pool_master.core.state.vm import PLAIN_CONFIG, Vm, VmConfig
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.creation import new_vm
from shared.xenapi import windows
from shared.xenapi.enums import OnCrashBehaviour, Role
from shared.xenapi.refs import VmRef
from shared.xenapi.virtual_hardware import (
    BASELINE_HARDWARE_VERSION,
    CRASH_BACKOFF,
    HARDWARE_VERSION,
)

MIB: Final = 2**20
GIB: Final = 2**30
DEFAULT_TEMPLATE_KEY: Final = "default_template"


@dataclass(frozen=True, slots=True, kw_only=True)
class TemplateSpec:
    """The name, description and distinguishing settings of a default template.

    `memory` and `disk_size` are in bytes. A `disk_size` of 0 means no disk.
    """

    name: str
    description: str
    memory: int = 2 * GIB
    vcpus: int = 1
    firmware: str = ""
    platform: Mapping[str, str] = field(default_factory=dict)
    boot_policy: str = "BIOS order"
    kernel: str = ""
    ramdisk: str = ""
    kernel_args: str = ""
    disk_size: int = 0


TEMPLATES: Final = (
    TemplateSpec(
        name="Other install media",
        description="A BIOS VM that boots from its disk or, if the disk is empty, from its CD.",
        disk_size=10 * GIB,
    ),
    TemplateSpec(
        name="Other install media, UEFI",
        description="A UEFI VM that boots from its disk or, if the disk is empty, from its CD.",
        firmware="uefi",
        disk_size=10 * GIB,
    ),
    TemplateSpec(
        name="Windows 11 or Server",
        description="A VM for Windows, with UEFI Secure Boot, a TPM, and devices that the Windows "
        "installer has drivers for.",
        memory=windows.WINDOWS_MEMORY_BYTES,
        vcpus=windows.WINDOWS_VCPUS,
        firmware="uefi",
        platform=windows.NEW_WINDOWS_PLATFORM,
        disk_size=windows.WINDOWS_DISK_BYTES,
    ),
    TemplateSpec(
        name="Debian direct-kernel",
        description="A VM that directly boots its host's kernel and initrd from Debian's default "
        "paths.",
        memory=512 * MIB,
        boot_policy="",
        kernel="/vmlinuz",
        ramdisk="/initrd.img",
        kernel_args="root=/dev/vda1 ro console=ttyS0",
        disk_size=8 * GIB,
    ),
    TemplateSpec(
        name="Small guest",
        description="A VM with little memory, for small services and benchmarks.",
        memory=96 * MIB,
    ),
)


def create_default_templates(pool_uuid: str) -> list[ev.Event]:
    """Return the events that create the default templates of a new pool."""
    events: list[ev.Event] = []
    for spec in TEMPLATES:
        created = new_vm(f"{pool_uuid}/template/{spec.name}", _config(spec))
        events += [created, _set_default_flag(created.vm, is_default=True)]
    return events


def _config(spec: TemplateSpec) -> VmConfig:
    return with_changes(
        PLAIN_CONFIG,
        name_label=spec.name,
        name_description=spec.description,
        is_a_template=True,
        memory_static_max=spec.memory,
        memory_dynamic_max=spec.memory,
        memory_dynamic_min=spec.memory,
        memory_static_min=min(spec.memory, 96 * MIB),
        VCPUs_max=spec.vcpus,
        VCPUs_at_startup=spec.vcpus,
        actions_after_crash=OnCrashBehaviour.RESTART,
        PV_kernel=spec.kernel,
        PV_ramdisk=spec.ramdisk,
        PV_args=spec.kernel_args,
        HVM_boot_policy=spec.boot_policy,
        HVM_boot_params=_boot_params(spec),
        platform={
            HARDWARE_VERSION: BASELINE_HARDWARE_VERSION,
            CRASH_BACKOFF: "true",
            **spec.platform,
        },
        other_config={DEFAULT_TEMPLATE_KEY: "true"} | _disks(spec),
    )


def _boot_params(spec: TemplateSpec) -> dict[str, str]:
    order = {"order": "cd"} if spec.boot_policy else {}
    return order | ({"firmware": spec.firmware} if spec.firmware else {})


def _disks(spec: TemplateSpec) -> dict[str, str]:
    """Return the other_config entry from which VM.provision creates the template's disk.

    The disk is created in the pool's default SR, unless a client specifies another SR.

    The result is empty for a template without a disk.
    """
    if not spec.disk_size:
        return {}
    disk = f'<disk device="0" size="{spec.disk_size}" sr="" bootable="true" type="system"/>'
    return {"disks": f"<provision>{disk}</provision>"}


def _set_default_flag(vm: VmRef, *, is_default: bool) -> ev.FieldSet:
    return ev.FieldSet(object_class="VM", ref=vm, field="is_default_template", value=is_default)


@call(command, role=Role.POOL_OPERATOR)
def set_is_default_template(vm: Vm, value: bool) -> list[ev.Event]:
    """Set whether the specified VM is a default template, which cannot be destroyed."""
    if vm.is_default_template == value:
        return []
    return [_set_default_flag(vm.ref, is_default=value)]
