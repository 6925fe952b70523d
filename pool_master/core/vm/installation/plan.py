"""Resolves the parameters of VM.install against the template and the pool's defaults."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from dataclasses import field as dataclass_field
from heapq import nlargest
from typing import Any, Final

from pool_master.core.ha.planner import PRIORITIES
from pool_master.core.rules.access.scopes import settings_selectors
from pool_master.core.rules.capacity.placement import memory_available
from pool_master.core.rules.hardware.cloud_init import CloudInit
from pool_master.core.rules.hardware.ovf_environment import (
    ENVIRONMENT_DISK_BYTES,
    ENVIRONMENT_FIELD,
    environment_document,
)
from pool_master.core.rules.lookup import sr_of, vm_of
from pool_master.core.rules.networks.vifs import DEVICES
from pool_master.core.rules.storage.disks import (
    DISKS_MAX,
    disks_of,
    hosts_with_access,
    hosts_with_sr,
    vdi_in,
)
from pool_master.core.rules.storage.sr_choice import choose_srs
from pool_master.core.rules.storage.sr_types import assert_holds_vm_disks
from pool_master.core.schema.datamodel import STRING, fields_of, map_of, set_of
from pool_master.core.schema.marshal import assert_storable, from_wire
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vdi
from pool_master.core.state.vm import Vm, VmConfig
from pool_master.core.storage.vdi import validate_disk_size
from pool_master.core.vm.cloning import parse_template_disks, sr_for_template_disk
from pool_master.core.vm.installation.request import (
    DiskEntry,
    InstallVm,
    Options,
    VifEntry,
    naming_field,
    parse_cloud_init,
    parse_entry,
    parse_options,
    parse_vif,
)
from shared.xenapi.enums import VdiType
from shared.xenapi.errors import InvalidValue, ValueNotSupported, XenApiError
from shared.xenapi.installation import IMPORT_FILE, UPLOAD
from shared.xenapi.refs import (
    NULL_SR,
    NULL_VM,
    HostRef,
    SrRef,
    VdiRef,
    VmRef,
    derive,
    derive_ref,
    is_null,
)
from shared.xenapi.wording import format_size

# The field of the seed disk, and the field of the call that creates the VM.
SEED: Final = "cloud_init"
RECORD: Final = "record"
# The number of hosts on which a copy is tried if a clone could not start.
OTHER_HOSTS_MAX: Final = 3
_VM_FIELDS: Final = frozenset(x.name for x in (*fields_of(Vm), *fields_of(VmConfig)))
# The fields that follow another field unless the record has them.
_FOLLOWERS: Final = {
    "memory_dynamic_max": "memory_static_max",
    "memory_dynamic_min": "memory_dynamic_max",
    "VCPUs_max": "VCPUs_at_startup",
    "VCPUs_at_startup": "VCPUs_max",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class NewDisk:
    """A disk that the installation adds to the VM.

    Attributes:
        field: the parameter that describes it, such as "disks[0]", or SEED.
        source: as in `DiskEntry`.
        size: in bytes. For a copy or an imported file, this is only the minimum.
    """

    field: str
    name: str
    sr: SrRef
    size: int
    source: str = ""
    userdevice: str = ""
    is_bootable: bool = True
    type: VdiType = VdiType.USER


@dataclass(frozen=True, slots=True, kw_only=True)
class Origin:
    """What the calls of one installation have in common.

    Attributes:
        identity: the ID from which the IDs of the calls are derived.
        selectors: the scope selectors that match the tags and the folder of a new VM.
    """

    identity: str
    selectors: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan(Origin):
    """Everything that the installation of a VM creates.

    Attributes:
        provisioned: the attributes of the disks that VM.provision creates.
        changed: the field and the entry for each changed disk of the template, by device number.
        environment: the OVF environment for the disk whose field is ENVIRONMENT_FIELD, or b"".
    """

    template: VmRef
    record: Mapping[str, Any]
    disks: tuple[NewDisk, ...]
    provisioned: tuple[dict[str, str], ...]
    changed: Mapping[str, tuple[str, DiskEntry]]
    CDs: tuple[VdiRef, ...]
    VIFs: tuple[VifEntry, ...]
    options: Options
    cloud_init: CloudInit | None
    environment: bytes = dataclass_field(default=b"", repr=False)

    @property
    def vm(self) -> VmRef:
        """The reference of the new VM."""
        return installed_vm(self.identity)

    @property
    def name(self) -> str:
        """The name of the new VM."""
        return str(self.record["name_label"])

    @property
    def is_import(self) -> bool:
        """Whether the record describes an existing VM, such as one in an OVF file."""
        return bool(self.record.get("uuid"))

    @property
    def uploads(self) -> dict[VdiRef, NewDisk]:
        """The disks whose content the client supplies, by reference."""
        return {self.vdi(x): x for x in self.disks if x.source in {UPLOAD, IMPORT_FILE}}

    def vdi(self, disk: NewDisk) -> VdiRef:
        """Return the reference of a new disk."""
        return VdiRef(derive_ref(call_id(self.identity, disk.field, "VDI.create"), "VDI/0"))


def call_id(identity: str, field: str, method: str) -> str:
    """Return the command ID of the call of `method` that an installation makes for `field`.

    The ID, and thus the new reference, is the same whether an object is created, cloned or copied.
    """
    class_name, _, verb = method.partition(".")
    purpose = class_name if verb in {"create", "clone", "copy"} else method
    return derive(identity, f"{field}/{purpose}")


def installed_vm(identity: str) -> VmRef:
    """Return the reference of the VM that the installation with this ID creates."""
    return VmRef(derive_ref(call_id(identity, RECORD, "VM.create"), "VM"))


def disk_field(number: int) -> str:
    """Return the field name of a member of `disks`."""
    return f"disks[{number}]"


def plan_installation(pool: Pool, request: InstallVm, identity: str) -> Plan:
    """Return the plan for a call of VM.install.

    Rules that the ordinary calls check are not checked here.

    Raises:
        XenApiError: a parameter is invalid. The error names the field.
    """
    for name, limit in (("disks", DISKS_MAX), ("CDs", DISKS_MAX), ("VIFs", 2 * len(DEVICES))):
        if (count := len(getattr(request, name))) > limit:
            raise ValueNotSupported(name, f"{count} members", f"the limit is {limit}")
    template = None if is_null(request.template) else vm_of(pool, request.template)
    if template is not None and not template.config.is_a_template:
        raise InvalidValue("template", f"{template.ref} (it is neither a template nor a snapshot)")
    record, options = _complete_record(request.record), parse_options(request.options)
    if options.SR != NULL_SR:
        _choose_sr(pool, "options", options.SR)
    if template is not None:
        options = _with_copy_if_needed(pool, template, record, options)
    entries = {
        disk_field(number): parse_entry(DiskEntry, members, disk_field(number))
        for number, members in enumerate(request.disks)
    }
    provisioned, changed = _plan_template_disks(pool, template, entries, options.SR)
    disks = _plan_new_disks(pool, entries, record["name_label"], options.SR)
    if request.OVF_properties:
        disks += (_plan_environment_disk(template, disks, record["name_label"]),)
    return Plan(
        identity=identity,
        template=template.ref if template else NULL_VM,
        record=record,
        selectors=_selectors(record),
        disks=disks,
        provisioned=provisioned,
        changed=changed,
        CDs=request.CDs,
        VIFs=tuple(parse_vif(x, f"VIFs[{number}]") for number, x in enumerate(request.VIFs)),
        options=options,
        cloud_init=parse_cloud_init(request.cloud_init),
        environment=environment_document(request.OVF_properties) if request.OVF_properties else b"",
    )


def _plan_environment_disk(template: Vm | None, disks: tuple[NewDisk, ...], name: str) -> NewDisk:
    """Return a disk in the SR of the first one, so that it does not restrict where the VM can run."""
    if template or not disks:
        raise InvalidValue(ENVIRONMENT_FIELD, "given with a template, or without disks")
    return NewDisk(
        field=ENVIRONMENT_FIELD,
        name=f"{name} OVF environment",
        sr=disks[0].sr,
        size=ENVIRONMENT_DISK_BYTES,
        is_bootable=False,
    )


def _complete_record(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the record with the sizes that follow from the given ones. It must have a name."""
    if unknown := [name for name in given if name not in _VM_FIELDS]:
        raise ValueNotSupported(RECORD, unknown[0], "a new VM has no such field")
    with naming_field(RECORD):
        name = from_wire(given.get("name_label", ""), STRING, "name_label")
        assert_storable(name, "name_label")
        if not name.strip():
            raise InvalidValue("name_label", "")
        if (priority := given.get("ha_restart_priority", "")) not in PRIORITIES:
            raise InvalidValue("ha_restart_priority", priority)  # VM.create stores any value.
    record = dict(given)
    for follower, leader in _FOLLOWERS.items():
        if leader in record:
            record.setdefault(follower, record[leader])
    return record


