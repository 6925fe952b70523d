"""The API as data: fields, messages and classes.

One job: turn annotated records and message declarations into the datamodel from which accessors, (un)marshalling, parameter
checks, roles, CLI verbs, docs and system.listMethods are derived.

Rules: a field is declared once, as an annotation on its record; a message is declared beside its decider; nothing here
depends on a particular class. Names and types are XenAPI's (XenAPI reference 3).
"""

import dataclasses
import re
import types
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import Annotated, Any, Final, TypeVar, Union, cast, get_args, get_origin, get_type_hints

import msgspec
from msgspec import NODEFAULT, Struct, structs

from pool_master.core.schema.sizes import OBJECT_BYTES_MAX, OBJECTS_MAX
from shared.protocol.key_rules import KeyRules
from shared.protocol.ranges import Range
from shared.xenapi import refs
from shared.xenapi.enums import Role, VbdOperation, VifOperation, VmOperation

EMPTY_MAP: Final[dict[Any, Any]] = {}  # shared by all records: never written to
# Makes that the default of an attribute of a record.
NO_ENTRIES: Final[Any] = msgspec.field(default_factory=lambda: EMPTY_MAP)

StringMap = dict[str, str]
Metadata = TypeVar("Metadata")


class Qualifier(StrEnum):
    """Who may write a field, and when."""

    RW = "RW"
    CONSTRUCTOR = "RO/constructor"
    RUNTIME = "RO/runtime"


@dataclass(frozen=True, slots=True)
class Spec:
    """The annotation that makes a record's attribute a field of the API.

    `range` limits a number, and `keys` the values in a string map; ranges.py enforces both.
    `role` is the least role that may change the
    field, if that differs from the `write_role` of its class.
    """

    qualifier: Qualifier
    doc: str
    is_deprecated: bool = False
    role: Role | None = None
    range: Range | None = None
    keys: KeyRules | None = dataclasses.field(default=None, hash=False)


def rw(doc: str, **more: Any) -> Spec:
    """Declare a field that can be set at any time."""
    return Spec(Qualifier.RW, doc, **more)


def constructor(doc: str, **more: Any) -> Spec:
    """Declare a field that is given at create."""
    return Spec(Qualifier.CONSTRUCTOR, doc, **more)


def runtime(doc: str, **more: Any) -> Spec:
    """Declare a field that the system maintains."""
    return Spec(Qualifier.RUNTIME, doc, **more)


class Kind(StrEnum):
    """The kinds of XenAPI types."""

    STRING = "string"
    INT = "int"
    FLOAT = "float"
    BOOL = "bool"
    DATETIME = "datetime"
    REF = "ref"
    ENUM = "enum"
    SET = "set"
    MAP = "map"
    RECORD = "record"
    VOID = "void"


@dataclass(frozen=True, slots=True)
class WireType:
    """A XenAPI type; `name` is the class of a ref or record, or the enum's name."""

    kind: Kind
    name: str = ""
    item: "WireType | None" = None
    key: "WireType | None" = None
    enum: type[StrEnum] | None = None

    def __str__(self) -> str:
        match self.kind:
            case Kind.REF:
                return f"{self.name} ref"
            case Kind.RECORD:
                return f"{self.name} record"
            case Kind.ENUM:
                return f"enum {self.name}"
            case Kind.SET:
                return f"{self.item} set"
            case Kind.MAP:
                return f"({self.key} -> {self.item}) map"
            case _:
                return self.kind.value


STRING: Final = WireType(Kind.STRING)
INT: Final = WireType(Kind.INT)
FLOAT: Final = WireType(Kind.FLOAT)
BOOL: Final = WireType(Kind.BOOL)
DATETIME: Final = WireType(Kind.DATETIME)
VOID: Final = WireType(Kind.VOID)

