"""The API's data model: declarations of classes, fields and methods.

Accessors, marshalling, parameter checks, roles, CLI verbs, the API reference and
`system.listMethods` are all derived from this model. A field is declared once, as an annotation on
its record. An API method (a "message" in XenAPI's terms) is declared next to the function that
decides it.

Nothing here depends on a particular class. Names and types are those of XenAPI
(docs/reference/xenapi.md#fields).

Annotations are evaluated at run time, so their imports must stay out of `TYPE_CHECKING` blocks.
Fields of xapi that mean nothing on libvirt are `inert`, so clients that expect them work.
"""

import dataclasses
import re
import types
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import Annotated, Any, Final, Union, cast, get_args, get_origin, get_type_hints

import msgspec
from msgspec import NODEFAULT, Struct, structs

from pool_master.core.schema.sizes import OBJECT_BYTES_MAX, OBJECTS_MAX
from shared.hardware.key_rules import KeyRules
from shared.limits.ranges import Range
from shared.xenapi import refs
from shared.xenapi.enums import Role, VbdOperation, VifOperation, VmOperation

EMPTY_MAP: Final[dict[Any, Any]] = {}  # Shared by all records; never modify it.
# Makes EMPTY_MAP the default value of a record's attribute.
NO_ENTRIES: Final[Any] = msgspec.field(default_factory=lambda: EMPTY_MAP)

StringMap = dict[str, str]


class Qualifier(StrEnum):
    """The XenAPI field qualifier: writable, set at creation, or maintained by the pool."""

    RW = "RW"
    CONSTRUCTOR = "RO/constructor"
    RUNTIME = "RO/runtime"


@dataclass(frozen=True, slots=True)
class Spec:
    """The annotation that exposes a record's attribute as a field of the API.

    Attributes:
        doc: the field's description in the API reference.
        role: the lowest role that may change the field, if that is not its class's `write_role`.
        range: the valid range of a number, enforced by ranges.py.
        keys: the rules for the values in a string map, enforced by ranges.py.
    """

    qualifier: Qualifier
    doc: str
    is_deprecated: bool = False
    role: Role | None = None
    range: Range | None = None
    keys: KeyRules | None = dataclasses.field(default=None, hash=False)


def rw(doc: str, **more: Any) -> Spec:
    """Declare a field that clients can set at any time. `more` are further `Spec` attributes."""
    return Spec(Qualifier.RW, doc, **more)


def constructor(doc: str, **more: Any) -> Spec:
    """Declare a field that clients pass to `create`. `more` are further `Spec` attributes."""
    return Spec(Qualifier.CONSTRUCTOR, doc, **more)


def runtime(doc: str, **more: Any) -> Spec:
    """Declare a field that the pool maintains. `more` are further `Spec` attributes."""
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
    """A XenAPI type.

    Attributes:
        name: the class of a reference or record, or the name of an enum.
        item: the type of a set's items or a map's values.
        key: the type of a map's keys.
        enum: the Python class of an enum.
    """

    kind: Kind
    name: str = ""
    item: WireType | None = None
    key: WireType | None = None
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
    refs.PciRef: "PCI",
    refs.PciGroupRef: "PCI_group",
    refs.CrashdumpRef: "crashdump",
    refs.VmGroupRef: "VM_group",
    refs.SecurityGroupRef: "security_group",
    refs.VmssRef: "VMSS",
    refs.VmBackupRef: "VM_backup",
    refs.MessageRef: "message",
    refs.UserRef: "user",
    refs.SubjectRef: "subject",
    refs.ForeignRef: "",
}

# The XenAPI names of enums, where they are not the class name in snake case (VbdMode is vbd_mode).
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


