"""The ordinary API calls that make up an installation, grouped into steps.

Each step is one commit, and may start operations on hosts. The next step follows when these
operations have succeeded. The order is:

1. `disk_steps` create the new disks. The client then uploads their content.
2. `vm_steps` name and grow those disks, clone the template, and provision the clone.
3. `finish` adds all devices. Without a template, it also creates the VM.

A clone is a template until it is provisioned, and its start is blocked from then until `finish`. An
incomplete VM therefore cannot run.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final, Protocol
from xml.etree import ElementTree

from pool_master.core.rules.capacity.placement import config_error
from pool_master.core.rules.copying.seed_disks import seeds_of
from pool_master.core.rules.hardware.cloud_init import cloud_identity
from pool_master.core.rules.hardware.ovf_environment import ENVIRONMENT_FIELD
from pool_master.core.rules.hardware.virtual_hardware import has_uefi
from pool_master.core.rules.lookup import vdi_of, vm_of
from pool_master.core.rules.networks.vifs import free_devices, is_mac_in_use, vifs_of
from pool_master.core.rules.storage.disks import (
    disks_of,
    has_no_disk,
    hosts_with_sr,
    inaccessible_media,
    vbds_of_vm,
    vdi_in,
)
from pool_master.core.schema.datamodel import Kind, fields_of
from pool_master.core.schema.default_records import (
    OWNED_BOOT_VBD,
    OWNER,
    PLAIN_VBD,
    PLAIN_VM,
    disk_record,
)
from pool_master.core.schema.marshal import from_wire, to_wire
from pool_master.core.state.network import Vif
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import VmConfig
from pool_master.core.vm.cloning import DISKS_KEY
from pool_master.core.vm.installation.login import login_calls, seed_vbd
from pool_master.core.vm.installation.plan import RECORD, SEED, NewDisk, Plan, assert_fits
from pool_master.core.vm.installation.request import VifEntry, naming_field
from shared.xenapi.boot_entries import default_boot_entries
from shared.xenapi.enums import VbdType, VmOperation
from shared.xenapi.errors import (
    FeatureRestricted,
    InvalidValue,
    PermissionDenied,
    ValueNotSupported,
    VdiMissing,
)
from shared.xenapi.installation import IF_SUPPORTED, IMPORT_FILE, UPLOAD
from shared.xenapi.refs import NULL, NULL_VM, VdiRef, VmRef, is_null
from shared.xenapi.virtual_hardware import EFI_VARIABLES
from shared.xenapi.vm_keys import CLOUD_INIT, OVF_ENVIRONMENT

_TEMPLATE: Final = "template"
_STARTS: Final = (VmOperation.START, VmOperation.START_ON)
_BLOCK_REASON: Final = "the VM is being installed"
_MEMORY_LIMITS: Final = tuple(
    f"memory_{name}" for name in ("static_min", "static_max", "dynamic_min", "dynamic_max")
)
_VCPU_COUNTS: Final = ("VCPUs_max", "VCPUs_at_startup")
# The fields that the record can change in a clone. The others have no setter, or provisioning
# overwrites them.
_SETTABLE: Final = {
    each.name: each.type
    for each in fields_of(VmConfig)
    if each.name not in {"is_a_template", "generation_id"}
}


class Calls(Protocol):
    """The calls of one commit, which are made with the rights of the installation's user."""

    @property
    def pool(self) -> Pool:
        """The state of the pool after the calls so far."""
        ...

    def call(self, field: str, method: str, *values: Any) -> None:
        """Make a call for the parameter `field` of VM.install. A refused call has no effect."""
        ...


Step = Callable[[Calls], None]


def disk_steps(plan: Plan) -> list[Step]:
    """Return the steps that create the new disks, except those that an import of a file creates."""
    return [partial(_create_disk, plan, x) for x in plan.disks if x.source != IMPORT_FILE]


def vm_steps(plan: Plan) -> list[Step]:
    """Return the steps between the uploads and `finish`."""
    steps: list[Step] = [partial(_adapt_disk, plan, x) for x in plan.disks if x.source]
    if plan.template == NULL_VM:
        return steps
    changes = (partial(_change_cloned_disk, plan, device) for device in plan.changed)
    removals = [partial(_remove_cloned_seeds, plan)] if plan.cloud_init else []
    return [*steps, partial(_clone, plan), *changes, *removals, partial(_provision, plan)]


def all_steps(plan: Plan) -> list[Step]:
    """Return all steps for a trial, in which an empty disk stands for each imported file."""
    creations = (partial(_create_disk, plan, disk) for disk in plan.disks)
    return [*creations, *vm_steps(plan), partial(finish, plan), partial(_check_settings, plan)]


