"""Converts between xe's text and API values, according to the types of the data model.

Input follows xe: sizes with units, yes and no for booleans, and names or UUIDs for references. So
does output: references as UUIDs, sets and maps joined by semicolons, and power states in lower
case.
"""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from types import MappingProxyType
from typing import Any, Final

from pool_master.core.schema.datamodel import STRING, Kind, WireType
from vmpool.cli.xe.api_model import CLASS_NAMES, model_of
from vmpool.client.errors import ApiError, UsageError
from vmpool.client.lookup import find
from vmpool.client.output.dates import to_iso_date
from vmpool.client.output.records import plain_record
from vmpool.client.output.sizes import parse_size
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.tables import Records, read_tables

NOT_IN_DATABASE: Final = "<not in database>"
# One object refers to fewer others, and must not cost as much as a list of the whole pool.
SINGLE_READS_MAX: Final = 100
# A long list needs only these fields of the objects that it refers to, whose records are expensive.
_LABELS: Final = ("uuid", "name_label")
_LARGE_CLASSES: Final = ("VM", "VDI")
_BOOLS: Final = {
    **dict.fromkeys(("true", "t", "yes", "y", "1"), True),
    **dict.fromkeys(("false", "f", "no", "n", "0"), False),
}
# In xe, GB means GiB, and "bytes" is a valid unit.
_SIZE_UNIT: Final = re.compile(r"(?<=[kmgt])b$|bytes$", re.IGNORECASE)
_EMPTY_RECORD: Final[Mapping[str, Any]] = MappingProxyType({})


def fold(name: str) -> str:
    """Normalize a name to lower case with hyphens: VCPUs_max becomes vcpus-max."""
    return name.replace("_", "-").lower()


def format_minimal(values: Iterable[str]) -> str:
    """Join values with commas for --minimal, escaping commas and backslashes in them."""
    return ",".join(value.replace("\\", "\\\\").replace(",", "\\,") for value in values)


def parse_xe_size(text: str, name: str) -> int:
    """Parse an integer, or a size with a unit into bytes. `name` is for the error message.

    As in xe, all units are binary, so GB means GiB, and "bytes" is a valid unit.

    Raises:
        UsageError: The text is neither a number nor a size.
    """
    try:
        return parse_size(_SIZE_UNIT.sub("", text.strip()))
    except UsageError:
        raise UsageError(
            f"{name}={text}: expected a number, or a size such as 96MiB or 2GiB"
        ) from None


def to_json_value(value: Any, wire_type: WireType) -> Any:
    """Convert an API value for JSON output, with all dates in ISO 8601."""
    match wire_type.kind:
        case Kind.DATETIME:
            return to_iso_date(value)
        case Kind.RECORD:
            return plain_record(value)
        case Kind.SET:
            return [to_json_value(item, wire_type.item or STRING) for item in value]
        case Kind.MAP:
            item = wire_type.item or STRING
            return {key: to_json_value(entry, item) for key, entry in value.items()}
        case _:
            return value


def parse(client: PoolClient, text: str, wire_type: WireType, name: str) -> Any:  # noqa: PLR0911 - one arm per kind
    """Parse an argument's text as a value of `wire_type`. `name` is for error messages.

    Integers may have a size unit. A reference is looked up in the pool by name or UUID, and ""
    becomes NULL. The items of sets and maps are separated by commas or semicolons.

    Raises:
        UsageError: The text is not valid for this type.
        NotFound: A reference names no object, or several.
    """
    match wire_type.kind:
        case Kind.INT:
            is_negative = text.startswith("-") and text[1:].isdecimal()
            return int(text) if is_negative else parse_xe_size(text, name)
        case Kind.FLOAT:
            return _float(text, name)
        case Kind.BOOL:
            return _bool(text, name)
        case Kind.ENUM:
            return _enum(text, wire_type, name)
        case Kind.REF:
            if not text:
                return NULL
            return find(client, wire_type.name, text) if wire_type.name in CLASS_NAMES else text
        case Kind.SET:
            parts = text.replace(";", ",").split(",")
            item = wire_type.item or STRING
            return [parse(client, part.strip(), item, name) for part in parts if part.strip()]
        case Kind.MAP:
            return _map(client, text, wire_type, name)
        case _:
            return text


