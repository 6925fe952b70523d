"""Converts values to and from the XenAPI wire format, according to the data model's types.

A value of the wrong type is refused with an error that names its field or parameter. Null
references, missing members and integers sent as strings are accepted in the forms that existing
clients use (docs/reference/xenapi.md#encodings).
"""

import functools
import math
from collections.abc import Callable, Iterable, Sized
from datetime import UTC, datetime
from typing import Any, Final, get_type_hints

from pool_master.core.schema.datamodel import (
    MANDATORY,
    ClassModel,
    Field,
    Kind,
    Qualifier,
    WireType,
)
from pool_master.core.schema.default_records import IMPLIED_ENTRIES
from pool_master.core.schema.sizes import (
    ARGUMENT_MEMBERS_MAX,
    MEMBERS_MAX,
    NAME_BYTES_MAX,
    NAME_FIELDS,
    VALUE_BYTES_MAX,
)
from shared.limits.ranges import clamp_time
from shared.protocol.codec import encode
from shared.xenapi.errors import FieldTypeError, InvalidValue, ValueNotSupported
from shared.xenapi.refs import NULL
from shared.xenapi.wording import format_sizes

# Each cached record takes up to about 12 KiB, including its encoded form.
CACHED_RECORDS_MAX: Final = 10_000
RecordBuilder = Callable[[Any, Any], dict[str, Any]]
CachedRecordBuilder = Callable[[Any, Any], "WireRecord"]
INT64: Final = range(-(2**63), 2**63)


def record_builder(fields: Iterable[Field]) -> RecordBuilder:
    """Return a function `(pool, record)` that builds the wire record with these fields.

    The function is compiled from generated source, because it is called very often.
    """
    namespace: dict[str, Any] = {}
    items = [
        f"{field.name!r}: {_field_expression(field, f'_{number}', namespace)}"
        for number, field in enumerate(fields)
    ]
    builder: RecordBuilder = _compile("{" + ",\n".join(items) + "}", "record", namespace)
    return builder


def column_builder(field: Field) -> Callable[[Any, Iterable[Any]], list[Any]]:
    """Return a function `(pool, records)` that lists one field's wire value for each record."""
    namespace: dict[str, Any] = {}
    values = f"[{_field_expression(field, '_', namespace)} for record in records]"
    builder: Callable[[Any, Iterable[Any]], list[Any]] = _compile(values, "records", namespace)
    return builder


def _compile(source: str, parameter: str, namespace: dict[str, Any]) -> Any:
    source = f"def build(pool, {parameter}):\n return {source}"
    exec(source, namespace)  # noqa: S102 - the source contains only names from the data model
    return namespace["build"]


def _field_expression(field: Field, name: str, namespace: dict[str, Any]) -> str:
    """Return the Python source that computes the field's wire value from `pool` and `record`.

    A function or constant that the source needs is added to `namespace` as `name`.
    """
    if field.derive is not None:
        namespace[name] = field.derive
        return _wire_expression(f"{name}(pool, record)", field.type)
    if field.path:
        return _wire_expression("record." + ".".join(field.path), field.type)
    namespace[name] = to_wire(field.default, field.type)
    return name


class WireRecord(dict[str, Any]):
    """A record in wire format. It is cached until its object changes, and must not be modified.

    `json` caches its encoded form once it has been sent as JSON.
    """

    __slots__ = ("_parts", "json")

    def __init__(self, members: dict[str, Any]) -> None:
        super().__init__(members)
        self.json: bytes | None = None
        self._parts: tuple[tuple[tuple[str, ...], WireRecord], ...] = ()

    def select_fields(self, names: tuple[str, ...]) -> WireRecord:
        """Return a record with only the named fields.

        The last two selections are cached, because clients of one kind request the same fields.
        Unknown names are ignored.
        """
        for cached_names, part in self._parts:
            if cached_names == names:
                return part
        part = WireRecord({name: self[name] for name in names if name in self})
        self._parts = (*self._parts[-1:], (names, part))
        return part


def cached_record_builder(fields: Iterable[Field]) -> CachedRecordBuilder:
    """Return a function `(pool, record)` that builds and caches an object's wire record.

    The wire record has these `fields`, and is cached in the pool. Every event identifies the
    objects whose records it changes, for `event.from` (I10). The cached records of all other
    objects therefore stay valid. Nothing is added to the cache in a fork of the pool, or beyond
    CACHED_RECORDS_MAX records.
    """
    build = record_builder(fields)

    def build_cached(pool: Any, record: Any) -> WireRecord:
        cache = pool.wire_cache(record.ref)
        found: WireRecord | None = None if cache is None else cache.get(record.ref)
        if found is None:
            found = WireRecord(build(pool, record))
            if cache is not None and len(cache) < CACHED_RECORDS_MAX:
                cache[record.ref] = found
        return found

    return build_cached


def _wire_expression(expression: str, wire_type: WireType) -> str:  # noqa: PLR0911 - one return per case
    """Return the Python source that converts the value of `expression` to wire format."""
    # An enum's `value` property is ten times slower than the `_value_` attribute, and one record
    # reads 18 of them.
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
            value = _wire_expression("value", _require_type(item))
            return f"{{str(key): {value} for key, value in {expression}.items()}}"
        case WireType(kind=Kind.MAP, item=WireType(kind=Kind.ENUM)):
            return f"{{key: value._value_ for key, value in {expression}.items()}}"
        case _:
            return expression


def field_value(pool: Any, record: Any, field: Field) -> Any:
    """Return the value of one field of a record in wire format."""
    if field.derive is not None:
        return to_wire(field.derive(pool, record), field.type)
    value: Any = field.default
    if field.path:
        value = functools.reduce(getattr, field.path, record)
    return to_wire(value, field.type)


