"""Validates published events against the JSON Schema of the documentation."""

import json
from functools import cache
from typing import Any

from jsonschema import Draft202012Validator

from docs.event_schemas import event_schema


def assert_matches_schema(message: dict[str, str]) -> None:
    """Assert that a message and its details are valid, and have no undocumented field."""
    _validator("").validate(message)
    _validator(message["type"]).validate(json.loads(message["detail"]))


@cache
def _validator(event_type: str) -> Any:
    schema = _strict_schema()
    detail = {"$defs": schema["$defs"], "$ref": f"#/$defs/{event_type}"}
    return Draft202012Validator(detail if event_type else schema)


@cache
def _strict_schema() -> dict[str, Any]:
    schema = event_schema()
    for each in (schema, *schema["$defs"].values()):
        each["additionalProperties"] = False
    return schema
