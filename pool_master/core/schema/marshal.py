"""Converts values to and from the wire, by the types of the datamodel.

Rules: everything here is derived from a field's or a parameter's type; a value of the wrong type is refused by name; nulls,
missing members and ints as strings are accepted in the forms that existing clients send (XenAPI reference 4.1).
"""

import functools
import math
from collections.abc import Callable, Iterable, Sized
from datetime import UTC, datetime
from typing import Any, Final, get_type_hints

from pool_master.core.schema.datamodel import MANDATORY, ClassModel, Field, Kind, WireType
from pool_master.core.schema.sizes import MEMBERS_MAX, NAME_BYTES_MAX, NAMES, VALUE_BYTES_MAX
from shared.protocol.codec import encode
from shared.protocol.ranges import clamp_time
from shared.xenapi.errors import FieldTypeError, InvalidValue, ValueNotSupported
from shared.xenapi.refs import NULL

# About 10 KiB each, with its encoded form.
RECORDS_KEPT_MAX: Final = 30_000
RecordBuilder = Callable[[Any, Any], dict[str, Any]]
KeptRecordBuilder = Callable[[Any, Any], "WireRecord"]
INT64: Final = range(-(2**63), 2**63)


def record_builder(fields: Iterable[Field]) -> RecordBuilder:
    """Return a function (pool, record) -> wire record, compiled from the class's fields because it is called very often."""
    namespace: dict[str, Any] = {}
    items = [
        f"{field.name!r}: {_expression(field, f'_{number}', namespace)}"
        for number, field in enumerate(fields)
    ]
    builder: RecordBuilder = _compiled("{" + ",\n".join(items) + "}", "record", namespace)
    return builder


def column_builder(field: Field) -> Callable[[Any, Iterable[Any]], list[Any]]:
    """Return a function (pool, records) -> the field of each as it goes on the wire."""
    namespace: dict[str, Any] = {}
    values = f"[{_expression(field, '_', namespace)} for record in records]"
    builder: Callable[[Any, Iterable[Any]], list[Any]] = _compiled(values, "records", namespace)
    return builder


def _compiled(source: str, parameter: str, namespace: dict[str, Any]) -> Any:
    source = f"def build(pool, {parameter}):\n return {source}"
    exec(source, namespace)  # noqa: S102 - the source is made of the datamodel's own names
    return namespace["build"]


def _expression(field: Field, name: str, namespace: dict[str, Any]) -> str:
    """Return what gives the field of `record`; `name` stands for what it needs in the namespace."""
    if field.derive is not None:
        namespace[name] = field.derive
        return _plain(f"{name}(pool, record)", field.type)
    if field.path:
        return _plain("record." + ".".join(field.path), field.type)
    namespace[name] = to_wire(field.default, field.type)
    return name


class WireRecord(dict[str, Any]):
    """A record as it goes on the wire. It is kept until its object changes, so nobody may change it.

    `json` is its encoded form, once it has been sent as that.
    """

    __slots__ = ("_parts", "json")

    def __init__(self, members: dict[str, Any]) -> None:
        super().__init__(members)
        self.json: bytes | None = None
        self._parts: tuple[tuple[tuple[str, ...], WireRecord], ...] = ()

    def only(self, names: tuple[str, ...]) -> "WireRecord":
        """Return the record with only these fields. The last two parts are kept: clients of one kind ask for the same."""
        for kept, part in self._parts:
            if kept == names:
                return part
        part = WireRecord({name: self[name] for name in names if name in self})
        self._parts = (*self._parts[-1:], (names, part))
        return part


def kept_record_builder(fields: Iterable[Field]) -> KeptRecordBuilder:
    """Return a function as `record_builder` does, which builds the record of a pool's object only after a change of it.

    Every event names the objects whose records it changes, for event.from (I10): what it does not name is still true.
    """
    build = record_builder(fields)

    def kept(pool: Any, record: Any) -> WireRecord:
        found: WireRecord | None = pool.wire_records.get(record.ref)
        if found is None:
            found = WireRecord(build(pool, record))
            # A fork, in which changes are tried out, has no stamps.
            if record.ref in pool.stamps and len(pool.wire_records) < RECORDS_KEPT_MAX:
                pool.wire_records[record.ref] = found
        return found

    return kept


