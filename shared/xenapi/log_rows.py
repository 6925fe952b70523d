"""The kinds of row in a result of `event.search_log`."""

from enum import StrEnum


class Row(StrEnum):
    """The value of a row's key `row`."""

    ACTION = "action"
    STEP = "step"
    EVENT = "event"
    ROUTINE = "routine"
    END = "end"
