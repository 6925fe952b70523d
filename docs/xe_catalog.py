"""Generates the catalog of API classes that `xe` reads (vmpool/cli/xe/api_model.py)."""

from collections.abc import Iterator, Mapping
from datetime import datetime
from enum import StrEnum
from pathlib import Path
from typing import Any, Final

from pool_master.core.api.accessors import AccessorRequest
from pool_master.core.api.change_sets import is_combinable
from pool_master.core.api.classes import CLASSES
from pool_master.core.schema.datamodel import MANDATORY, ApiMethod, ClassModel, Kind, WireType
from pool_master.core.schema.query_language import text_of

_HEADER: Final = '''\
"""The fields and methods of the API's classes, in the format of api_model.py.

Written by `poe docs` from the API's data model: change it there.
"""

# fmt: off
# ruff: noqa
'''


def xe_catalog() -> dict[Path, str]:
    """Return the content of the generated module, by its path."""
    enums: dict[str, tuple[str, ...]] = {}
    classes = [line for model in CLASSES for line in _class_lines(model, enums)]
    values = (f"    {name!r}: {members!r}," for name, members in sorted(enums.items()))
    lines = (_HEADER, "ENUMS: dict[str, tuple[str, ...]] = {", *values, "}")
    text = "\n".join((*lines, "CLASSES: dict[str, tuple[bool, str, str]] = {", *classes, "}\n"))
    return {Path("vmpool/cli/xe/api_catalog.py"): text}


def _class_lines(model: ClassModel, enums: dict[str, tuple[str, ...]]) -> Iterator[str]:
    yield f'    {model.name!r}: ({model.has_get_all}, r"""'
    for field in model.fields:
        yield f"{field.name} {_type_text(field.type, enums)} {field.qualifier.name}"
    yield '""", r"""'
    for method in model.methods:
        parameters = (
            f"{x.name}:{_type_text(x.type, enums)}{_default_text(x.default)}"
            for x in method.parameters
        )
        head = (method.name, method.kind, _flags(model, method), _type_text(method.returns, enums))
        yield " ".join((*head, *parameters))
    yield '"""),'


def _flags(model: ClassModel, method: ApiMethod) -> str:
    flags = {
        "async": method.has_async,
        "hidden": method.is_hidden,
        "accessor": method.request is AccessorRequest and method.name.startswith("add_to_"),
        "combinable": is_combinable(model.name, method),
    }
    return ",".join(name for name in flags if flags[name]) or "-"


def _type_text(wire_type: WireType, enums: dict[str, tuple[str, ...]]) -> str:
    """Return a type in prefix notation, such as map/string/ref/VM, and add its enum to `enums`."""
    if wire_type.enum is not None:
        members = tuple(x.value for x in wire_type.enum)
        assert enums.setdefault(wire_type.name, members) == members, wire_type.name
    name = (
        [wire_type.name.replace(" ", "+")]
        if wire_type.kind in {Kind.REF, Kind.RECORD, Kind.ENUM}
        else []
    )
    parts = (_type_text(x, enums) for x in (wire_type.key, wire_type.item) if x)
    return "/".join((wire_type.kind.name, *name, *parts))


def _default_text(default: Any) -> str:
    if default is MANDATORY:
        return ""
    value = dict(default) if isinstance(default, Mapping) else default
    text = repr(text_of(value) if isinstance(value, StrEnum | datetime) else value)
    assert " " not in text, f"the catalog cannot store the default {text}"
    return f"={text}"