def _plain(expression: str, wire_type: WireType) -> str:  # noqa: PLR0911 - one return a case
    # An enum's `value` is a property, ten times slower than the attribute behind it, and a record reads it 18 times.
    match wire_type:
        case WireType(kind=Kind.ENUM):
            return f"{expression}._value_"
        case WireType(kind=Kind.SET, item=WireType(kind=Kind.ENUM)):
            return f"[item._value_ for item in {expression}]"
        case WireType(kind=Kind.SET):
            return f"list({expression})"
        case WireType(kind=Kind.MAP, key=WireType(kind=Kind.ENUM)):
            return f"{{key._value_: value for key, value in {expression}.items()}}"
        case WireType(kind=Kind.MAP, key=WireType(kind=Kind.INT), item=item):
            value = _plain("value", _of(item))
            return f"{{str(key): {value} for key, value in {expression}.items()}}"
        case WireType(kind=Kind.MAP, item=WireType(kind=Kind.ENUM)):
            return f"{{key: value._value_ for key, value in {expression}.items()}}"
        case _:
            return expression


def field_value(pool: Any, record: Any, field: Field) -> Any:
    """Return one field of a record as it goes on the wire."""
    if field.derive is not None:
        return to_wire(field.derive(pool, record), field.type)
    value: Any = field.default
    if field.path:
        value = functools.reduce(getattr, field.path, record)
    return to_wire(value, field.type)


def to_wire(value: Any, wire_type: WireType) -> Any:
    """Return a value as it goes on the wire."""
    match wire_type.kind:
        case Kind.ENUM:
            return str(value.value)
        case Kind.SET:
            return [to_wire(item, _of(wire_type.item)) for item in value]
        case Kind.MAP:
            item = _of(wire_type.item)
            return {str(key): to_wire(kept, item) for key, kept in value.items()}
        case Kind.VOID:
            return None
        case _:
            return value


def _of(wire_type: WireType | None) -> WireType:
    assert wire_type is not None
    return wire_type


def from_wire(value: Any, wire_type: WireType, name: str) -> Any:  # noqa: PLR0911 - one return a case
    """Return a client's value as a plain value of the type: enums checked, refs and ints normalised.

    Raises:
        FieldTypeError: the wrong type.
        InvalidValue: not a member of the enum, or an int beyond 64 bits.
    """
    match wire_type.kind:
        case Kind.STRING:
            return _expect(value, str, name)
        case Kind.REF:
            return _expect(value, str, name) or NULL
        case Kind.INT:
            return _int(value, name)
        case Kind.FLOAT:
            return _float(value, name)
        case Kind.BOOL:
            return _bool(value, name)
        case Kind.DATETIME:
            return _datetime(value, name)
        case Kind.ENUM:
            return _enum(value, wire_type, name)
        case Kind.SET:
            items = _expect(value, list, name)
            return tuple(from_wire(item, _of(wire_type.item), name) for item in items)
        case Kind.MAP | Kind.RECORD:
            return _map(value, wire_type, name)
        case Kind.VOID:
            return None


def assert_storable(value: Any, name: str) -> None:
    """Check the size of what a field is to hold; called for what clients give, and for what they add to.

    Raises:
        ValueNotSupported: it is too large.
    """
    if not isinstance(value, str) and isinstance(value, Sized) and len(value) > MEMBERS_MAX:
        raise ValueNotSupported(name, f"{len(value)} members", f"{MEMBERS_MAX} are the most")
    most = NAME_BYTES_MAX if name in NAMES else VALUE_BYTES_MAX
    assert_size(name, len(encode(value)), most)


