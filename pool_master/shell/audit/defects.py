"""Confines a bug in the description of an event to that event's entry.

The audit index reads the log in order, so an exception that one event always causes would stop it
for good. The entry gets a plain description instead, and the error is reported as an internal error.
"""

import sqlite3
from collections.abc import Callable
from typing import override

from msgspec import DecodeError

from shared.process.internal_errors import InternalErrorHandler


class Defects(InternalErrorHandler):
    """Holds the errors until `pass_to` is called, because the index works outside the event loop.

    Errors of the index's file are not caught. The index is rebuilt after them.
    """

    def __init__(self) -> None:
        super().__init__(expected=(sqlite3.Error, DecodeError))
        self._errors: dict[str, Exception] = {}

    def attempt[Result](self, event: object, step: Callable[[], Result]) -> Result | None:
        """Return the result of a step that describes `event`, or None if the step fails."""
        with self.isolate(f"description of {type(event).__name__} in the audit log"):
            return step()
        return None

    @override
    def report(self, subject: str, error: Exception) -> None:
        self._errors.setdefault(subject, error)

    def pass_to(self, handler: InternalErrorHandler) -> None:
        """Report one error for each type of event that has failed since the last call."""
        while self._errors:
            handler.report(*self._errors.popitem())
