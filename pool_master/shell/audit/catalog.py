"""The catalog of the audit log: the name, UUID, VM and settings of each object, at any event.

An event refers to objects by reference, and the pool's state forgets an object when it is deleted.
The catalog is derived from the events alone, and stores every version of an entry under the
sequence number of the event that wrote it. It is the only resolver of names in the audit log.
"""

import hashlib
import sys
from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any, Final, Protocol, TypeVar, get_type_hints

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from pool_master.core.apply.backup import vm_backup_ref
from pool_master.core.apply.control_domain import control_domain_of, control_domain_uuid
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.backup_events import BackupJobAccepted, VmBackupsReported
from pool_master.core.log.schedule_events import VmssRescheduled
from pool_master.core.schema.datamodel import REF_CLASSES
from pool_master.core.state.alert import AlertRaised
from pool_master.core.state.pool import TABLE_OF_CLASS, TABLE_TYPES
from pool_master.shell.audit.defects import Defects
from shared.xenapi.refs import NULL, REF_PREFIX

# Longer names and values are stored truncated.
TEXT_CHARACTERS_MAX: Final = 200
# The number of VMs that the catalog remembers for one disk. The most recent ones are retained.
DISK_VMS_MAX: Final = 16

# The classes whose objects are named by their UUID in some events, such as alerts.
_FOUND_BY_UUID: Final = frozenset({"VM", "host", "SR", "VDI", "VMSS"})
_NONE: Final = msgspec.msgpack.encode(None)

T = TypeVar("T")
SettingEvent = ev.FieldSet | ev.MapKeySet | ev.MapKeyRemoved


class Versions(Protocol):
    """A key-value store that retains all versions of a value, by event sequence number."""

    def get(self, key: str, sequence: int) -> tuple[int, bytes] | None:
        """Return the newest version up to `sequence` as (its sequence number, value), or None."""
        ...

    def below(self, prefix: str, after: int, sequence: int) -> dict[str, bytes]:
        """Return the newest version up to `sequence` of each key `prefix`/NAME, by NAME.

        Versions up to the sequence number `after` are ignored.
        """
        ...

    def put(self, key: str, sequence: int, value: bytes) -> None:
        """Store the version that the event `sequence` has written."""
        ...


class KnownObject(Struct, frozen=True, array_like=True, gc=False):
    """An object as it was at some event.

    Attributes:
        name: the display name. It may contain the references of other objects.
        vms: the VMs to which the object belongs, the closest first. A snapshot belongs to its VM. A
            disk still belongs to a VM after it is detached, because it contains the VM's data.
    """

    object_class: str
    uuid: str
    name: str
    vms: tuple[str, ...] = ()
    is_control_domain: bool = False


