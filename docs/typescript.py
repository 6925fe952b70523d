"""Generates the web UI's types of records and methods from the API's data model."""

import json
import textwrap
from pathlib import Path
from typing import Final

from pool_master.core.api.classes import CLASS_BY_NAME, CLASSES, method_table
from pool_master.core.api.empty_classes import EMPTY_CLASSES
from pool_master.core.schema.datamodel import MANDATORY, ApiMethod, Kind, WireType
from shared.xenapi.wording import FIELD_LABELS, describe_field

DIRECTORY: Final = Path("ui/src/api/generated")
_HEADER: Final = (
    "// Written by `poe docs` from the classes in pool_master/core/api: change them there.\n"
)
_EMPTY: Final = {name for name, *_ in EMPTY_CLASSES}
_SCALARS: Final = {
    Kind.STRING: "string",
    Kind.INT: "number",
    Kind.FLOAT: "number",
    Kind.BOOL: "boolean",
    Kind.DATETIME: "string",
    Kind.REF: "Ref",
    Kind.VOID: "void",
}


def typescript_files() -> dict[Path, str]:
    """Return the content of both modules, by path."""
    enums: dict[str, WireType] = {}
    records = [
        line
        for model in CLASSES
        for line in (
            f"  {model.name}: {{",
            *(f"    {json.dumps(x.name)}: {_type(x.type, enums)};" for x in model.fields),
            "  };",
        )
    ]
    methods = [_method(name, method, enums) for name, (_, method) in method_table().items()]
    unions = [
        f"  {name}: {' | '.join(json.dumps(x.value) for x in enums[name].enum or ())};"
        for name in sorted(enums)
    ]
    return {
        DIRECTORY / "records.ts": _module(
            "export type Ref = string;\n",
            *("export interface Enums {", *unions, "}\n"),
            *("export interface Records {", *records, "}"),
        ),
        DIRECTORY / "methods.ts": _module(
            'import type { Enums, Records, Ref } from "./records";\n',
            "/** The parameters and the result of each method, and whether it has an Async form. */",
            *("export interface Methods {", *methods, "}"),
        ),
        DIRECTORY / "labels.ts": _module(
            "/** The words for the fields that an error can name. */",
            "export const FIELD_LABELS: Record<string, string> = {",
            *(f"  {x}: {json.dumps(describe_field(x))}," for x in FIELD_LABELS if "_" in x),
            "};",
        ),
    }


def _module(*lines: str) -> str:
    def wrap(line: str) -> str:
        wrapped = textwrap.fill(line, 100, subsequent_indent="    ", break_on_hyphens=False)
        return wrapped if len(line) > 100 else line

    return "\n".join((_HEADER, *map(wrap, lines), ""))


def _method(name: str, method: ApiMethod, enums: dict[str, WireType]) -> str:
    parameters = ", ".join(
        f"{x.name}{'' if x.default is MANDATORY else '?'}: {_type(x.type, enums, is_sent=True)}"
        for x in method.parameters
    )
    returns = _type(method.returns, enums)
    return f'  "{name}": [[{parameters}], {returns}, {json.dumps(method.has_async)}];'


def _type(wire: WireType, enums: dict[str, WireType], *, is_sent: bool = False) -> str:  # noqa: PLR0911 - one return per case
    """Return the TypeScript type of a result or, with `is_sent`, of a parameter.

    `enums` collects the enums that the type uses.
    """
    item = _type(wire.item, enums, is_sent=is_sent) if wire.item else ""
    match wire.kind:
        case Kind.ENUM:
            assert enums.setdefault(wire.name, wire).enum is wire.enum, wire.name
            return f'Enums["{wire.name}"]'
        case Kind.RECORD if wire.name not in CLASS_BY_NAME or wire.name in _EMPTY:
            return "object"  # The data model does not declare its members.
        case Kind.RECORD:
            record = f'Records["{wire.name}"]'
            return f"Partial<{record}>" if is_sent else record
        case Kind.SET:
            return f"ReadonlyArray<{item}>" if is_sent else f"{item}[]"
        case Kind.MAP if wire.key and wire.key.kind is Kind.ENUM:
            return f"Partial<Record<{_type(wire.key, enums)}, {item}>>"
        case Kind.MAP:
            return f"Record<string, {item}>"
        case _:
            return _SCALARS[wire.kind]