def _check_settings(plan: Plan, calls: Calls) -> None:
    """Refuse settings with which no host could start the VM. VM.create and the setters accept them.

    An existing VM must remain recoverable, so an imported record and a VM whose template has
    invalid settings are not checked.
    """
    template = calls.pool.vms.get(plan.template)
    if plan.is_import or (template and config_error(template)):
        return
    if error := config_error(calls.pool.vms[plan.vm]):
        with naming_field(RECORD):
            raise error


def finish(plan: Plan, calls: Calls) -> None:
    """Complete the VM. This step starts no operation."""
    if plan.template == NULL_VM:
        calls.call(RECORD, "VM.create", {**PLAIN_VM, **plan.record})
    for operation, reason in vm_of(calls.pool, plan.vm).config.blocked_operations.items():
        if reason == _BLOCK_REASON:
            calls.call(_TEMPLATE, "VM.remove_from_blocked_operations", plan.vm, operation.value)
    # The seed disk's mark depends on the NICs.
    inherited = {vif.config.device: vif for vif in vifs_of(calls.pool, plan.vm)}
    for number, entry in sorted(enumerate(plan.VIFs), key=lambda item: not item[1].device):
        if vif := inherited.pop(entry.device, None):
            _change_vif(vif, entry, f"VIFs[{number}]", calls)
        else:
            _add_vif(plan, entry, f"VIFs[{number}]", calls)
    # Devices with a number come first, so that no other device takes it.
    for disk in sorted(plan.disks, key=lambda disk: not disk.userdevice):
        _attach_disk(plan, disk, calls)
    _make_disk_names_distinct(plan, calls)
    if plan.options.full_copy and (hosts := sorted(hosts_with_sr(calls.pool, plan.options.SR))):
        for drive in inaccessible_media(calls.pool, plan.vm, hosts):
            calls.call(f"{_TEMPLATE}[{drive.config.userdevice}]", "VBD.eject", drive.ref)
    for number, vdi in enumerate(plan.CDs):
        _insert_cd(plan, number, vdi, calls)
    _add_tpm(plan, calls)
    _add_boot_entries(plan, calls)
    for method, *values in login_calls(calls.pool, calls.pool.vms[plan.vm], plan.cloud_init):
        calls.call(f"{SEED}[{values[0]}]", method, plan.vm, *values)


# --- disks


def _create_disk(plan: Plan, disk: NewDisk, calls: Calls) -> None:
    """Start to create a disk: empty, as a clone within an SR, or as a copy to another SR."""
    if disk.source in {"", UPLOAD, IMPORT_FILE}:
        size = disk.size or int(disk.source == IMPORT_FILE)
        record = disk_record(disk.name, disk.sr, size, type=disk.type.value)
        calls.call(disk.field, "VDI.create", record)
    elif (source := calls.pool.vdis.get(VdiRef(disk.source))) and disk.sr != source.config.SR:
        calls.call(disk.field, "VDI.copy", disk.source, disk.sr)
    else:
        calls.call(disk.field, "VDI.clone", disk.source, {})


def _adapt_disk(plan: Plan, disk: NewDisk, calls: Calls) -> None:
    """Give a disk that has its content from elsewhere the planned name and minimum size."""
    vdi = vdi_of(calls.pool, plan.vdi(disk))
    if vdi.config.name_label != disk.name:
        calls.call(disk.field, "VDI.set_name_label", vdi.ref, disk.name)
    if vdi.config.read_only:
        calls.call(disk.field, "VDI.set_read_only", vdi.ref, False)
    if disk.size > vdi.config.virtual_size:
        calls.call(disk.field, "VDI.resize", vdi.ref, disk.size)


def _change_cloned_disk(plan: Plan, device: str, calls: Calls) -> None:
    field, entry = plan.changed[device]
    for vbd in disks_of(calls.pool, vm_of(calls.pool, plan.vm)):
        if vbd.config.userdevice == device and entry.name_label:
            calls.call(field, "VDI.set_name_label", vbd.config.VDI, entry.name_label)
        if vbd.config.userdevice == device and entry.virtual_size is not None:
            assert_fits(field, entry.virtual_size, vdi_of(calls.pool, vbd.config.VDI))
            calls.call(field, "VDI.resize", vbd.config.VDI, entry.virtual_size)


def _remove_cloned_seeds(plan: Plan, calls: Calls) -> None:
    """Delete the clone's copies of the template's seed disks, because cloud-init reads only one."""
    for vbd in seeds_of(calls.pool, vm_of(calls.pool, plan.vm)):
        field = f"{SEED}[{vbd.config.userdevice}]"
        calls.call(field, "VBD.destroy", vbd.ref)
        calls.call(field, "VDI.destroy", vbd.config.VDI)


