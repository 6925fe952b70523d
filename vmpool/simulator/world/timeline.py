"""Records the states and events of each master, host and guest over time, for pictures.

A timeline without its clock is plain data, which can be sent to another process.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Span:
    """A period in which a lane (a master, host or VM) was in the state `kind`."""

    lane: str
    kind: str
    began: float
    ended: float
    text: str = ""
    is_paused: bool = False


@dataclass(frozen=True, slots=True)
class Mark:
    """An event of type `kind` in a lane (a master, host, VM or the pool) at the time `at`."""

    lane: str
    kind: str
    at: float
    text: str = ""


class Timeline:
    """Records states and events, with times in virtual seconds since its creation.

    The lanes are the `masters` and `hosts` in numerical order, and the UUIDs of VMs. `names` maps
    those UUIDs to VM names.
    """

    def __init__(
        self, clock: Callable[[], float], masters: Sequence[str] = (), hosts: Sequence[str] = ()
    ) -> None:
        self.masters, self.hosts = tuple(masters), tuple(hosts)
        self.names: dict[str, str] = {}
        self.spans: list[Span] = []
        self.marks: list[Mark] = []
        self._clock = clock
        self._zero = clock()
        self._open: dict[str, tuple[str, str, bool, float]] = {}

    @property
    def now(self) -> float:
        """The seconds since the timeline was created."""
        return self._clock() - self._zero

    def set_state(self, lane: str, kind: str, text: str = "", *, is_paused: bool = False) -> None:
        """End a lane's current state and start a new one, unless it is unchanged.

        If `kind` is "", the lane has no state from now on.
        """
        before = self._open.get(lane)
        if before is not None and before[:3] == (kind, text, is_paused):
            return
        self._end(lane)
        if kind:
            self._open[lane] = kind, text, is_paused, self.now

    def mark(self, lane: str, kind: str, text: str = "") -> None:
        """Record an event of type `kind` now, in the lane of a master, host, VM or the pool."""
        self.marks.append(Mark(lane, kind, self.now, text))

    def end(self) -> None:
        """Close the current span of every lane."""
        for lane in list(self._open):
            self._end(lane)

    def without_clock(self) -> Timeline:
        """Return a copy without the clock, which can be pickled for another process.

        Open spans are omitted, so call `end` first.
        """
        copy = Timeline(float, self.masters, self.hosts)
        copy.spans, copy.marks, copy.names = list(self.spans), list(self.marks), dict(self.names)
        return copy

    def _end(self, lane: str) -> None:
        if (open_span := self._open.pop(lane, None)) is not None:
            kind, text, is_paused, began = open_span
            self.spans.append(Span(lane, kind, began, self.now, text, is_paused))