REF_CLASSES: Final[Mapping[object, str]] = {
    refs.VmRef: "VM",
    refs.HostRef: "host",
    refs.TaskRef: "task",
    refs.PoolRef: "pool",
    refs.SessionRef: "session",
    refs.VmMetricsRef: "VM_metrics",
    refs.VmGuestMetricsRef: "VM_guest_metrics",
    refs.HostMetricsRef: "host_metrics",
    refs.HostCpuRef: "host_cpu",
    refs.ConsoleRef: "console",
    refs.VdiRef: "VDI",
    refs.VbdRef: "VBD",
    refs.VifRef: "VIF",
    refs.SrRef: "SR",
    refs.PbdRef: "PBD",
    refs.NetworkRef: "network",
    refs.PifRef: "PIF",
    refs.VlanRef: "VLAN",
    refs.BondRef: "Bond",
    refs.PifMetricsRef: "PIF_metrics",
    refs.SmRef: "SM",
    refs.CertificateRef: "Certificate",
    refs.RoleRef: "role",
    refs.VtpmRef: "VTPM",
    refs.PusbRef: "PUSB",
    refs.UsbGroupRef: "USB_group",
    refs.VusbRef: "VUSB",
    refs.CrashdumpRef: "crashdump",
    refs.VmGroupRef: "VM_group",
    refs.VmssRef: "VMSS",
    refs.VmBackupRef: "VM_backup",
    refs.MessageRef: "message",
    refs.UserRef: "user",
    refs.SubjectRef: "subject",
    refs.ForeignRef: "",
}

# XenAPI's names of enumerations, where they are not those of their classes: VbdMode is vbd_mode.
ENUM_NAMES: Final[Mapping[str, str]] = {
    "PowerState": "vm_power_state",
    "UefiMode": "vm_uefi_mode",
    "VmOperation": "vm_operations",
    "HostOperation": "host_allowed_operations",
    "TaskStatus": "task_status_type",
    "TaskOperation": "task_allowed_operations",
    "NetworkOperation": "network_operations",
    "VifOperation": "vif_operations",
    "StorageOperation": "storage_operations",
    "VdiOperation": "vdi_operations",
    "VbdOperation": "vbd_operations",
    "VtpmOperation": "vtpm_operations",
    "VusbOperation": "vusb_operations",
    "MessageClass": "cls",
}

_SCALARS: Final[Mapping[object, WireType]] = {
    str: STRING,
    int: INT,
    float: FLOAT,
    bool: BOOL,
    datetime: DATETIME,
    type(None): VOID,
}


def wire_type(annotation: Any) -> WireType:  # noqa: PLR0911 - one return a case
    """Return the XenAPI type of a Python annotation."""
    if annotation in _SCALARS:
        return _SCALARS[annotation]
    if annotation in REF_CLASSES:
        return WireType(Kind.REF, REF_CLASSES[annotation])
    if isinstance(annotation, type) and issubclass(annotation, StrEnum):
        usual = re.sub(r"\B(?=[A-Z])", "_", annotation.__name__).lower()
        return WireType(Kind.ENUM, ENUM_NAMES.get(annotation.__name__, usual), enum=annotation)
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        return wire_type(arguments[0])
    if origin in {tuple, list}:
        return WireType(Kind.SET, item=wire_type(arguments[0]))
    if origin in {dict, Mapping}:
        return WireType(Kind.MAP, key=wire_type(arguments[0]), item=wire_type(arguments[1]))
    if origin in {Union, types.UnionType}:
        return wire_type(arguments[0])
    raise TypeError(f"no wire type for {annotation!r}")


def record_of(class_name: str) -> WireType:
    """Return the type of a class's record."""
    return WireType(Kind.RECORD, class_name)


def set_of(item: WireType) -> WireType:
    """Return the type of a set."""
    return WireType(Kind.SET, item=item)


def ref_to(class_name: str) -> WireType:
    """Return the type of a reference to an object of a class."""
    return WireType(Kind.REF, class_name)


def map_of(key: WireType, item: WireType) -> WireType:
    """Return the type of a map."""
    return WireType(Kind.MAP, key=key, item=item)


MANDATORY: Final = object()


@dataclass(frozen=True, slots=True, kw_only=True)
class Field:
    """One field of a class.

    Its value comes from `path` (attributes, starting at the record), from `derive` (a pure function of pool and record), or,
    if neither is set, is always the default: a field of current XenAPI that has no meaning on libvirt.
    """

    name: str
    type: WireType
    qualifier: Qualifier
    doc: str
    default: Any = MANDATORY
    is_deprecated: bool = False
    role: Role | None = None
    range: Range | None = None
    keys: KeyRules | None = dataclasses.field(default=None, hash=False)
    path: tuple[str, ...] = ()
    derive: Callable[[Any, Any], Any] | None = None


