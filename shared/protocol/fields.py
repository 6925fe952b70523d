"""Copies fields by name between types, such as from a report to an event and on to a record."""

from typing import Any, Final

from msgspec import Struct

# The field names that each pair of types has in common, cached because replay must be fast.
_SHARED_FIELDS: Final[dict[tuple[type, type], list[str]]] = {}


def matching_fields(kind: type[Struct], source: object) -> dict[str, Any]:
    """Return the attributes of `source` whose names are also fields of the Struct type `kind`."""
    pair = kind, type(source)
    if pair not in _SHARED_FIELDS:
        _SHARED_FIELDS[pair] = [name for name in kind.__struct_fields__ if hasattr(source, name)]
    return {name: getattr(source, name) for name in _SHARED_FIELDS[pair]}


def struct_from[StructT: Struct](
    kind: type[StructT], source: object, /, **overrides: Any
) -> StructT:
    """Build a `kind` from the same-named attributes of `source`, with `overrides` on top."""
    return kind(**matching_fields(kind, source) | overrides)
