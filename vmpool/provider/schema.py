"""Describes resources, and plans their changes by rules that all of them share.

- An omitted argument is not managed: it follows the pool.
- An argument that applies only at the creation keeps its recorded value. OpenTofu accepts that only
  if the value is not null, so an import records an empty value.
"""

import operator
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final

from vmpool.client.errors import UsageError
from vmpool.provider.session import Session

State = dict[str, Any]
# A value that is known only after the apply.
UNKNOWN: Final[Any] = type("Unknown", (), {})()
# Types, in the notation of the plugin protocol.
STRING, NUMBER, BOOL = "string", "number", "bool"
STRING_LIST, STRING_SET, STRING_MAP = ("list", STRING), ("set", STRING), ("map", STRING)


class Change(Enum):
    """The effect of a changed argument on an existing object."""

    UPDATE = auto()
    REPLACE = auto()
    IGNORE = auto()  # The argument applies only at the creation.
    OPTION = auto()  # The argument controls how other changes are made, and is recorded with them.
    COMPUTED = auto()  # The attribute cannot be configured.


@dataclass(frozen=True, slots=True)
class Attribute:
    """An argument or a result.

    Attributes:
        type: one of the types above, or the attributes of a nested object.
        keys: for a map of nested objects, its valid keys, which are device numbers.
        allowed: the valid strings or whole numbers; empty if there is no such limit.
        default: the value of an omitted argument at the creation.
        spelling: converts a configured text, or each one in a set, to the form that the pool gets.
        is_same: tells whether a recorded value means the same as a configured one.
    """

    type: str | tuple[str, str] | Attributes
    change: Change = Change.UPDATE
    is_required: bool = False
    is_sensitive: bool = False
    keys: range | None = None
    allowed: range | tuple[str, ...] = ()
    default: Any = UNKNOWN
    spelling: Callable[[str], str] | None = None
    is_same: Callable[[Any, Any], bool] | None = None


Attributes = dict[str, Attribute]
IDENTITY: Final = {name: Attribute(STRING, Change.COMPUTED) for name in ("id", "pool")}


@dataclass(frozen=True, slots=True, kw_only=True)
class Resource:
    """A resource type. Its functions receive the object's reference, and raise `ClientError`.

    Attributes:
        review: checks and adjusts a plan, given the prior state ({} for a new object), the
            configuration and the plan.
        create: stores `id` in the plan as soon as the object exists, so that an error keeps it.
        read: returns the current attributes, given the recorded ones. For an import, that is {}.
        update: receives the prior state, in which it may record its progress, and the plan.
    """

    class_name: str
    attributes: Attributes
    review: Callable[[Session, State, State, State], None]
    create: Callable[[Session, State], None]
    read: Callable[[Session, str, State], State]
    update: Callable[[Session, str, State, State], None]
    delete: Callable[[Session, str, State], None]


def validate(attributes: Attributes, config: State, prefix: str = "") -> None:
    """Raise `UsageError` for the first invalid value. Unknown values are checked once known."""
    for name, attribute in attributes.items():
        value, path, allowed = config.get(name), prefix + name, attribute.allowed
        if value is None or value is UNKNOWN:
            continue
        if allowed and not (isinstance(value, type(allowed[0])) and value in allowed):
            raise UsageError(f"{path} cannot be {value!r}: use {_describe(allowed)}")
        if (attribute.keys or isinstance(attribute.type, tuple)) and None in _members(value):
            raise UsageError(f"{path} contains null: remove that element")
        is_name = attribute.spelling is str.strip and (value or attribute.is_required)
        if is_name and "" in _texts(_respell(attribute, value)):
            raise UsageError(f"{path} is empty or has only spaces: specify a name")
        if isinstance(attribute.type, dict) and attribute.keys:
            for key, item in value.items():
                if key not in map(str, attribute.keys):
                    raise UsageError(f"{path} has the key {key!r}: use {_describe(attribute.keys)}")
                validate(attribute.type, known(item, {}), f"{path}[{key}].")
        elif isinstance(attribute.type, dict):
            validate(attribute.type, value, f"{path}.")