def assert_size(name: str, size: int, most: int) -> None:
    """Check the size of something (bytes).

    Raises:
        ValueNotSupported: it is too large.
    """
    if size > most:
        raise ValueNotSupported(name, f"{size} bytes long", f"{most} are the most")


def _expect(value: Any, expected: type, name: str) -> Any:
    if not isinstance(value, expected):
        raise FieldTypeError(name)
    if isinstance(value, str):
        _check_text(value, name)
    return value


def _check_text(value: str, name: str) -> None:
    try:
        value.encode()
    except UnicodeEncodeError:
        raise InvalidValue(name, value.encode("ascii", "backslashreplace").decode()) from None


def _int(value: Any, name: str) -> int:
    if isinstance(value, str) and len(value) <= 20:
        try:
            value = int(value)
        except ValueError:
            raise FieldTypeError(name) from None
    if isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
        value = int(value)
    # JSON numbers beyond 64 bits arrive as floats; converted back to integers they would differ.
    is_beyond = isinstance(value, float) and value.is_integer() and abs(value) >= INT64.stop
    if is_beyond or isinstance(value, str) or (isinstance(value, int) and value not in INT64):
        raise InvalidValue(name, str(value)[:40])
    if isinstance(value, bool) or not isinstance(value, int):
        raise FieldTypeError(name)
    return value


def _float(value: Any, name: str) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        raise FieldTypeError(name)
    try:
        number = float(value)
    except (ValueError, OverflowError):
        raise FieldTypeError(name) from None
    if not math.isfinite(number):
        # Neither JSON nor XML-RPC can represent it, and it is not equal to itself in a replay.
        raise InvalidValue(name, value)
    return number


def _bool(value: Any, name: str) -> bool:
    if isinstance(value, bool):
        return value
    if isinstance(value, str) and value in {"true", "false"}:
        return value == "true"
    raise FieldTypeError(name)


def _datetime(value: Any, name: str) -> datetime:
    if isinstance(value, str):
        try:
            value = datetime.fromisoformat(value)
        except ValueError:
            raise FieldTypeError(name) from None
    if not isinstance(value, datetime):
        raise FieldTypeError(name)
    return clamp_time(value if value.tzinfo else value.replace(tzinfo=UTC))


def _enum(value: Any, wire_type: WireType, name: str) -> Any:
    assert wire_type.enum is not None
    try:
        return wire_type.enum(_expect(value, str, name))
    except ValueError:
        raise InvalidValue(name, value) from None


def _map(value: Any, wire_type: WireType, name: str) -> Any:
    members = _expect(value, dict, name)
    if wire_type.kind is Kind.RECORD:
        return members
    key, item = _of(wire_type.key), _of(wire_type.item)
    return {from_wire(k, key, name): from_wire(v, item, f"{name}:{k}") for k, v in members.items()}


@functools.cache
def constructor_type(request: type, parameter: str) -> Any:
    """Return the type of a request's record parameter."""
    return get_type_hints(request)[parameter]


def constructor_value(model: ClassModel, record_type: Any, members: Any) -> Any:
    """Return a record that a client sent as a value of `record_type`.

    Raises:
        InvalidValue: a mandatory member is missing.
    """
    return record_type(**constructor_values(model, record_type.__struct_fields__, members))


def constructor_values(model: ClassModel, names: tuple[str, ...], members: Any) -> dict[str, Any]:
    """Return the constructor's members of a record that a client sent; missing ones are left to their defaults.

    Raises:
        InvalidValue: a mandatory member is missing.
        ValueNotSupported: a member is too large, or all together are.
    """
    values: dict[str, Any] = {}
    for name in names:
        field = model.field(name)
        assert field is not None
        if name in members:
            values[name] = from_wire(members[name], field.type, name)
            assert_storable(values[name], name)
        elif field.default is MANDATORY:
            raise InvalidValue(name, "(missing)")
    assert_size(model.name, len(encode(values)), model.bytes_max)
    return values
