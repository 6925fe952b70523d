"""Defines the parameters that xe shows for each class.

They are the fields of the class under xe's names, some fields of the object's metrics, and the
results of a few API methods. A reference is shown as a UUID and a name (vm-uuid, vm-name-label).
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, Final

from pool_master.core.schema.datamodel import STRING, ClassModel, Field, Kind, set_of
from vmpool.cli.xe.api_model import CLASS_NAMES, model_of
from vmpool.cli.xe.values import NOT_IN_DATABASE, ValueFormatter, fold

SR_HOST: Final = "host"
TAGS: Final = "tags"
NO_CD: Final = "<EMPTY>"
# The fields that xe shows first, regardless of their order in the data model.
LEADING_FIELDS: Final = (
    "uuid",
    "name_label",
    "name_description",
    "VM",
    "VDI",
    "empty",
    "device",
    "userdevice",
    "host",
    "SR",
    "power_state",
    "virtual_size",
)
# The fields that have a different name in xe, by class.
XE_NAMES: Final[Mapping[str, Mapping[str, str]]] = {
    "VM": {
        "domid": "dom-id",
        "consoles": "console-uuids",
        "suspend_VDI": "suspend-VDI-uuid",
        "suspend_SR": "suspend-SR-uuid",
        "last_booted_record": "last-boot-record",
    },
    "VM_guest_metrics": {"last_updated": "guest-metrics-last-updated"},
    "host": {
        "resident_VMs": "resident-vms",
        "control_domain": "control-domain-uuid",
        "suspend_image_sr": "suspend-image-sr-uuid",
        "crash_dump_sr": "crash-dump-sr-uuid",
    },
    "host_metrics": {"live": "host-metrics-live"},
    "VDI": {"VBDs": "vbd-uuids", "crash_dumps": "crashdump-uuids"},
    "network": {"VIFs": "VIF-uuids", "PIFs": "PIF-uuids"},
    "message": {"cls": "class"},
}
# The fields of related objects that xe shows, by class and by the field that refers to the object.
METRICS: Final[Mapping[str, Mapping[str, Sequence[str]]]] = {
    "VM": {
        "metrics": (
            "memory_actual",
            "VCPUs_number",
            "start_time",
            "install_time",
            "hvm",
            "current_domain_type",
        ),
        "guest_metrics": (
            "networks",
            "os_version",
            "memory",
            "disks",
            "other",
            "live",
            "last_updated",
            "PV_drivers_version",
            "PV_drivers_up_to_date",
            "PV_drivers_detected",
            "can_use_hotplug_vbd",
            "can_use_hotplug_vif",
        ),
    },
    "host": {"metrics": ("memory_total", "memory_free", "live")},
    "PIF": {
        "metrics": (
            "carrier",
            "speed",
            "duplex",
            "vendor_id",
            "vendor_name",
            "device_id",
            "device_name",
            "pci_bus_path",
        )
    },
}
# Parameters that an API method computes. They cost extra calls, so lists show them only on request.
COMPUTED_PARAMS: Final[Mapping[str, Mapping[str, str]]] = {
    "VM": {
        "allowed-VBD-devices": "get_allowed_VBD_devices",
        "allowed-VIF-devices": "get_allowed_VIF_devices",
        "possible-hosts": "get_possible_hosts",
    },
    "host": {"memory-free-computed": "compute_free_memory"},
}
# Fields that the API can set, but XenServer's xe cannot.
READ_ONLY_IN_XE: Final = ("sharable", "read_only", "sm_config", "device_config")

Record = Mapping[str, Any]
Reader = Callable[[ValueFormatter, Record], Any]


@dataclass(frozen=True, slots=True)
class Param:
    """An xe parameter of a class.

    Attributes:
        name: The name in xe.
        field: The field definition that provides the type.
        is_own: Whether `field` is a field of the class itself, instead of a derived value.
        is_computed: Whether reading the value requires calling an API method.
    """

    name: str
    field: Field
    # Returns the value for an object's record, or None if there is none.
    read: Reader
    # The field of the record that `read` requires.
    member: str
    is_own: bool = False
    is_writable: bool = False
    is_computed: bool = False

    def format_value(self, formatter: ValueFormatter, record: Record) -> str:
        """Read this parameter's value for a record, and format it as xe does.

        A value of None becomes "<not in database>". Tags are joined with commas, unlike other sets.
        """
        value = self.read(formatter, record)
        if value is None:
            return NOT_IN_DATABASE
        if self.name == TAGS:
            return ", ".join(value)
        return formatter.show(value, self.field.type)

    @property
    def access_flags(self) -> str:
        """The flags that xe prints after the name: S for a set or M for a map, then RW or RO."""
        kind = {Kind.SET: "S", Kind.MAP: "M"}.get(self.field.type.kind, " ")
        return kind + ("RW" if self.is_writable else "RO")


@cache
def params_of(class_name: str) -> tuple[Param, ...]:
    """Return all xe parameters of a class, in display order. The result is cached.

    The class's fields come first, starting with `LEADING_FIELDS`. The fields of its metrics objects
    and the computed parameters follow.
    """
    model = model_of(class_name)
    first = {name: index for index, name in enumerate(LEADING_FIELDS)}
    fields = sorted(model.fields, key=lambda field: first.get(field.name, len(LEADING_FIELDS)))
    own = [param for field in fields for param in _field_params(model, field)]
    return (*own, *_metrics_params(model), *_computed_params(model))


def _field_params(model: ClassModel, field: Field) -> Iterator[Param]:
    """Yield the xe parameters for one field of a class.

    Most fields have one, which is writable if the API has a setter and `READ_ONLY_IN_XE` does not
    list the field. A reference that is named after its class yields <name>-uuid, and
    <name>-name-label if that class has names. An SR's PBDs also yield "host". `current_operations`
    is shown as a set of operations.
    """
    names = XE_NAMES.get(model.name, {})
    name, kind = names.get(field.name, field.name.replace("_", "-")), field.type
    if field.name == "current_operations":
        # The API has a map from tasks to operations, but xe shows only the operations.
        operations = _with_type(field, set_of(kind.item or STRING))
        yield Param(name, operations, lambda _, record: [*record[field.name].values()], field.name)
        return
    is_ref = kind.kind is Kind.REF and fold(kind.name) == fold(field.name)
    setters = {method.name for method in model.methods}
    is_writable = f"set_{field.name}" in setters and field.name not in READ_ONLY_IN_XE
    if is_ref:
        name = f"{fold(field.name)}-uuid"
    yield Param(name, field, lambda _, record: record[field.name], field.name, True, is_writable)
    if model.name == "SR" and field.name == "PBDs":
        yield Param(SR_HOST, _with_type(field), _host_of, field.name)
    target = model_of(kind.name) if is_ref and kind.name in CLASS_NAMES else None
    if target is not None and target.field("name_label") is not None:
        yield Param(
            f"{fold(field.name)}-name-label",
            _with_type(field),
            partial(_name_of, field),
            field.name,
        )


def _with_type(field: Field, kind: Any = STRING) -> Field:
    """Return a copy of a field with another type, for a parameter that is derived from it."""
    return Field(name=field.name, type=kind, qualifier=field.qualifier, doc=field.doc)


def _name_of(field: Field, formatter: ValueFormatter, record: Record) -> str:
    """Return the name of the object that a field refers to, or <EMPTY> for an empty drive.

    The result is "<not in database>" if the object does not exist.
    """
    if field.name == "VDI" and record.get("empty"):
        return NO_CD
    return formatter.lookup(str(record[field.name]), field.type.name, "name_label")


def _host_of(formatter: ValueFormatter, record: Record) -> str:
    """Return the name of an SR's host, "<shared>" for several PBDs, or "<not in database>"."""
    pbds = record["PBDs"]
    if len(pbds) > 1:
        return "<shared>"
    hosts = [formatter.lookup(pbd, "PBD", "host") for pbd in pbds]
    return formatter.lookup(hosts[0], "host", "name_label") if hosts else NOT_IN_DATABASE