def _describe(allowed: range | tuple[str, ...]) -> str:
    if isinstance(allowed, range):
        return f"a whole number from {allowed[0]} to {allowed[-1]}"
    return " or ".join(map(repr, allowed))


def upgrade_state(attributes: Attributes, stored: State) -> State:
    """Return a stored state with exactly the attributes of this version, also in nested objects.

    A new attribute gets its default, because a plan without a refresh would take null for a change,
    which may replace the object. If it has none, it is null until the refresh.
    """
    return {
        name: _upgrade(attribute, stored.get(name, known(attribute.default)))
        for name, attribute in attributes.items()
    }


def _upgrade(attribute: Attribute, value: Any) -> Any:
    if value is None or not isinstance(nested := attribute.type, dict):
        return value
    if attribute.keys:
        return {key: _upgrade(Attribute(nested), item) for key, item in value.items()}
    return upgrade_state(nested, value)


def plan_values(attributes: Attributes, prior: State, config: State) -> State:
    """Return the planned attributes of an object. `prior` is {} if the object is new."""
    return {name: _plan(x, prior.get(name), config.get(name)) for name, x in attributes.items()}


def _plan(attribute: Attribute, old: Any, new: Any) -> Any:
    if new is None:
        return attribute.default if old is None or attribute.change is Change.OPTION else old
    if old is not None and attribute.change is Change.IGNORE:
        return old
    is_same = attribute.is_same or (attribute.spelling and operator.eq)
    if old is not None and is_known(new) and is_same and is_same(old, _respell(attribute, new)):
        return old
    if new is UNKNOWN or not isinstance(nested := attribute.type, dict):
        return new
    if not attribute.keys:
        return plan_values(nested, old or {}, new)
    return {key: _plan(Attribute(nested), (old or {}).get(key), x) for key, x in new.items()}


def respell_changes(attributes: Attributes, prior: State, plan: State) -> State:
    """Return the plan with its new values as the pool gets them. OpenTofu forbids planning these."""
    return plan | {
        name: _respell(attributes[name], value) for name, value in changed(prior, plan).items()
    }


def _respell(attribute: Attribute, value: Any) -> Any:
    nested = attribute.type
    if isinstance(nested, dict) and isinstance(value, dict):
        if attribute.keys:
            return {key: _respell(Attribute(nested), item) for key, item in value.items()}
        return {name: _respell(nested[name], item) for name, item in value.items()}
    if attribute.spelling and isinstance(value, list):
        return [_respell(attribute, item) for item in value]
    return attribute.spelling(value) if attribute.spelling and isinstance(value, str) else value


def _texts(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def is_same_id(recorded: str, configured: str) -> bool:
    """Compare UUIDs or MAC addresses. An empty one in the configuration counts as omitted."""
    return configured.lower() in {recorded.lower(), ""}


def is_same_set(recorded: list[str], configured: list[str]) -> bool:
    """Compare two sets, which arrive as lists in any order."""
    return {*recorded} == {*configured}


def known(value: Any, default: Any = None) -> Any:
    """Return `value`, or `default` if it is null or unknown."""
    return default if value is None or value is UNKNOWN else value


def is_known(value: Any) -> bool:
    """Return whether no part of `value` is unknown."""
    return value is not UNKNOWN and all(map(is_known, _members(value)))


def _members(value: Any) -> Iterator[Any]:
    if isinstance(value, dict | list):
        yield from value.values() if isinstance(value, dict) else value


def fill_unknown(planned: Any, actual: Any) -> Any:
    """Return the plan with the actual value, or else null, in place of each unknown one."""
    if isinstance(planned, dict):
        return {key: fill_unknown(x, (actual or {}).get(key)) for key, x in planned.items()}
    return actual if planned is UNKNOWN else planned


def changed(prior: State, plan: State) -> State:
    """Return the planned attributes that differ from the prior ones, also unknown ones."""
    return {name: value for name, value in plan.items() if value != prior.get(name)}


def to_fields(values: State, fields: Mapping[str, str]) -> State:
    """Return the known `values` under the XenAPI field names that `fields` has for them."""
    return {x: values[name] for name, x in fields.items() if known(values.get(name)) is not None}