def _float(text: str, name: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise UsageError(f"{name}={text}: expected a number") from None


def _bool(text: str, name: str) -> bool:
    if text.lower() not in _BOOLS:
        raise UsageError(f"{name}={text}: expected true or false")
    return _BOOLS[text.lower()]


def _enum(text: str, wire_type: WireType, name: str) -> str:
    assert wire_type.enum is not None
    known = {fold(member.value): member.value for member in wire_type.enum}
    if fold(text) not in known:
        raise UsageError(f"{name}={text}: expected one of {', '.join(known.values())}")
    return str(known[fold(text)])


def _map(client: PoolClient, text: str, wire_type: WireType, name: str) -> dict[str, Any]:
    entries = {}
    for part in text.replace(";", ",").split(","):
        if not part.strip():
            continue
        key, found, value = part.partition("=" if "=" in part else ":")
        if not found:
            raise UsageError(f"{name}={text}: write a map as {name}:KEY=VALUE")
        entries[key.strip()] = parse(client, value.strip(), wire_type.item or STRING, name)
    return entries


class ValueFormatter:
    """Formats values as xe does, and caches the records that references point to.

    The first SINGLE_READS_MAX records of a class are fetched individually, and then the whole class.
    """

    def __init__(self, client: PoolClient) -> None:
        self.client = client
        self._records: dict[str, dict[str, Any]] = {}
        self._complete_classes: set[str] = set()
        self._labels: dict[str, Records] = {}

    def show(self, value: Any, wire_type: WireType) -> str:  # noqa: PLR0911 - one arm per kind
        """Format a value as xe does.

        References become UUIDs, which may require API calls. Sets and sorted maps are joined with
        "; ", floats have three decimals, and booleans and power states are in lower case.
        """
        match wire_type.kind:
            case Kind.BOOL:
                return str(value).lower()
            case Kind.FLOAT:
                return f"{float(value):.3f}"
            case Kind.ENUM:
                return value.lower() if wire_type.name == "vm_power_state" else str(value)
            case Kind.REF:
                return self.lookup(str(value), wire_type.name, "uuid")
            case Kind.SET:
                return "; ".join(self.show(item, wire_type.item or STRING) for item in value)
            case Kind.MAP:
                key, item = wire_type.key or STRING, wire_type.item or STRING
                pairs = [(self.show(k, key), self.show(v, item)) for k, v in value.items()]
                return "; ".join(f"{k}: {v}" for k, v in sorted(pairs))
            case _:
                return "" if value is None else str(value)

    def lookup(self, ref: str, class_name: str, member: str) -> str:
        """Return a field of the referenced object as text, or "<not in database>"."""
        is_many = len(self._records.get(class_name, ())) >= SINGLE_READS_MAX
        if not (is_many and class_name in _LARGE_CLASSES and member in _LABELS):
            return str(self.record(ref, class_name).get(member, NOT_IN_DATABASE))
        if class_name not in self._labels:
            self._labels |= read_tables(self.client, {class_name: _LABELS})
        return str(self._labels[class_name].get(ref, _EMPTY_RECORD).get(member, NOT_IN_DATABASE))

    def record(self, ref: str, class_name: str) -> Mapping[str, Any]:
        """Return the record of the referenced object, or an empty record if it does not exist.

        Records are cached.
        """
        if ref == NULL or class_name not in CLASS_NAMES:
            return _EMPTY_RECORD
        known = self._records.setdefault(class_name, {})
        if ref not in known and class_name not in self._complete_classes:
            if len(known) >= SINGLE_READS_MAX and model_of(class_name).has_get_all:
                known.update(self.client.call(f"{class_name}.get_all_records"))
                self._complete_classes.add(class_name)
            else:
                known[ref] = _EMPTY_RECORD
                with suppress(ApiError):
                    known[ref] = self.client.call(f"{class_name}.get_record", ref)
        found: Mapping[str, Any] = known.get(ref, _EMPTY_RECORD)
        return found
