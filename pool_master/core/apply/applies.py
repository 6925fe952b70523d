"""`applies`: enters a function for the events that it applies, which the type of its second parameter names.

A fourth parameter whose type is a record (`vm: Vm`) gets the first object of that class that the event names. If that no
longer exists, the function is not called: the event changes nothing.
"""

from collections.abc import Callable
from typing import Final, NamedTuple, get_args, get_type_hints

from pool_master.core.log.events import Event
from pool_master.core.schema.datamodel import REF_CLASSES
from pool_master.core.state.pool import Touched

Function = Callable[..., Touched]


class Entry(NamedTuple):
    """How an event is applied. `about`: the class of the record that the function gets, and the event's field for it."""

    function: Function
    about: tuple[str, str] | None
    is_shapeless: bool


# One function for each type of event. It changes the state, and returns every object that it touched.
FUNCTIONS: Final[dict[type[Event], Entry]] = {}


def applies(function: Function, *, is_shapeless: bool = False) -> Function:
    """Enter a function that applies an event, or each event of a union."""
    _pool, event, _recorded, *records, _returned = get_type_hints(function).values()
    for kind in get_args(event) or (event,):
        assert kind not in FUNCTIONS, f"{kind.__name__} has two functions"
        FUNCTIONS[kind] = Entry(function, _about(kind, *records) if records else None, is_shapeless)
    return function


def applies_shapeless(function: Function) -> Function:
    """The same, for events that do not change where VMs can boot (`Pool.shape`).

    Any other event counts as such a change: a new one then costs time, not correctness.
    """
    return applies(function, is_shapeless=True)


def _about(kind: type[Event], record: type) -> tuple[str, str]:
    ref = record.__annotations__["ref"]
    return REF_CLASSES[ref], next(x for x, hint in kind.__annotations__.items() if hint is ref)
