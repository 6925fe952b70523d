"""The kinds of row in a result of `event.search_log`, and the limit of `event.get_task_titles`."""

from enum import StrEnum
from typing import Final

TITLED_TASKS_MAX: Final = 200


class Row(StrEnum):
    """The value of a row's key `row`."""

    ACTION = "action"
    STEP = "step"
    EVENT = "event"
    ROUTINE = "routine"
    END = "end"