class Catalog:
    """Records what events say about objects, and answers lookups as of any event."""

    def __init__(self, versions: Versions, defects: Defects | None = None) -> None:
        self._versions = versions
        self.defects = defects or Defects()

    def get(self, key: str, sequence: int, kind: type[T]) -> T | None:
        """Return the value of `key` as it was after the event `sequence`, or None."""
        found = self._versions.get(key, sequence)
        if found is None or found[1] == _NONE:
            return None
        return msgspec.msgpack.decode(found[1], type=kind)

    def put(self, key: str, sequence: int, value: object) -> None:
        """Store the value that `key` has from the event `sequence` on."""
        self._versions.put(key, sequence, msgspec.msgpack.encode(value))

    def find(self, ref: str, sequence: int) -> KnownObject | None:
        """Return the object as it was after the event `sequence`, even if it has been deleted."""
        # A client may have chosen `ref`. Another kind of entry would look like a corrupt index.
        return self.get(ref, sequence, KnownObject) if ref.startswith(REF_PREFIX) else None

    def with_host(self, ref: str, known: KnownObject, sequence: int) -> KnownObject:
        """Return the object, with its host in the name if it is a local SR with an ambiguous name."""
        if known.object_class != "SR":
            return known
        is_ambiguous = len(self.get(f"SRs/{known.name}", sequence, list) or ()) > 1
        host = self.get(f"host of/{ref}", sequence, str)
        return replace(known, name=f"{known.name} on {host}") if is_ambiguous and host else known

    def ref_of(self, uuid: str, sequence: int, object_class: str = "VM") -> str:
        """Return the reference of the object with this UUID, or the null reference."""
        return self.get(f"uuid/{object_class}/{uuid}", sequence, str) or NULL

    def named(self, name: str) -> list[str]:
        """Return the objects that have ever had this name, in any case, or this UUID."""
        return [*self._versions.below(_name_key(name), 0, sys.maxsize)]

    def pool(self, sequence: int) -> str:
        """Return the reference of the pool; the null reference before its creation."""
        return self.get("pool", sequence, str) or NULL

    def vms_of(self, refs: Iterable[str], sequence: int) -> tuple[str, ...]:
        """Return the distinct VMs that are among `refs`, or to which those objects belong."""
        vms: list[str] = []
        for ref in refs:
            if ref != NULL and (known := self.find(ref, sequence)):
                vms += (ref, *known.vms) if known.object_class == "VM" else known.vms
        return tuple(dict.fromkeys(vms))

    def owner_of(self, vm: str, sequence: int) -> str:
        """Return the VM, or its origin if it is a snapshot."""
        known = self.find(vm, sequence)
        return known.vms[0] if known and known.vms else vm

    def refs_in(self, event: ev.Event, sequence: int) -> list[str]:
        """Return the objects that an event concerns, the main one first. Tasks are left out.

        Unlike `refs_of`, this includes nested references, and VMs that are given by UUID.
        """
        match event:
            case BackupJobAccepted():
                return [self.ref_of(uuid, sequence) for uuid in event.vms]
            case ev.TaskCreated():
                refs = [x for x in event.parameters[:1] if _is_reference(x)]
            case AlertRaised():
                found = self.ref_of(event.obj_uuid, sequence, event.object_class)
                refs = [found, *_references(event)]
            case sev.StorageOperationAccepted():
                new = [ref for disk in event.new_disks for ref in (disk.source, disk.vdi)]
                refs = [event.vm, event.vdi, *new, event.sr]
            case ev.MoveAccepted():
                refs = [event.vm, *event.copies, event.host]
            case _:
                refs = list(_references(event))
                for field in ("vm_uuid", *(() if refs else ("uuid",))):
                    if uuid := getattr(event, field, ""):
                        refs.insert(0, self.ref_of(uuid, sequence))
        return [ref for ref in refs if ref != NULL]

    def setting(self, event: SettingEvent, sequence: int) -> Any:
        """Return the value of the event's field after the event `sequence`; None if unknown.

        If the event changes one key of a map, only that key of the result is up to date.
        """
        set_at, value = self._assigned_value(event, sequence)
        if isinstance(event, ev.FieldSet):
            changed = self._versions.below(_setting_key(event), set_at, sequence)
        else:
            key = shortened(event.key)
            found = self._versions.get(f"{_setting_key(event)}/{key}", sequence)
            changed = {key: found[1]} if found and found[0] > set_at else {}
        if not changed:
            return value
        merged = (value or {}) | {key: msgspec.msgpack.decode(x) for key, x in changed.items()}
        return {key: each for key, each in merged.items() if each is not None}

    def _assigned_value(self, event: SettingEvent, sequence: int) -> tuple[int, Any]:
        """Return the last event up to `sequence` that set the whole field, and the value."""
        whole = self._versions.get(f"settings/{event.ref}", sequence)
        single = self._versions.get(_setting_key(event), sequence)
        if single and (whole is None or single[0] > whole[0]):
            return single[0], msgspec.msgpack.decode(single[1])
        if whole is None:
            return 0, None
        default = _default_settings(event.object_class).get(event.field)
        return whole[0], msgspec.msgpack.decode(whole[1]).get(event.field, default)

    def learn(self, event: ev.Event, sequence: int) -> None:
        """Record the objects, names, relations and settings that an event defines."""
        match event:
            case ev.FieldSet() | ev.MapKeySet() | ev.MapKeyRemoved():
                self._learn_setting(event, sequence)
            case VmBackupsReported():
                self._learn_backup(event, sequence)
            case ev.VmReverted():
                self._learn_config(event.vm, event.config, sequence)
                self._rename(event.vm, event.config.name_label, sequence)
            case VmssRescheduled():
                self._learn_config(event.vmss, event.config, sequence)
            case sev.VdiMoved():
                self._add_vms(event.to, self.vms_of([event.vdi], sequence), sequence)
            case sev.VdiReplaced():
                self._add_vms(event.by, self.vms_of([event.vdi], sequence), sequence)
            case sev.StorageOperationAccepted():
                self._learn_new_disks(event, sequence)
            case _:
                if object_class := _created_class(type(event)):
                    self._learn_creation(event, object_class, sequence)

    def _learn_creation(self, event: Any, object_class: str, sequence: int) -> None:
        ref, config = getattr(event, event.__struct_fields__[0]), getattr(event, "config", event)
        vms = self.vms_of(_owners(event, config), sequence)
        if object_class == "VDI":  # The operation that creates a copy has already named its source.
            vms = tuple(dict.fromkeys((*vms, *self.vms_of([ref], sequence))))
        name = _initial_name(event, config, object_class)[:TEXT_CHARACTERS_MAX]
        self.put(ref, sequence, KnownObject(object_class, event.uuid, name, vms))
        self._learn_config(ref, config, sequence)
        self._learn_names(ref, sequence, name, event.uuid)
        if object_class in _FOUND_BY_UUID:
            self.put(f"uuid/{object_class}/{event.uuid}", sequence, ref)
        if object_class == "pool":
            self.put("pool", sequence, ref)
        elif object_class == "host":
            name = f"the control domain of {ref}"
            domain = KnownObject("VM", control_domain_uuid(ref), name, is_control_domain=True)
            self.put(control_domain_of(ref), sequence, domain)
        elif object_class == "SR":
            self._learn_sr_name(ref, name, sequence)
            self.put(f"host of/{ref}", sequence, None if event.shared else "")
        elif object_class == "PBD" and self.get(f"host of/{event.sr}", sequence, str) is not None:
            self.put(f"host of/{event.sr}", sequence, event.host)
        elif object_class == "crashdump":
            self._add_vms(event.vdi, vms, sequence)
        elif object_class == "VBD" and config.type != "CD":
            self._add_vms(config.VDI, vms, sequence)

    def _learn_names(self, ref: str, sequence: int, *names: str) -> None:
        for name in names:
            self.put(f"{_name_key(name)}/{ref}", sequence, True)

    def _learn_sr_name(self, ref: str, name: str, sequence: int) -> None:
        """Remember the last two SRs that have had a name, which shows whether it is ambiguous."""
        key = f"SRs/{name}"
        others = [x for x in self.get(key, sequence, list) or () if x != ref]
        self.put(key, sequence, [*others[-1:], ref])

    def _learn_new_disks(self, event: sev.StorageOperationAccepted, sequence: int) -> None:
        """Name the disks that an operation will create. A copy of one disk stays its VM's data."""
        for disk in event.new_disks:
            vms = self.vms_of([disk.source], sequence) if event.vm == NULL else ()
            name = disk.config.name_label[:TEXT_CHARACTERS_MAX] or disk.uuid
            self.put(disk.vdi, sequence, KnownObject("VDI", disk.uuid, name, vms))

    def _learn_backup(self, event: VmBackupsReported, sequence: int) -> None:
        """Relate a VM_backup to its VM. A VM of another pool gets an entry under its UUID."""
        vm = self.ref_of(event.uuid, sequence)
        if vm == NULL:
            vm, name = REF_PREFIX + event.uuid, event.name_label[:TEXT_CHARACTERS_MAX] or event.uuid
            self.put(vm, sequence, KnownObject("VM", event.uuid, name))
            self.put(f"uuid/VM/{event.uuid}", sequence, vm)
            self._learn_names(vm, sequence, name, event.uuid)
        ref = vm_backup_ref(event.uuid, event.schedule)
        known = KnownObject("VM_backup", event.uuid, f"the backups of {vm}", (vm,))
        if self.find(ref, sequence) != known:
            self.put(ref, sequence, known)

    def _learn_config(self, ref: str, config: Struct, sequence: int) -> None:
        fields = msgspec.to_builtins(config)
        fields.pop("credential", None)
        self.put(f"settings/{ref}", sequence, shortened(fields))

    def _learn_setting(self, event: SettingEvent, sequence: int) -> None:
        if event.object_class == "task":
            return
        key = _setting_key(event)
        if not isinstance(event, ev.FieldSet):
            # Only the changed key is stored, so that a small event cannot add a large row.
            key += f"/{shortened(event.key)}"
        elif event.field == "name_label":
            self._rename(event.ref, str(event.value), sequence)
        value = None if isinstance(event, ev.MapKeyRemoved) else event.value
        self.put(key, sequence, shortened(msgspec.to_builtins(value)))

    def _rename(self, ref: str, name: str, sequence: int) -> None:
        if known := self.find(ref, sequence):
            shown = name[:TEXT_CHARACTERS_MAX] if name.strip() else known.uuid
            self.put(ref, sequence, replace(known, name=shown))
            self._learn_names(ref, sequence, name)
            if known.object_class == "SR":
                self._learn_sr_name(ref, name[:TEXT_CHARACTERS_MAX], sequence)

    def _add_vms(self, disk: str, vms: tuple[str, ...], sequence: int) -> None:
        if known := self.find(disk, sequence):
            merged = tuple(dict.fromkeys((*vms, *known.vms)))[:DISK_VMS_MAX]
            self.put(disk, sequence, replace(known, vms=merged))