def _selectors(record: Mapping[str, Any]) -> tuple[str, ...]:
    with naming_field(RECORD):
        tags = from_wire(record.get("tags", []), set_of(STRING), "tags")
        settings = from_wire(record.get("other_config", {}), map_of(STRING, STRING), "other_config")
    return tuple(settings_selectors(tags, settings))


def _with_copy_if_needed(
    pool: Pool, template: Vm, record: Mapping[str, Any], options: Options
) -> Options:
    """Return the options for a full copy if a clone could not run where the caller wants the VM.

    That is the host in the record's `affinity`, or else every host that has the options' SR. A VM
    from a catalog image uses a shared default SR, even if the image was downloaded elsewhere.
    """
    affinity = HostRef(str(record.get("affinity", "")))
    hosts = {affinity} if affinity in pool.hosts else hosts_with_sr(pool, options.SR)
    disks = [vdi_in(pool, vbd) for vbd in disks_of(pool, template)]
    default = pool.srs.get(pool.record.default_SR)
    if template.catalog_image and options.SR == NULL_SR and default and default.shared:
        usable = {*hosts_with_access(pool, [default.ref])}
        if usable and hosts <= usable and any(default.ref != x.config.SR for x in disks):
            return replace(options, SR=default.ref, full_copy=True)
    if all(hosts <= hosts_with_sr(pool, disk.config.SR) for disk in disks):
        return options
    sr = options.SR if options.SR != NULL_SR else choose_srs(pool, disks, affinity)[disks[0].ref]
    return replace(options, SR=sr, full_copy=True)