def fields_of(record: type, *, under: str = "") -> tuple[Field, ...]:
    """Return the fields that a record's annotations declare; attributes without a Spec are internal."""
    hints = get_type_hints(record, include_extras=True)
    found = []
    for attribute in _attributes(record):
        annotation = hints[attribute.name]
        spec = _metadata(annotation, Spec)
        if spec is None:
            continue
        found.append(
            Field(
                name=attribute.name,
                type=wire_type(annotation),
                qualifier=spec.qualifier,
                doc=spec.doc,
                default=_default_of(attribute),
                is_deprecated=spec.is_deprecated,
                role=spec.role,
                range=spec.range,
                keys=spec.keys,
                path=(under, attribute.name) if under else (attribute.name,),
            )
        )
    return tuple(found)


def _attributes(record: type) -> tuple[Any, ...]:
    """Return the attributes of a record or request: records are Structs, as they are copied often, others dataclasses."""
    if issubclass(record, Struct):
        return structs.fields(record)
    return dataclasses.fields(cast("Any", record))


def _default_of(attribute: Any) -> Any:
    nothing = (dataclasses.MISSING, NODEFAULT)
    if attribute.default not in nothing:
        return attribute.default
    if attribute.default_factory not in nothing:
        return attribute.default_factory()
    return MANDATORY


def derived(name: str, annotation: Any, doc: str, derive: Callable[[Any, Any], Any]) -> Field:
    """Declare a field that is computed from the pool and never stored."""
    return Field(
        name=name, type=wire_type(annotation), qualifier=Qualifier.RUNTIME, doc=doc, derive=derive
    )


def operations_allowed(derive: Callable[[Any, Any], Any]) -> Field:
    """Declare a class's allowed_operations, of the type that `derive` returns."""
    doc = "list of the operations allowed in this state"
    return derived("allowed_operations", get_type_hints(derive)["return"], doc, derive)


def operations_under_way(derive: Callable[[Any, Any], Any]) -> Field:
    """Declare a class's current_operations, of the type that `derive` returns."""
    doc = "links each of the running tasks using this object to the nature of the task"
    return derived("current_operations", get_type_hints(derive)["return"], doc, derive)