def shortened(value: Any) -> Any:
    """Return a JSON value with its long strings truncated. Different values stay different."""
    if isinstance(value, str) and len(value) > TEXT_CHARACTERS_MAX:
        return f"{value[:TEXT_CHARACTERS_MAX]}…{hashlib.sha256(value.encode()).hexdigest()[:16]}"
    if isinstance(value, dict):
        return {shortened(key): shortened(each) for key, each in value.items()}
    return [shortened(each) for each in value] if isinstance(value, list | tuple) else value


def _name_key(name: str) -> str:
    return f"named/{name[:TEXT_CHARACTERS_MAX].casefold().replace('/', '//')}/."


def _setting_key(event: SettingEvent) -> str:
    return f"setting/{event.ref}/{event.field}"


def _references(fields: Struct) -> Iterator[str]:
    """Yield the references in the fields of an event, its `config` and its `arguments`."""
    for name in fields.__struct_fields__:
        value = getattr(fields, name)
        if isinstance(value, Struct):
            yield from _references(value) if name in {"config", "arguments"} else ()
        elif name not in {"task", "subtask_of", "message", "value", "error_info"}:
            for each in value if isinstance(value, tuple) else (value,):
                if _is_reference(each):
                    yield each


def _is_reference(value: object) -> bool:
    is_short_text = isinstance(value, str) and len(value) <= TEXT_CHARACTERS_MAX
    return is_short_text and str(value).startswith(REF_PREFIX)