def copies_on_other_hosts(pool: Pool, plan: Plan) -> Iterator[dict[str, str]]:
    """Yield the `options` for a full copy on each of the other hosts with the most free memory.

    There are none unless the VM must be able to start, and the caller has left its place open.
    """
    template = pool.vms.get(plan.template)
    is_placed = plan.options.SR != NULL_SR or str(plan.record.get("affinity")) in pool.hosts
    if template is None or is_placed or not plan.options.assert_can_start:
        return
    disks = [vdi_in(pool, vbd) for vbd in disks_of(pool, template)]
    own = hosts_with_access(pool, [disk.config.SR for disk in disks])
    others = [x for x in hosts_with_access(pool, []) if x not in own and pool.hosts[x].takes_work]
    for host in nlargest(OTHER_HOSTS_MAX, others, key=lambda x: memory_available(pool, x)):
        with suppress(XenApiError):
            yield {"SR": choose_srs(pool, disks, host)[disks[0].ref], "full_copy": "true"}


def _choose_sr(pool: Pool, field: str, *candidates: SrRef) -> SrRef:
    """Return the first of the SRs that is not null, or else the pool's default SR."""
    with naming_field(field):
        ref = next((x for x in candidates if x != NULL_SR), None)
        sr = sr_for_template_disk(pool, "") if ref is None else sr_of(pool, ref)
        assert_holds_vm_disks(pool, sr.ref)
    return sr.ref


