"""Enforces the ranges that fields, parameters and settings declare (shared/limits/ranges.py).

A field declares its range with `constructor(doc, range=...)` or `rw(doc, range=...)`, a string map
the rules for its keys with `keys=...`, and a parameter its range with `Annotated[int, Range(...)]`.
The field's setter, the class's `create` and the parameter's method then refuse other values. A
copy or import calls `clamp_record`.
"""

import functools
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

from msgspec import Struct, structs

from pool_master.core.schema.adjustment import Adjustment
from pool_master.core.schema.datamodel import ApiMethod, Field, Kind, fields_of
from shared.hardware.key_rules import KeyRules
from shared.limits.ranges import UNCHANGED, Enforcement, Range
from shared.settings.definitions import settings_of
from shared.settings.values import Setting
from shared.xenapi.errors import InvalidValue

VALUE_CHARACTERS_MAX: Final = 60
CREATING_METHODS: Final = (
    "create",
    "create_for_job",
    "create_for_restore",
    "create_private",
    "create_with_VLAN",
    "create_with_bond",
)


def with_ranges(method: ApiMethod, fields: tuple[Field, ...]) -> ApiMethod:
    """Return the method, wrapped so that its `decide` refuses or clamps out-of-range parameters.

    A method without `decide`, or without anything to check, is returned unchanged. The `value`
    parameter of a setter has the range of its field, which must be among `fields`. For
    CREATING_METHODS, the numbers in the record are checked too.
    """
    field = next((x for x in fields if x.range and method.name == f"set_{x.name}"), None)
    parameters = tuple(
        replace(x, range=field.range) if field and x.name == "value" else x
        for x in method.parameters
    )
    records = [
        x for x in parameters if x.type.kind is Kind.RECORD and method.name in CREATING_METHODS
    ]
    decide = method.decide
    if decide is None or not (records or any(x.range for x in parameters)):
        return method
    ranged = replace(method, parameters=parameters)
    names = {"value": field.name} if field else {}

    @functools.wraps(decide)
    def validate_and_decide(pool: Any, request: Any, context: Any) -> list[Any]:
        def validate(when: Enforcement) -> None:
            _validate_parameters(ranged, request, when, names)
            for record in records:
                validate_record(record.type.name, getattr(request, record.name), when)

        validate(Enforcement.FIRST)
        events = decide(pool, _clamp_request(ranged, request), context)
        validate(Enforcement.LAST)
        return events

    return replace(ranged, decide=validate_and_decide)


def validate_request(method: ApiMethod, request: Any) -> Any:
    """Check the parameter ranges of a method without `decide`, and return the clamped request.

    Raises:
        InvalidValue: a number is outside a range that does not clamp.
    """
    for when in (Enforcement.FIRST, Enforcement.LAST):
        _validate_parameters(method, request, when, {})
    return _clamp_request(method, request)


def _validate_parameters(
    method: ApiMethod, request: Any, when: Enforcement, names: Mapping[str, str]
) -> None:
    for parameter in method.parameters:
        if parameter.range and parameter.range.enforcement is when:
            value = getattr(request, parameter.name)
            if not value == parameter.default == UNCHANGED:
                validate_number(names.get(parameter.name, parameter.name), value, parameter.range)


def _clamp_request(method: ApiMethod, request: Any) -> Any:
    values = {
        x.name: x.range.clamp(getattr(request, x.name))
        for x in method.parameters
        if x.range and x.range.enforcement is Enforcement.CLAMP
    }
    return replace(request, **values) if values else request


def validate_record(class_name: str, record: Struct, when: Enforcement | None = None) -> None:
    """Check the numbers in the fields and string maps of a new object.

    Args:
        class_name: The XenAPI class of the object.
        record: The settings of the object.
        when: If given, only the ranges with this enforcement are checked.

    Raises:
        InvalidValue: a number is outside its range, or a map entry or setting is invalid.
    """
    for field in _limited_fields(type(record)):
        if field.range and when in {None, field.range.enforcement}:
            validate_number(field.name, getattr(record, field.name), field.range)
        elif field.keys and when is not Enforcement.LAST:
            validate_keys(field.name, field.keys, getattr(record, field.name))
    for setting, text in _invalid_settings(class_name, record):
        raise InvalidValue(
            f"other_config:{setting.key}", f"{text} ({setting.validation_error(text)})"
        )


def validate_number(name: str, value: float | tuple[float, ...], valid: Range) -> None:
    """Check a number, or each number of a set.

    Raises:
        InvalidValue: a number is outside the range.
    """
    for number in value if isinstance(value, tuple) else (value,):
        if number not in valid:
            raise InvalidValue(name, f"{number} (the range is {valid})")


def validate_keys(name: str, rules: KeyRules, given: Mapping[str, str]) -> None:
    """Check the values that a client sets in the string map `name`.

    Raises:
        InvalidValue: a value breaks the rule for its key.
    """
    for key, _, problem in _invalid_keys(rules, given):
        raise InvalidValue(f"{name}:{key}", f"{given[key][:VALUE_CHARACTERS_MAX]} ({problem})")


def clamp_record[Record: Struct](
    class_name: str, record: Record
) -> tuple[Record, list[Adjustment]]:
    """Return the record with every number clamped to its range, and a list of the changes.

    An entry of a string map is removed if no valid value is close to its value. A numeric setting
    in `other_config` is removed if its corrected value is the default.
    """
    values: dict[str, Any] = {}
    changes = []
    for field in _limited_fields(type(record)):
        name, old = field.name, getattr(record, field.name)
        if field.range and (new := _clamp_value(old, field.range)) != old:
            values[name] = new
            changes.append(Adjustment(name, f"the range is {field.range}", old, new))
        for key, text, problem in _invalid_keys(field.keys or {}, old):
            entries = values.setdefault(name, dict(old))
            entries[key] = text
            if not text:
                del entries[key]
            changes.append(Adjustment(f"{name}:{key}", problem, old[key], text or None))
    for setting, text in _invalid_settings(class_name, record):
        entries = values.setdefault("other_config", dict(_other_config(record)))
        entries[setting.key] = str(value := setting.value_in(entries))
        if value == setting.default:
            del entries[setting.key]
        part = f"other_config:{setting.key}"
        changes.append(
            Adjustment(part, setting.validation_error(text), text, entries.get(setting.key))
        )
    return structs.replace(record, **values), changes


def _clamp_value(value: Any, valid: Range) -> Any:
    if isinstance(value, tuple):
        return tuple(dict.fromkeys(map(valid.clamp, value)))
    return valid.clamp(value)


@functools.cache
def _limited_fields(record: type) -> tuple[Field, ...]:
    return tuple(field for field in fields_of(record) if field.range or field.keys)


def _invalid_keys(rules: KeyRules, entries: Mapping[str, str]) -> Iterator[tuple[str, str, str]]:
    """Yield (key, closest valid value, problem text) for each entry that breaks its rule.

    Entries with an empty value, and entries without a rule, are not checked.
    """
    for key, rule in rules.items():
        text, problem = rule.check(entries[key]) if entries.get(key) else ("", "")
        if problem:
            yield key, text, problem


def _invalid_settings(class_name: str, record: Struct) -> list[tuple[Setting[object], str]]:
    """Return the record's numeric settings that have an invalid value, each with that value."""
    entries = _other_config(record)
    return [
        (setting, text)
        for setting in settings_of(class_name)
        if setting.values.range
        and (text := entries.get(setting.key))
        and setting.validation_error(text)
    ]


def _other_config(record: Struct) -> Mapping[str, str]:
    return getattr(record, "other_config", {})