@cache
def _created_class(event_type: type[ev.Event]) -> str:
    """Return the XenAPI class of the object that events of this type create, or "".

    The first two fields of such an event are the new object's reference and UUID. Tasks are
    recorded by actions.py, and alerts are identified by their object.
    """
    first, second, *_ = (*event_type.__struct_fields__, "", "")
    if second != "uuid" or first in {"task", "message"}:
        return ""
    return REF_CLASSES.get(get_type_hints(event_type)[first], "")


@cache
def _default_settings(object_class: str) -> dict[str, Any]:
    """Return the defaults of the fields in a class's `config`, which events omit."""
    record = TABLE_TYPES.get(TABLE_OF_CLASS.get(object_class, ""))
    config = get_type_hints(record).get("config") if record else None
    if not (isinstance(config, type) and issubclass(config, Struct)):
        return {}
    return {
        field.name: msgspec.to_builtins(field.default)
        for field in msgspec.structs.fields(config)
        if field.default is not msgspec.NODEFAULT
    }


def _owners(event: ev.Event, config: object) -> list[str]:
    """Return the objects whose VMs the object that `event` creates belongs to."""
    fields = (
        ("snapshot_of",) if isinstance(event, ev.VmCreated) else ("vm", "snapshot_of", "image_of")
    )
    return [getattr(config, "VM", NULL), *(getattr(event, field, NULL) for field in fields)]


def _initial_name(event: Any, config: Any, object_class: str) -> str:
    """Return the display name of the object that `event` creates."""
    match object_class:
        case "VBD":
            return "a drive" if config.VDI == NULL else str(config.VDI)
        case "VIF":
            return f"network interface {config.device}"
        case "PBD":
            return f"{event.sr} on {event.host}"
        case "PIF":
            return f"{event.device} on {event.host}"
        case "subject":
            return str(config.subject_identifier)
        case _:
            name = str(getattr(config, "name_label", ""))
            return name if name.strip() else str(event.uuid)
