"""Builds the JSON Schema of published events, from which `poe docs` also writes their reference.

The fields of a message come from the table in the page "Audit log fields". The fields of each event
type come from its class, and their descriptions from the "Attributes" of its docstring.
"""

import re
from pathlib import Path
from typing import Any, Final

import msgspec

from pool_master.core.log.events import EVENT_TYPES
from pool_master.shell.audit.categories import Category, Outcome, Part

FIELDS_PAGE: Final = Path(__file__).parent / "reference/audit-log-fields.md"
_FIELD_ROW: Final = re.compile(r"^\| (`.*?`) \| (.*) \|$", re.MULTILINE)
_ATTRIBUTE: Final = re.compile(r"^    (\w+): (.*(?:\n        .*)*)", re.MULTILINE)
_NUMBER: Final = {"pattern": "^[0-9]+$"}
_CONSTRAINTS: Final[dict[str, dict[str, Any]]] = {
    "sequence": _NUMBER,
    "term": _NUMBER,
    "action": _NUMBER,
    "time": {"format": "date-time"},
    "detail": {"contentMediaType": "application/json"},
    "category": {"enum": list(Category)},
    "outcome": {"enum": list(Outcome)},
    "part": {"enum": list(Part)},
}

Schema = dict[str, Any]


def event_schema() -> Schema:
    """Return the schema of a message. Its `$defs` have the schema of `detail` for each `type`."""
    table = FIELDS_PAGE.read_text(encoding="utf-8").partition("\n## ")[0]
    fields = {
        name: {"type": "string", "description": text, **_CONSTRAINTS.get(name, {})}
        for names, text in _FIELD_ROW.findall(table)
        for name in re.findall(r"\w+", names)
    }
    truncated = {"const": "true", "description": "The event was too large for a NATS message."}
    _, definitions = msgspec.json.schema_components(list(EVENT_TYPES.values()))
    schema = {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "vmpool event",
        "description": "A published event. The JSON text in `detail` matches #/$defs/TYPE.",
        "type": "object",
        "properties": {**fields, "truncated": truncated},
        "required": list(fields),
        "$defs": {name: _documented(each) for name, each in sorted(definitions.items())},
    }
    plain: Schema = msgspec.json.decode(msgspec.json.encode(schema))
    return plain


def _documented(definition: Schema) -> Schema:
    """Return a definition with each attribute's description at its field, and without secrets."""
    summary, _, attributes = definition.get("description", "").partition("\nAttributes:\n")
    texts = {name: " ".join(text.split()) for name, text in _ATTRIBUTE.findall(attributes)}
    result = {**definition, "description": " ".join(summary.split())}
    if "properties" in definition:
        result["properties"] = {
            name: field | ({"description": texts[name]} if name in texts else {})
            for name, field in definition["properties"].items()
        }
    if "credential" in result.get("properties", {}):
        result["properties"]["credential"] = {"const": "", "description": "never published."}
    return result


def describe_type(schema: Schema) -> str:
    """Return a field's type in Markdown, with links to the definitions that it uses."""
    if name := schema.get("$ref", "").rpartition("/")[2]:
        return f"[{name}](#{name.lower()})"
    if alternatives := schema.get("anyOf"):
        return " or ".join(map(describe_type, alternatives))
    if "enum" in schema:
        return " or ".join(f"`{value}`" for value in schema["enum"])
    if items := schema.get("items"):
        return f"array of {describe_type(items)}"
    if values := schema.get("additionalProperties"):
        return f"map of {describe_type(values)}"
    return str(schema.get("type", "string" if "const" in schema else "any"))