def _attach_disk(plan: Plan, disk: NewDisk, calls: Calls) -> None:
    vdi = vdi_of(calls.pool, plan.vdi(disk))
    if vdi.missing:
        raise VdiMissing(disk.sr, vdi.ref)
    record = {**OWNED_BOOT_VBD, "VM": plan.vm, "VDI": vdi.ref, "bootable": disk.is_bootable}
    if disk.userdevice:
        record["userdevice"] = disk.userdevice
    if disk.field == ENVIRONMENT_FIELD:
        record |= {"mode": "RO", "other_config": {OWNER: "", OVF_ENVIRONMENT: ""}}
    if disk.field == SEED and plan.cloud_init:
        record |= seed_vbd(calls.pool, calls.pool.vms[plan.vm], plan.cloud_init)
        identity = cloud_identity(plan.name, calls.pool.vms[plan.vm].uuid)
        calls.call(SEED, "VM.remove_from_platform", plan.vm, CLOUD_INIT)
        calls.call(SEED, "VM.add_to_platform", plan.vm, CLOUD_INIT, identity)
    calls.call(disk.field, "VBD.create", record)


def _make_disk_names_distinct(plan: Plan, calls: Calls) -> None:
    """Add a number to the name of each disk that has the name of an earlier one."""
    vdis = [vdi_in(calls.pool, vbd) for vbd in disks_of(calls.pool, calls.pool.vms[plan.vm])]
    taken, seen = {vdi.config.name_label for vdi in vdis}, set[str]()
    for vdi in vdis:
        if (name := vdi.config.name_label) in seen:
            distinct = next(x for n in count(2) if (x := f"{name} {n}") not in taken)
            taken.add(distinct)
            calls.call("disks", "VDI.set_name_label", vdi.ref, distinct)
        seen.add(name)


def _insert_cd(plan: Plan, number: int, vdi: VdiRef, calls: Calls) -> None:
    """Insert a CD into an empty drive or a new one. Only the first CD is made bootable."""
    field, vbds = f"CDs[{number}]", vbds_of_vm(calls.pool, plan.vm)
    drive = next((x for x in vbds if x.config.type is VbdType.CD and has_no_disk(x)), None)
    if drive is None:
        record = {"VM": plan.vm, "VDI": vdi, "type": "CD", "mode": "RO", "bootable": number == 0}
        calls.call(field, "VBD.create", PLAIN_VBD | record)
        return
    calls.call(field, "VBD.insert", drive.ref, vdi)
    calls.call(field, "VBD.set_bootable", drive.ref, number == 0)


# --- the clone of the template


def _clone(plan: Plan, calls: Calls) -> None:
    if plan.options.full_copy:
        calls.call(RECORD, "VM.copy", plan.template, plan.name, plan.options.SR)
    else:
        calls.call(RECORD, "VM.clone", plan.template, plan.name)


def _provision(plan: Plan, calls: Calls) -> None:
    """Apply the record to the clone, block its start, and turn it into a VM."""
    for name, values in _setter_calls(vm_of(calls.pool, plan.vm).config, plan.record):
        calls.call(f"{RECORD}.{name}", values[0], plan.vm, *values[1:])
    config = calls.pool.vms[plan.vm].config
    if DISKS_KEY in config.other_config:
        calls.call(_TEMPLATE, "VM.remove_from_other_config", plan.vm, DISKS_KEY)
    if plan.provisioned:
        root = ElementTree.Element("provision")
        root.extend(ElementTree.Element("disk", disk) for disk in plan.provisioned)
        xml = ElementTree.tostring(root, encoding="unicode")
        calls.call(_TEMPLATE, "VM.add_to_other_config", plan.vm, DISKS_KEY, xml)
    for start in (x for x in _STARTS if x not in config.blocked_operations):
        calls.call(_TEMPLATE, "VM.add_to_blocked_operations", plan.vm, start.value, _BLOCK_REASON)
    calls.call(_TEMPLATE, "VM.provision", plan.vm)