def to_wire(value: Any, wire_type: WireType) -> Any:
    """Convert a value of the given XenAPI type to wire format."""
    match wire_type.kind:
        case Kind.ENUM:
            return str(value.value)
        case Kind.SET:
            return [to_wire(item, _require_type(wire_type.item)) for item in value]
        case Kind.MAP:
            item = _require_type(wire_type.item)
            return {str(key): to_wire(member, item) for key, member in value.items()}
        case Kind.VOID:
            return None
        case _:
            return value


def _require_type(wire_type: WireType | None) -> WireType:
    assert wire_type is not None
    return wire_type


def from_wire(value: Any, wire_type: WireType, name: str) -> Any:  # noqa: PLR0911 - one return per case
    """Validate a value from a client, and convert it to the Python value of its XenAPI type.

    Enums are checked, and references and integers are normalized. `name` is the field or parameter
    to name in errors. An empty reference becomes NULL. Numbers, booleans and times may be strings,
    and a time without a zone is UTC. The members of a record are not checked.

    Raises:
        FieldTypeError: the value has the wrong type.
        InvalidValue: the value is not a member of the enum, an integer beyond 64 bits, a non-finite
            float, or a string that is not valid Unicode.
        ValueNotSupported: the value has more than ARGUMENT_MEMBERS_MAX members.
    """
    if wire_type.item and (count := _member_count(value, wire_type.item)) > ARGUMENT_MEMBERS_MAX:
        raise ValueNotSupported(name, f"{count} members", f"the limit is {ARGUMENT_MEMBERS_MAX}")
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
            return tuple(from_wire(item, _require_type(wire_type.item), name) for item in items)
        case Kind.MAP | Kind.RECORD:
            return _map(value, wire_type, name)
        case Kind.VOID:
            return None


def _member_count(value: Any, item: WireType) -> int:
    """Return the number of members of a set or map. Nested ones count unless it is too large."""
    if not isinstance(value, list | dict):
        return 0
    if item.item is None or len(value) > ARGUMENT_MEMBERS_MAX:
        return len(value)
    members = value.values() if isinstance(value, dict) else value
    return len(value) + sum(_member_count(x, item.item) for x in members)


def assert_storable(value: Any, name: str) -> None:
    """Check that a value which a client sets or extends is within the size limits for field `name`.

    Raises:
        ValueNotSupported: the value has too many members or bytes.
    """
    if name in IMPLIED_ENTRIES:  # A full map must still be restorable from its record.
        value = dict(x for x in value.items() if x not in IMPLIED_ENTRIES[name].items())
    if not isinstance(value, str) and isinstance(value, Sized) and len(value) > MEMBERS_MAX:
        raise ValueNotSupported(name, f"{len(value)} members", f"the limit is {MEMBERS_MAX}")
    limit = NAME_BYTES_MAX if name in NAME_FIELDS else VALUE_BYTES_MAX
    assert_size(name, len(encode(value)), limit)


def assert_size(name: str, size: int, limit: int) -> None:
    """Check that `size` does not exceed `limit` (both in bytes).

    Raises:
        ValueNotSupported: the limit is exceeded. The error names `name`.
    """
    if size > limit:
        actual, allowed = format_sizes(size, limit)
        raise ValueNotSupported(name, f"{actual} long", f"the limit is {allowed}")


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
    # JSON numbers beyond 64 bits arrive as floats, and would change if converted back to integers.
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
    except ValueError, OverflowError:
        raise FieldTypeError(name) from None
    if not math.isfinite(number):
        # Neither JSON nor XML-RPC can represent infinity or NaN, and NaN would not compare equal
        # after a replay.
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
    key, item = _require_type(wire_type.key), _require_type(wire_type.item)
    return {from_wire(k, key, name): from_wire(v, item, f"{name}:{k}") for k, v in members.items()}


@functools.cache
def constructor_type(request: type, parameter: str) -> Any:
    """Return the annotated Python type of `parameter` in a request dataclass."""
    return get_type_hints(request)[parameter]


def without_unset_fields(model: ClassModel, members: dict[str, Any]) -> dict[str, Any]:
    """Return a record for `create` without its runtime fields that have a zero value.

    Go clients send every field, and rely on xapi, which ignores these fields
    (docs/design/api.md#xenservers-clients).
    """
    runtime = {field.name for field in model.fields if field.qualifier is Qualifier.RUNTIME}
    return {name: value for name, value in members.items() if value or name not in runtime}


def constructor_value(model: ClassModel, record_type: Any, members: Any) -> Any:
    """Validate a record that a client sent to `create`, and convert it to `record_type`.

    Raises:
        XenApiError: as for `constructor_values`.
    """
    return record_type(**constructor_values(model, record_type.__struct_fields__, members))


def constructor_values(model: ClassModel, names: tuple[str, ...], members: Any) -> dict[str, Any]:
    """Validate and convert the fields `names` of a record that a client sent.

    Optional fields that are missing from `members` are left out of the result. `uuid` and derived
    fields are optional, because only a record that was read from an object has them, and that of an
    earlier release may not.

    Raises:
        FieldTypeError: a field has the wrong type.
        InvalidValue: a mandatory field is missing, or a value is invalid.
        ValueNotSupported: one field, or the whole record, is too large.
    """
    values: dict[str, Any] = {}
    for name in names:
        field = model.field(name)
        assert field is not None
        is_derived = field.qualifier is Qualifier.RUNTIME and field.derive is not None
        if name in members:
            values[name] = from_wire(members[name], field.type, name)
            assert_storable(values[name], name)
        elif field.default is MANDATORY and name != "uuid" and not is_derived:
            raise InvalidValue(name, "(missing)")
    assert_size(model.name, len(encode(values)), model.bytes_max)
    return values
