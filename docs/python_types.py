"""Generates the Python client's types from the API's data model (vmpool/client/api.py)."""

import keyword
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from pool_master.core.api.classes import CLASSES
from pool_master.core.schema.datamodel import MANDATORY, ApiMethod, ClassModel, Kind, WireType

_HEADER: Final = '''\
"""{}

Written by `poe docs` from the API's data model: change it there.
"""

# fmt: off
# ruff: noqa
'''
_SCALARS: Final = {Kind.INT: "int", Kind.FLOAT: "float", Kind.BOOL: "bool", Kind.VOID: "None"}


def python_types() -> dict[Path, str]:
    """Return the content of the generated modules, by their paths."""
    return {
        Path("vmpool/client/api_records.py"): "\n".join(_records()) + "\n",
        Path("vmpool/client/api_methods.py"): "\n".join(_methods()) + "\n",
    }


def _records() -> Iterator[str]:
    yield _HEADER.format("The enumerations and records of the API.")
    yield "from typing import Literal, TypedDict\n"
    enums = {x.name: x.enum for each in _all_types() for x in _parts(each) if x.enum}
    for name, enum in sorted(enums.items()):
        yield f"{_camel_case(name)} = Literal{[member.value for member in enum]}"
    for model in CLASSES:
        # This syntax allows fields that are named like keywords.
        name = _annotation(WireType(Kind.RECORD, model.name))
        yield f"\n{name} = TypedDict({name!r}, {{"
        yield from (f"    {x.name!r}: {_annotation(x.type)}," for x in model.fields)
        yield "})"


def _methods() -> Iterator[str]:
    yield _HEADER.format("The methods of the API. Only the type checker imports this module.")
    yield "from collections.abc import Mapping, Sequence\nfrom typing import Any, Protocol\n"
    yield "from vmpool.client.api_records import *"
    for model in CLASSES:
        yield f"\nclass _{_camel_case(model.name)}(Protocol):"
        methods = (x for x in model.methods if not keyword.iskeyword(x.name))
        yield from sorted(_signature(model, x) for x in methods)
    yield "\nclass Api(Protocol):"
    yield from (f"    {model.name}: _{_camel_case(model.name)}" for model in CLASSES)


def _signature(model: ClassModel, method: ApiMethod) -> str:
    parameters = ["self"]
    for each in method.parameters:
        name = model.name.lower() if each.name == "self" else each.name
        is_taken = name != each.name and any(x.name == name for x in method.parameters)
        suffix = "_" if is_taken or keyword.iskeyword(name) else ""
        default = "" if each.default is MANDATORY else " = ..."
        parameters.append(f"{name}{suffix}: {_annotation(each.type, is_input=True)}{default}")
    result = _annotation(method.returns)
    return f"    def {method.name}({', '.join(parameters)}, /) -> {result}: ..."


def _annotation(wire: WireType | None, *, is_input: bool = False) -> str:
    """Return the Python type of a value. The master checks the fields of a record in a request."""
    assert wire is not None
    match wire.kind:
        case Kind.ENUM:
            return _camel_case(wire.name)
        case Kind.RECORD if is_input:
            return "Mapping[str, object]"
        case Kind.RECORD:
            is_declared = any(model.name == wire.name for model in CLASSES)
            return f"{_camel_case(wire.name)}Record" if is_declared else "dict[str, Any]"
        case Kind.SET:
            # A `Sequence[str]` would accept a single string.
            is_loose = is_input and wire.item is not None and wire.item.kind is Kind.RECORD
            item = _annotation(wire.item, is_input=is_input)
            return f"{'Sequence' if is_loose else 'list'}[{item}]"
        case Kind.MAP:  # Keys are strings on the wire.
            values = _annotation(wire.item, is_input=is_input)
            return f"{'Mapping' if is_input else 'dict'}[str, {values}]"
        case _:
            return _SCALARS.get(wire.kind, "str")


def _all_types() -> Iterator[WireType]:
    for model in CLASSES:
        yield from (field.type for field in model.fields)
        for method in model.methods:
            yield method.returns
            yield from (parameter.type for parameter in method.parameters)


def _parts(wire: WireType | None) -> list[WireType]:
    return [wire, *_parts(wire.item)] if wire else []


def _camel_case(name: str) -> str:
    return "".join(word.capitalize() for word in name.split("_"))