def wire_type(annotation: Any) -> WireType:  # noqa: PLR0911 - one return per case
    """Return the XenAPI type of a Python annotation.

    A union has the type of its first member. Raises TypeError if the annotation has no XenAPI type.
    """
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
    """One field of an API class.

    Its value is read through `path` (a chain of attributes, starting at the record), or computed by
    `derive` (a pure function of the pool and the record). If neither is set, the value is always
    `default`, for a field of current XenAPI that has no meaning on libvirt. If both are set,
    clients read the computed value, and setters change the stored one (`with_views`).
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
    """Return the API fields that a record type declares. Attributes without a `Spec` are internal.

    `under` is the attribute in which the record is nested within its object, such as "config".
    """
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
    """Return the attributes of a Struct (records, which are copied often) or a dataclass."""
    if issubclass(record, Struct):
        return structs.fields(record)
    return dataclasses.fields(cast("Any", record))


def _default_of(attribute: Any) -> Any:
    unset = (dataclasses.MISSING, NODEFAULT)
    if attribute.default not in unset:
        return attribute.default
    if attribute.default_factory not in unset:
        return attribute.default_factory()
    return MANDATORY


def derived(name: str, annotation: Any, doc: str, derive: Callable[[Any, Any], Any]) -> Field:
    """Declare a field that `derive(pool, record)` computes on demand, and that is never stored."""
    return Field(
        name=name, type=wire_type(annotation), qualifier=Qualifier.RUNTIME, doc=doc, derive=derive
    )


def with_views(fields: tuple[Field, ...], **views: Callable[[Any, Any], Any]) -> tuple[Field, ...]:
    """Return stored `fields`, of which clients read the named ones as `view(pool, record)`.

    Decisions, events and host commands use the stored value
    (docs/design/api.md#xenservers-clients).
    """
    assert views.keys() <= {field.name for field in fields}
    return tuple(dataclasses.replace(field, derive=views.get(field.name)) for field in fields)


def allowed_operations_field(derive: Callable[[Any, Any], Any]) -> Field:
    """Declare a class's `allowed_operations` field, with the return type of `derive`."""
    doc = "list of the operations allowed in this state"
    return derived("allowed_operations", get_type_hints(derive)["return"], doc, derive)


def current_operations_field(derive: Callable[[Any, Any], Any]) -> Field:
    """Declare a class's `current_operations` field, with the return type of `derive`."""
    doc = "links each of the running tasks using this object to the nature of the task"
    return derived("current_operations", get_type_hints(derive)["return"], doc, derive)


def inert(name: str, annotation: Any, default: Any, *, is_constructor: bool = False) -> Field:
    """Declare a field that exists only for XenAPI compatibility, and always has its default."""
    return Field(
        name=name,
        type=wire_type(annotation),
        qualifier=Qualifier.CONSTRUCTOR if is_constructor else Qualifier.RUNTIME,
        doc="Present for compatibility with current XenAPI clients; has no effect.",
        default=default,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Parameter:
    """One parameter of an API method; mandatory unless it has a default."""

    name: str
    type: WireType
    default: Any = MANDATORY
    range: Range | None = None


class MethodKind(StrEnum):
    """How the master executes an API method."""

    QUERY = "query"  # reads the state, and returns immediately
    COMMAND = "command"  # appends events, and returns immediately
    OPERATION = "operation"  # appends events, then a host executes it under a task
    SHELL = "shell"  # the shell uses data outside the log: sessions, hosts, masters


class Audit(StrEnum):
    """The kind of access that the audit log records for an API method or a route.

    This determines the event that is recorded for it (core/log/access_events.py).
    """

    NOTHING = "nothing"
    OWN_EVENT = "own event"  # the handler writes a more specific event before it responds
    GUEST_DATA = "guest data"  # DataRead
    SECRET = "secret"  # noqa: S105 - SecretRead
    HOST_LOGS = "host logs"  # HostLogsRead
    AUDIT_LOG = "audit log"  # AuditLogRead
    ACTION = "action"  # ActionRequested: a change outside the pool's state


@dataclass(frozen=True, slots=True, kw_only=True)
class ApiMethod:
    """The declaration of one API method, which XenAPI calls a message.

    Attributes:
        key_roles: the roles that individual keys of a map require, where they differ from `role`.
        errors: only the errors that a host or the API's shell reports. The documentation generator
            takes the others from docs/errors.txt, which lists the errors that tests have observed.
        request: the dataclass of the parameters.
        decide: `decide(pool, request, context)` returns the events of a command or operation.
        evaluate: `evaluate(pool, request)` returns the value of a query.
        result: `result(pool, request, context)` returns the value of a command. It must be the same
            before and after the events are applied.
        waits: the method waits for conflicting operations instead of failing.
        reaches_hosts: the response is delayed until the hosts know which guests the pool may
            restart elsewhere from now on.
        queries_hosts: if the pool's state permits the call, the shell also checks it with the hosts,
            except in the Async form.
        has_steps: `evaluate` returns `Steps`, between which the pool may change.
        has_async: the method has an Async form. Most do. The exceptions include the methods of
            `session` and `event`, field accessors, and methods that return a task or handle secrets.
        audit: what is recorded for a call. Only a method of kind SHELL can disclose anything but
            the pool's state.
    """

    name: str
    doc: str
    kind: MethodKind
    parameters: tuple[Parameter, ...]
    returns: WireType = VOID
    role: Role = Role.READ_ONLY
    key_roles: Mapping[str, Role] = dataclasses.field(default_factory=dict)
    errors: tuple[str, ...] = ()
    operation: VmOperation | VifOperation | VbdOperation | None = None
    request: type | None = None
    decide: Callable[[Any, Any, Any], list[Any]] | None = None
    evaluate: Callable[[Any, Any], Any] | None = None
    result: Callable[[Any, Any, Any], Any] | None = None
    waits: bool = False
    reaches_hosts: bool = False
    queries_hosts: bool = False
    has_async: bool = True
    has_steps: bool = False
    is_hidden: bool = False
    audit: Audit = Audit.NOTHING

    @property
    def least_role(self) -> Role:
        """The lowest role that may call the method with at least some parameters."""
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


def _metadata[Metadata](annotation: Any, kind: type[Metadata]) -> Metadata | None:
    """Return the annotation's first metadata item of this type, or None."""
    return next((x for x in getattr(annotation, "__metadata__", ()) if isinstance(x, kind)), None)


Decider = Callable[[Any, Any, Any], list[Any]]


# Every method that changes state must name its role. Only queries default to read-only access.
def command(request: type, decide: Decider, *, role: Role, **attributes: Any) -> ApiMethod:
    """Declare an API method that completes as soon as its events are in the log.

    `attributes` are further `ApiMethod` attributes, as in the other declaring functions.
    """
    return _declare_method(MethodKind.COMMAND, request, decide=decide, role=role, **attributes)


def operation(request: type, decide: Decider, *, role: Role, **attributes: Any) -> ApiMethod:
    """Declare an API method that a host executes under a task, after conflicting operations end.

    Its name defaults to the value of its `operation` attribute.
    """
    return _declare_method(
        MethodKind.OPERATION, request, decide=decide, waits=True, role=role, **attributes
    )


def query(request: type, evaluate: Callable[[Any, Any], Any], **attributes: Any) -> ApiMethod:
    """Declare a read-only API method whose result `evaluate` computes from the pool's state."""
    return _declare_method(MethodKind.QUERY, request, evaluate=evaluate, **attributes)


def shell_call(request: type, *, name: str, role: Role, **attributes: Any) -> ApiMethod:
    """Declare an API method that the API's shell handles, using data outside the pool's state."""
    return _declare_method(MethodKind.SHELL, request, name=name, role=role, **attributes)


def secret_call(
    request: type, *, name: str, role: Role, audit: Audit, **attributes: Any
) -> ApiMethod:
    """Declare a shell method whose parameters or result are secret.

    It has no Async form, because tasks are stored in the event log. `audit` has no default, so
    that no disclosure goes unrecorded by omission.
    """
    return shell_call(request, name=name, role=role, audit=audit, has_async=False, **attributes)


def _declare_method(kind: MethodKind, request: type, **attributes: Any) -> ApiMethod:
    attributes.setdefault("doc", " ".join((request.__doc__ or "").split()))
    if "name" not in attributes:
        attributes["name"] = attributes["operation"].value
    return ApiMethod(kind=kind, request=request, parameters=parameters_of(request), **attributes)


@dataclass(frozen=True, slots=True, kw_only=True)
class ClassModel:
    """One XenAPI class: its fields, methods and limits.

    Attributes:
        write_role: the default role required to set its fields.
        constants: returns, by reference, the objects that are the same in every pool. They are not
            in the log, and never change.
        bytes_max: the limit on the client-supplied data of one object (sizes.py).
        count_max: the limit on the number of objects.
    """

    name: str
    doc: str
    fields: tuple[Field, ...]
    methods: tuple[ApiMethod, ...] = ()
    has_get_all: bool = True
    write_role: Role = Role.POOL_OPERATOR
    constants: Callable[[], Mapping[str, Any]] | None = None
    bytes_max: int = OBJECT_BYTES_MAX
    count_max: int = OBJECTS_MAX

    def field(self, name: str) -> Field | None:
        """Return the field with this name, or None."""
        return next((field for field in self.fields if field.name == name), None)
