"""The API's data model as far as `xe` needs it: names, types and defaults, without docs or code.

Importing the master's model takes several times as long as a whole command. `poe docs` therefore
writes api_catalog.py, in which each class has one line for each field and method. A class is parsed
when it is first used.
"""

from ast import literal_eval
from collections.abc import Iterator, Mapping
from enum import StrEnum
from functools import cache
from typing import Any, Final

from pool_master.core.schema.datamodel import (
    MANDATORY,
    ApiMethod,
    ClassModel,
    Field,
    Kind,
    MethodKind,
    Parameter,
    Qualifier,
    WireType,
)
from vmpool.cli.xe.api_catalog import CLASSES, ENUMS

CLASS_NAMES: Final[Mapping[str, object]] = CLASSES


@cache
def model_of(class_name: str) -> ClassModel:
    """Return one of CLASS_NAMES."""
    has_get_all, fields, _ = CLASSES[class_name]
    return ClassModel(
        name=class_name,
        doc="",
        fields=tuple(_field(*line.split()) for line in fields.strip().splitlines()),
        methods=tuple(_method(*words) for words in _method_words(class_name).values()),
        has_get_all=has_get_all,
    )


def has_flags(class_name: str, method: str, *flags: str) -> bool:
    """Return whether a class has a method with all these flags.

    A `combinable` method can be part of pool.apply_changes. An `accessor` is an `add_to_` method
    without rules of its own.
    """
    words = _method_words(class_name).get(method)
    return words is not None and set(flags) <= set(words[2].split(","))


@cache
def _method_words(class_name: str) -> dict[str, list[str]]:
    lines = (line.split() for line in CLASSES[class_name][2].strip().splitlines())
    return {words[0]: words for words in lines}


def _field(name: str, wire_type: str, qualifier: str) -> Field:
    return Field(name=name, type=_type(wire_type), qualifier=Qualifier[qualifier], doc="")


def _method(name: str, kind: str, flags: str, returns: str, *parameters: str) -> ApiMethod:
    return ApiMethod(
        name=name,
        doc="",
        kind=MethodKind(kind),
        parameters=tuple(map(_parameter, parameters)),
        returns=_type(returns),
        has_async="async" in flags,
        is_hidden="hidden" in flags,
    )


@cache
def _parameter(text: str) -> Parameter:
    declaration, _, default = text.partition("=")
    name, _, wire_type = declaration.partition(":")
    value = literal_eval(default) if default else MANDATORY
    return Parameter(name=name, type=_type(wire_type), default=value)


@cache
def _type(text: str) -> WireType:
    return _next_type(iter(text.replace("+", " ").split("/")))


def _next_type(words: Iterator[str]) -> WireType:
    match kind := Kind[next(words)]:
        case Kind.REF | Kind.RECORD:
            return WireType(kind, next(words))
        case Kind.ENUM:
            return WireType(kind, name := next(words), enum=_enum(name))
        case Kind.SET:
            return WireType(kind, item=_next_type(words))
        case Kind.MAP:
            return WireType(kind, key=_next_type(words), item=_next_type(words))
        case _:
            return WireType(kind)


@cache
def _enum(name: str) -> Any:
    return StrEnum(name, {f"member{number}": x for number, x in enumerate(ENUMS[name])})
