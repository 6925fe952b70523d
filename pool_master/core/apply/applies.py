"""The `applies` decorator, which registers the function that applies an event type.

The type of the function's second parameter selects the events. An optional fourth parameter with a
record type (`vm: Vm`) receives the first object of that class that the event refers to. If that
object no longer exists, the function is not called and the event changes nothing.
"""

from collections.abc import Callable
from typing import Final, NamedTuple, get_args, get_type_hints

from pool_master.core.log.events import Event
from pool_master.core.schema.datamodel import REF_CLASSES
from pool_master.core.state.pool import Touched

Function = Callable[..., Touched]


class EventHandler(NamedTuple):
    """The registered function for one event type.

    `target` describes the record that is passed to the function: its XenAPI class, and the event
    field that holds its reference. It is None if the function takes no record.
    """

    function: Function
    target: tuple[str, str] | None


# One function for each event type. It changes the state and returns every object that it touched.
EVENT_HANDLERS: Final[dict[type[Event], EventHandler]] = {}


def applies(function: Function) -> Function:
    """Register a function as the handler of an event type, or of each event type in a union.

    The annotation of the function's second parameter selects the types. The function is returned
    unchanged. A second handler for the same type fails an assertion.
    """
    _pool, event, _recorded, *records, _returned = get_type_hints(function).values()
    for kind in get_args(event) or (event,):
        assert kind not in EVENT_HANDLERS, f"{kind.__name__} has two handlers"
        EVENT_HANDLERS[kind] = EventHandler(
            function, _target_field(kind, *records) if records else None
        )
    return function


def _target_field(kind: type[Event], record: type) -> tuple[str, str]:
    """Return the record's XenAPI class, and the first event field that refers to such a record."""
    ref = record.__annotations__["ref"]
    return REF_CLASSES[ref], next(x for x, hint in kind.__annotations__.items() if hint is ref)