def _metrics_params(model: ClassModel) -> Iterator[Param]:
    for reference, members in METRICS.get(model.name, {}).items():
        ref_field = model.field(reference)
        assert ref_field is not None
        metrics = model_of(ref_field.type.name)
        for member in members:
            field = metrics.field(member)
            assert field is not None
            name = XE_NAMES.get(metrics.name, {}).get(member, member.replace("_", "-"))
            yield Param(name, field, partial(_read_related, ref_field, member), reference)


def _read_related(ref_field: Field, member: str, formatter: ValueFormatter, record: Record) -> Any:
    """Return the field `member` of the object that `ref_field` of a record refers to.

    The result is None if that object does not exist.
    """
    return formatter.record(str(record[ref_field.name]), ref_field.type.name).get(member)


def _computed_params(model: ClassModel) -> Iterator[Param]:
    methods = {method.name: method for method in model.methods}
    uuid = model.field("uuid")
    for name, method_name in COMPUTED_PARAMS.get(model.name, {}).items():
        assert uuid is not None
        field = _with_type(uuid, methods[method_name].returns)
        read = partial(_call_method, model.name, method_name)
        yield Param(name, field, read, uuid.name, is_computed=True)


def _call_method(class_name: str, method: str, formatter: ValueFormatter, record: Record) -> Any:
    ref = formatter.client.call(f"{class_name}.get_by_uuid", record["uuid"])
    return formatter.client.call(f"{class_name}.{method}", ref)
