"""Enforces the ranges that fields, parameters and settings declare (shared/protocol/ranges.py).

A field declares its range with `constructor(doc, range=...)` or `rw(doc, range=...)`, and a
parameter with `Annotated[int, Range(...)]`. The field's setter and the parameter's message then
refuse other values. A constructor calls `validate_record`, and a copy or import `clamp_record`.
"""

import functools
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, TypeVar

from msgspec import Struct, structs

from pool_master.core.schema.adjustment import Adjustment
from pool_master.core.schema.datamodel import Field, Message, fields_of
from shared.protocol.ranges import UNCHANGED, Range
from shared.protocol.setting_values import Setting
from shared.protocol.settings import settings_of
from shared.xenapi.errors import InvalidValue

Record = TypeVar("Record", bound=Struct)


def with_ranges(message: Message, fields: tuple[Field, ...]) -> Message:
    """Return a message that refuses parameters outside their ranges.

    The `value` parameter of a setter has the range of its field, which must be among `fields`.
    """
    field = next((x for x in fields if x.range and message.name == f"set_{x.name}"), None)
    parameters = tuple(
        replace(x, range=field.range) if field and x.name == "value" else x
        for x in message.parameters
    )
    ranges = {x.name: x.range for x in parameters if x.range}
    if not ranges:
        return message
    omittable = [x.name for x in parameters if x.default == UNCHANGED]
    decide = message.decide
    assert decide is not None, f"{message.name} is no command, so its ranges would not be enforced"

    @functools.wraps(decide)
    def validate_and_decide(pool: Any, request: Any, context: Any) -> list[Any]:
        for name, valid in ranges.items():
            if (value := getattr(request, name)) != UNCHANGED or name not in omittable:
                _validate(field.name if field else name, value, valid)
        return decide(pool, request, context)

    return replace(message, parameters=parameters, decide=validate_and_decide)


def validate_record(class_name: str, record: Struct) -> None:
    """Check the numbers in the fields and in `other_config` of a new object.

    Raises:
        InvalidValue: a number is outside its range.
    """
    for name, valid in _field_ranges(type(record)).items():
        _validate(name, getattr(record, name), valid)
    for setting, text in _invalid_settings(class_name, record):
        raise InvalidValue(f"other_config:{setting.key}", f"{text} ({setting.problem(text)})")


def clamp_record(class_name: str, record: Record) -> tuple[Record, list[Adjustment]]:
    """Return the record with every number in its range, and the changes. An unreadable setting is removed."""
    values: dict[str, Any] = {}
    changes = []
    for name, valid in _field_ranges(type(record)).items():
        if (old := getattr(record, name)) not in valid:
            values[name] = valid.clamp(old)
            changes.append(Adjustment(name, f"the range is {valid}", old, values[name]))
    for setting, text in _invalid_settings(class_name, record):
        held = values.setdefault("other_config", dict(_other_config(record)))
        held[setting.key] = str(value := setting.of(held))
        if value == setting.default:
            del held[setting.key]
        part = f"other_config:{setting.key}"
        changes.append(Adjustment(part, setting.problem(text), text, held.get(setting.key)))
    return structs.replace(record, **values), changes


def _validate(name: str, value: float, valid: Range) -> None:
    if value not in valid:
        raise InvalidValue(name, f"{value} (the range is {valid})")


@functools.cache
def _field_ranges(record: type) -> Mapping[str, Range]:
    return {field.name: field.range for field in fields_of(record) if field.range}


def _invalid_settings(class_name: str, record: Struct) -> list[tuple[Setting[object], str]]:
    """Return the record's numeric settings that have an invalid value, each with that value."""
    held = _other_config(record)
    return [
        (setting, text)
        for setting in settings_of(class_name)
        if setting.values.range and (text := held.get(setting.key)) and setting.problem(text)
    ]


def _other_config(record: Struct) -> Mapping[str, str]:
    return getattr(record, "other_config", {})