def inert(name: str, annotation: Any, default: Any, *, is_constructor: bool = False) -> Field:
    """Declare a field of current XenAPI that always has its default here."""
    return Field(
        name=name,
        type=wire_type(annotation),
        qualifier=Qualifier.CONSTRUCTOR if is_constructor else Qualifier.RUNTIME,
        doc="Present for clients of today's XenAPI; has no meaning here.",
        default=default,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Parameter:
    """One parameter of a message; mandatory unless it has a default."""

    name: str
    type: WireType
    default: Any = MANDATORY
    range: Range | None = None


class MessageKind(StrEnum):
    """How a message is answered."""

    QUERY = "query"  # from the state, at once
    COMMAND = "command"  # by events, at once
    OPERATION = "operation"  # by events, and later by a host: there is a task
    SHELL = "shell"  # by the API's shell, from what is not in the log: sessions, hosts, masters


@dataclass(frozen=True, slots=True, kw_only=True)
class Message:
    """One message of a class.

    `request` is the dataclass of its parameters. `decide(pool, request, context)` returns the events of a command, and
    `result(pool, request, context)` its value, which must be the same before and after; `answer(pool, request)` returns the
    value of a query. `key_roles`: the roles that single keys of a map need, where that is not `role`. `waits`: it waits
    for conflicting operations instead of failing (XenAPI reference 1.0, point 4). `reaches_hosts`: the answer waits until
    the hosts know which guests the pool may start elsewhere from now on. `asks_hosts`: once the pool's state allows it, the
    shell asks hosts, too, unless it is called by its Async form. `errors` lists only errors that neither `decide`
    nor `answer` raises, because a host or the API's shell reports them; the docs find the others in the code.
    `has_async`: there is an Async form, as of all messages but those of session and event, task.create, those that follow
    from fields, and those about secrets.
    """

    name: str
    doc: str
    kind: MessageKind
    parameters: tuple[Parameter, ...]
    returns: WireType = VOID
    role: Role = Role.READ_ONLY
    key_roles: Mapping[str, Role] = dataclasses.field(default_factory=dict)
    errors: tuple[str, ...] = ()
    operation: VmOperation | VifOperation | VbdOperation | None = None
    request: type | None = None
    decide: Callable[[Any, Any, Any], list[Any]] | None = None
    answer: Callable[[Any, Any], Any] | None = None
    result: Callable[[Any, Any, Any], Any] | None = None
    waits: bool = False
    reaches_hosts: bool = False
    asks_hosts: bool = False
    has_async: bool = True
    is_hidden: bool = False

    @property
    def least_role(self) -> Role:
        """The role without which it is refused, whatever its parameters are."""
        return min((self.role, *self.key_roles.values()), key=tuple(Role).index)


def parameters_of(request: type) -> tuple[Parameter, ...]:
    """Return the parameters that a request's annotations declare, in order."""
    hints = get_type_hints(request, include_extras=True)
    return tuple(
        Parameter(
            name=attribute.name,
            type=_metadata(hints[attribute.name], WireType) or wire_type(hints[attribute.name]),
            default=_default_of(attribute),
            range=_metadata(hints[attribute.name], Range),
        )
        for attribute in dataclasses.fields(request)
    )


def _metadata(annotation: Any, kind: type[Metadata]) -> Metadata | None:
    """Return the annotation's first metadata item of this type."""
    return next((x for x in getattr(annotation, "__metadata__", ()) if isinstance(x, kind)), None)


Decider = Callable[[Any, Any, Any], list[Any]]


# Whatever changes something names its role: only a query may be left to everybody by default.
def command(request: type, decide: Decider, *, role: Role, **row: Any) -> Message:
    """Declare a message that is answered by events at once."""
    return _message(MessageKind.COMMAND, request, decide=decide, role=role, **row)


def operation(request: type, decide: Decider, *, role: Role, **row: Any) -> Message:
    """Declare a message that a host carries out: it has a task, and waits for conflicting operations.

    Without a name it is called like its operation.
    """
    return _message(MessageKind.OPERATION, request, decide=decide, waits=True, role=role, **row)


def query(request: type, answer: Callable[[Any, Any], Any], **row: Any) -> Message:
    """Declare a message that is answered from the state."""
    return _message(MessageKind.QUERY, request, answer=answer, **row)


def shell_call(request: type, *, name: str, role: Role, **row: Any) -> Message:
    """Declare a message that the API's shell answers: the pool's state does not contain what it is about."""
    return _message(MessageKind.SHELL, request, name=name, role=role, **row)


def secret_call(request: type, *, name: str, role: Role, **row: Any) -> Message:
    """Declare such a message whose parameters or result are secrets: it has no Async form, as the log holds all tasks."""
    return shell_call(request, name=name, role=role, has_async=False, **row)


def _message(kind: MessageKind, request: type, **row: Any) -> Message:
    row.setdefault("doc", " ".join((request.__doc__ or "").split()))
    if "name" not in row:
        row["name"] = row["operation"].value
    return Message(kind=kind, request=request, parameters=parameters_of(request), **row)


@dataclass(frozen=True, slots=True, kw_only=True)
class ClassModel:
    """One XenAPI class: its fields, its messages, and the role needed to set its fields.

    `constants` returns objects that every pool has alike, by reference: they are not in the log, and never change.
    `bytes_max` is how much clients may give of one object, and `count_max` how many there may be (sizes.py).
    """

    name: str
    doc: str
    fields: tuple[Field, ...]
    messages: tuple[Message, ...] = ()
    has_get_all: bool = True
    write_role: Role = Role.POOL_OPERATOR
    constants: Callable[[], Mapping[str, Any]] | None = None
    bytes_max: int = OBJECT_BYTES_MAX
    count_max: int = OBJECTS_MAX

    def field(self, name: str) -> Field | None:
        """Return the field with this name, or None."""
        return next((field for field in self.fields if field.name == name), None)