def _setter_calls(
    config: VmConfig, record: Mapping[str, Any]
) -> Iterator[tuple[str, tuple[Any, ...]]]:
    """Yield the calls that apply `record` to a VM: the field, and the method with its values.

    Maps are merged and sets are joined. A field that would not change needs no call, and thus no
    role.
    """
    new = {name: _merged_value(config, name, value) for name, value in record.items()}
    changed = {name: value for name, value in new.items() if value != getattr(config, name)}
    if changed.keys() & _MEMORY_LIMITS:
        limits = {name: new.get(name, getattr(config, name)) for name in _MEMORY_LIMITS}
        if "memory_static_min" not in new:
            limits["memory_static_min"] = min(limits.values())
        yield "memory_static_max", ("VM.set_memory_limits", *limits.values())
    # VCPUs_at_startup must never exceed VCPUs_max.
    grows = new.get("VCPUs_max", 0) >= config.VCPUs_at_startup
    others = (name for name in changed if name not in (*_MEMORY_LIMITS, *_VCPU_COUNTS))
    for name in (*(_VCPU_COUNTS if grows else reversed(_VCPU_COUNTS)), *others):
        if name in changed:
            yield name, (f"VM.set_{name}", to_wire(changed[name], _SETTABLE[name]))


def _merged_value(config: VmConfig, name: str, given: Any) -> Any:
    if name not in _SETTABLE:
        raise ValueNotSupported(RECORD, name, "this field cannot be set in a VM from a template")
    with naming_field(RECORD):
        value = from_wire(given, _SETTABLE[name], name)
    if _SETTABLE[name].kind is Kind.MAP:
        return {**getattr(config, name), **value}
    if _SETTABLE[name].kind is Kind.SET:
        return tuple(dict.fromkeys((*getattr(config, name), *value)))
    return value


# --- NICs, the TPM and the firmware


def _change_vif(vif: Vif, entry: VifEntry, field: str, calls: Calls) -> None:
    """Change or remove a NIC that the VM has from its template."""
    if entry.MAC or entry.counterpart:
        reason = "only network and disconnected of a template's VIF can be changed"
        raise ValueNotSupported(f"{field}.device", entry.device, reason)
    if entry.network is not None and is_null(entry.network):
        calls.call(field, "VIF.destroy", vif.ref)
        return
    if entry.network not in {None, vif.config.network}:
        calls.call(field, "VIF.move", vif.ref, entry.network)
    if entry.disconnected not in {None, vif.config.disconnected}:
        calls.call(field, "VIF.set_disconnected", vif.ref, entry.disconnected)
    _assign_groups(vif.config.VM, vif.config.device, entry, field, calls)


def _assign_groups(vm: VmRef, device: str, entry: VifEntry, field: str, calls: Calls) -> None:
    names = sorted(filter(None, (entry.security_groups or "").split(",")))
    for vif in vifs_of(calls.pool, vm) if entry.security_groups is not None else ():
        if vif.config.device == device and tuple(names) != vif.config.security_groups:
            calls.call(field, "VIF.set_security_groups", vif.ref, names)


def _add_vif(plan: Plan, entry: VifEntry, field: str, calls: Calls) -> None:
    device = entry.device or next(iter(free_devices(calls.pool, plan.vm)), "")
    if not device:
        raise InvalidValue(field, "added (the VM has no free device number)")
    if plan.is_import and entry.MAC and is_mac_in_use(calls.pool, entry.MAC):
        reason = "a VM of this pool has this address: remove its NIC, or import with new addresses"
        raise InvalidValue(f"{field}.MAC", f"{entry.MAC} ({reason})")
    is_disconnected = bool(entry.disconnected)
    if entry.counterpart:
        with suppress(PermissionDenied):  # A scoped role cannot create a missing network.
            values = (device, entry.counterpart, is_disconnected, entry.MAC)
            calls.call(field, "VM.import_VIF", plan.vm, *values)
    else:
        record = {
            "VM": plan.vm,
            "network": entry.network or NULL,
            "device": device,
            "MAC": entry.MAC,
        }
        calls.call(field, "VIF.create", record | {"disconnected": is_disconnected})
    _assign_groups(plan.vm, device, entry, field, calls)


def _add_tpm(plan: Plan, calls: Calls) -> None:
    """Add an empty TPM if the options ask for one, or if the template has one."""
    template = calls.pool.vms.get(plan.template)
    is_required = plan.options.TPM == "true" or bool(template and template.VTPMs)
    if calls.pool.vms[plan.vm].VTPMs or not (is_required or plan.options.TPM == IF_SUPPORTED):
        return
    with suppress(*(() if is_required else (FeatureRestricted,))):
        calls.call("options.TPM", "VTPM.create", plan.vm, False)


def _add_boot_entries(plan: Plan, calls: Calls) -> None:
    """Let a UEFI VM without variables find a system that is already on one of its new disks."""
    config = calls.pool.vms[plan.vm].config
    has_content = plan.is_import or any(disk.source for disk in plan.disks)
    if has_content and has_uefi(config) and EFI_VARIABLES not in config.NVRAM:
        calls.call(RECORD, "VM.add_to_NVRAM", plan.vm, EFI_VARIABLES, default_boot_entries())