def _plan_template_disks(
    pool: Pool, template: Vm | None, entries: dict[str, DiskEntry], sr: SrRef
) -> tuple[tuple[dict[str, str], ...], dict[str, tuple[str, DiskEntry]]]:
    """Return `Plan.provisioned` and `Plan.changed`, and remove their disks from `entries`.

    An entry with a source stays, and takes the place of the disk that the template describes.
    """
    described = parse_template_disks(template) if template else []
    devices = [vbd.config.userdevice for vbd in disks_of(pool, template)] if template else []
    if sr != NULL_SR:
        described = [{**disk, "sr": pool.srs[sr].uuid} for disk in described]
    provisioned, changed = dict(enumerate(described)), dict[str, tuple[str, DiskEntry]]()
    unchanged = list(range(len(described) + len(devices)))
    for field, entry in list(entries.items()):
        if (number := entry.template_disk) is None:
            continue
        if number not in unchanged:
            reason = "the template has no such disk, or another entry changes it"
            raise InvalidValue(f"{field}.template_disk", f"{number} ({reason})")
        unchanged.remove(number)
        if number >= len(described):
            _assert_only_grows_or_renames(field, entry)
            changed[devices[number - len(described)]] = field, entries.pop(field)
        elif entry.source:
            entries[field] = _replacing(pool, provisioned.pop(number), entry)
        else:
            provisioned[number] = _overridden(pool, provisioned[number], entries.pop(field), field)
    return tuple(provisioned.values()), changed


def _assert_only_grows_or_renames(field: str, entry: DiskEntry) -> None:
    if replace(entry, template_disk=None, virtual_size=None, name_label="") != DiskEntry():
        reason = "only virtual_size and name_label of a template's existing disk can be changed"
        raise ValueNotSupported(f"{field}.template_disk", entry.template_disk, reason)


def _replacing(pool: Pool, disk: Mapping[str, str], entry: DiskEntry) -> DiskEntry:
    """Return `entry` with the device and SR of the provisioned disk that it replaces."""
    sr = SrRef(pool.uuids.get(("SR", disk.get("sr", "")), NULL_SR))
    return replace(
        entry,
        userdevice=entry.userdevice or disk.get("device", ""),
        SR=sr if entry.SR == NULL_SR else entry.SR,
    )


def _overridden(
    pool: Pool, disk: Mapping[str, str], entry: DiskEntry, field: str
) -> dict[str, str]:
    """Return the attributes of a provisioned disk with the members that `entry` has."""
    given = {
        "sr": "" if entry.SR == NULL_SR else pool.srs[_choose_sr(pool, field, entry.SR)].uuid,
        "name": entry.name_label,
        "device": entry.userdevice,
        "bootable": "" if entry.bootable is None else str(entry.bootable).lower(),
        "type": entry.type or "",
    }
    attributes = {**disk, **{key: str(value) for key, value in given.items() if value}}
    if entry.virtual_size is not None:
        with naming_field(field):
            sr = sr_for_template_disk(pool, attributes.get("sr", ""))
            attributes["size"] = str(validate_disk_size(sr, entry.virtual_size))
    return attributes


def _size_of(pool: Pool, field: str, entry: DiskEntry) -> int:
    """Return the requested size of a new disk, or 0. A copy cannot be smaller than its source."""
    size, source = entry.virtual_size or 0, pool.vdis.get(VdiRef(entry.source))
    if source:
        assert_fits(field, size, source)
    return size


def assert_fits(field: str, size: int, source: Vdi) -> None:
    """Refuse a size other than 0 that is too small for a copy of `source`."""
    if 0 < size < source.config.virtual_size:
        needed = format_size(source.config.virtual_size)
        reason = f"the image {source.config.name_label} needs a disk of at least {needed}"
        raise ValueNotSupported(f"{field}.virtual_size", format_size(size), reason)


def _plan_new_disks(
    pool: Pool, entries: Mapping[str, DiskEntry], vm_name: str, sr: SrRef
) -> tuple[NewDisk, ...]:
    return tuple(
        NewDisk(
            field=field,
            name=entry.name_label or f"{vm_name} disk{f' {number}' if len(entries) > 1 else ''}",
            sr=_choose_sr(pool, field, entry.SR, sr),
            size=_size_of(pool, field, entry),
            source=entry.source,
            userdevice=entry.userdevice,
            is_bootable=entry.bootable is not False,
            type=entry.type or VdiType.USER,
        )
        for number, (field, entry) in enumerate(entries.items(), 1)
    )
