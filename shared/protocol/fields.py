"""Hands facts on that keep their names: from what a host sees to its report, from that to an event, and on to a record."""

from typing import Any, Final, TypeVar

from msgspec import Struct

Made = TypeVar("Made", bound=Struct)

# The names that two types have in common, found once: replay must be fast.
_COMMON: Final[dict[tuple[type, type], list[str]]] = {}


def fields_for(kind: type[Struct], source: object) -> dict[str, Any]:
    """Return the attributes of `source` for which `kind` has fields of the same names."""
    pair = kind, type(source)
    if pair not in _COMMON:
        _COMMON[pair] = [name for name in kind.__struct_fields__ if hasattr(source, name)]
    return {name: getattr(source, name) for name in _COMMON[pair]}


def made_of(kind: type[Made], source: object, /, **others: Any) -> Made:
    """Return a `kind` with the fields that `source` has by the same names, and with `others`, which count more."""
    return kind(**fields_for(kind, source) | others)
