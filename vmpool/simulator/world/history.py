"""Records all client calls and their responses, for the linearizability check.

A call that gets no response stays open forever, because its effect is unknown. Times are virtual
seconds in a simulation.
"""

import math
from dataclasses import dataclass, field
from typing import Any

from pool_master.shell.http.calls import Call, Failure, Success


@dataclass(slots=True, eq=False)
class CallRecord:
    """A call that reached a master, and its response.

    `parameters` excludes the session. `called` and `answered` are times, and `answered` is infinity
    if there was no response.
    """

    method: str
    parameters: list[Any]
    called: float
    master: str
    answered: float = math.inf
    response: Success | Failure | None = None

    @property
    def is_success(self) -> bool:
        """Whether the call received a successful response."""
        return isinstance(self.response, Success)

    @property
    def value(self) -> Any:
        """The call's result, or None if it failed or got no response."""
        return self.response.value if isinstance(self.response, Success) else None

    @property
    def failure(self) -> list[str]:
        """The error code and its parameters, or an empty list if no error was received."""
        return self.response.description if isinstance(self.response, Failure) else []


@dataclass(slots=True)
class History:
    """All calls of one run.

    Attributes:
        known_at: For each log position, the time by which the leader had applied it.
        begins_after: The number of events that existed before the first of `calls`.
    """

    calls: list[CallRecord] = field(default_factory=list)
    known_at: list[float] = field(default_factory=list)
    begins_after: int = 0

    def record_call(self, call: Call, *, master: str, now: float) -> CallRecord:
        """Record that a call has reached a master, and return its record."""
        # Omit the session, which is irrelevant here.
        record = CallRecord(call.method, call.parameters[1:], now, master)
        self.calls.append(record)
        return record

    @staticmethod
    def record_response(record: CallRecord, response: Success | Failure, *, now: float) -> None:
        """Store a response and its arrival time in a call's record.

        Any response to `event.from`, even a failure, is stored as a success without a value.
        """
        record.answered = now
        # Events are checked separately, and can be large.
        record.response = Success(value=None) if record.method == "event.from" else response

    def record_leader_position(self, position: int, now: float) -> None:
        """Record that the leader had applied the event log up to `position` by the time `now`.

        Positions that already have an earlier time keep it.
        """
        while len(self.known_at) < position:
            self.known_at.append(now)

    def applied_at(self, position: int) -> float:
        """Return the time by which the leader had applied this position, or infinity."""
        index = position - 1
        return self.known_at[index] if index < len(self.known_at) else math.inf
