"""Checks the linearizability of the operations on one object.

This is the algorithm of Wing and Gong with Lowe's memoization. It searches for an order in which
each operation takes effect at one instant between its call and its response, and in which every
response matches the model.

The model returns all states that an operation may lead to. The search therefore works on sets of
states, and never visits a combination twice. The number of steps is limited.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Final

STEPS_MAX: Final = 200_000


@dataclass(frozen=True, slots=True)
class Operation[S]:
    """One operation on the object.

    Attributes:
        called: The time of the call.
        answered: The time of the response, or infinity if there was none.
        after: Maps a state to the possible next states. An empty result means that the response is
            impossible in that state.
        text: A description for reports.
    """

    called: float
    answered: float
    after: Callable[[S], tuple[S, ...]]
    text: str


class Verdict(Enum):
    """The possible results of a search."""

    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    ABORTED = "the search was aborted"


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of a search.

    If no valid order exists, `before` describes the longest valid prefix, and `stuck` describes the
    operations that were tried next.
    """

    verdict: Verdict
    steps: int
    stuck: tuple[str, ...] = ()
    before: tuple[str, ...] = ()


@dataclass(slots=True)
class _Frame[S]:
    """A node of the depth-first search.

    `done` is a bit mask of the operations that have been ordered, and `low` is the first operation
    with a response that has not.
    """

    states: frozenset[S]
    done: int
    low: int
    candidates: Iterator[int]
    chosen: int = -1


def check[S](
    operations: list[Operation[S]], initial: S, *, steps_max: int = STEPS_MAX
) -> CheckResult:
    """Search for a linearization of `operations`, starting in the state `initial`.

    The verdict is ABORTED if the search needs more than `steps_max` steps.
    """
    return _Search(operations, initial, steps_max).run()


class _Search[S]:
    def __init__(self, operations: list[Operation[S]], initial: S, steps_max: int) -> None:
        ordered = sorted(operations, key=lambda each: each.called)
        closed = [each for each in ordered if each.answered < math.inf]
        # Operations without a response may take effect at any later time, or never, so they are
        # tried last.
        self._operations = closed + [each for each in ordered if each.answered == math.inf]
        self._answered_count = len(closed)
        self._answered_mask = (1 << self._answered_count) - 1
        self._initial = frozenset((initial,))
        self._steps_max = steps_max
        self._seen: set[tuple[int, frozenset[S]]] = set()
        self._farthest: tuple[int, list[int], list[int]] = (-1, [], [])

    def run(self) -> CheckResult:
        steps = 0
        stack = [self._frame(self._initial, 0, 0)]
        while stack:
            frame = stack[-1]
            if frame.done & self._answered_mask == self._answered_mask:
                return CheckResult(Verdict.LINEARIZABLE, steps)
            number = next(frame.candidates, -1)
            if number < 0:
                self._record_dead_end(stack)
                stack.pop()
                continue
            steps += 1
            if steps > self._steps_max:
                return CheckResult(Verdict.ABORTED, steps)
            after = self._operations[number].after
            states = frozenset(left for state in frame.states for left in after(state))
            done = frame.done | 1 << number
            if states and (done, states) not in self._seen:
                self._seen.add((done, states))
                frame.chosen = number
                stack.append(self._frame(states, done, frame.low))
        return self._failure_result(steps)

    def _frame(self, states: frozenset[S], done: int, low: int) -> _Frame[S]:
        while low < self._answered_count and done >> low & 1:
            low += 1
        return _Frame(states, done, low, iter(self._candidates(done, low)))

    def _candidates(self, done: int, low: int) -> list[int]:
        """Return the indexes of the operations that may come next in the sequential order.

        These were called before any remaining operation got its response. `done` is a bit mask of
        the operations that are already ordered, and `low` is the first index to consider.
        """
        operations, earliest, found = self._operations, math.inf, []
        for number in range(low, self._answered_count):
            if done >> number & 1:
                continue
            operation = operations[number]
            if operation.called > earliest:
                break
            found.append(number)
            earliest = min(earliest, operation.answered)
        found.sort(key=lambda number: operations[number].answered)
        for number in range(self._answered_count, len(operations)):
            if operations[number].called > earliest:
                break
            if not done >> number & 1:
                found.append(number)
        return found

    def _record_dead_end(self, stack: list[_Frame[S]]) -> None:
        """Remember the current path if it is the longest so far, for the failure report."""
        depth = sum(1 for frame in stack if 0 <= frame.chosen < self._answered_count)
        if depth > self._farthest[0]:
            last = stack[-1]
            path = [frame.chosen for frame in stack[:-1]]
            self._farthest = depth, path, self._candidates(last.done, last.low)

    def _failure_result(self, steps: int) -> CheckResult:
        _, path, stuck = self._farthest

        def texts(numbers: list[int]) -> tuple[str, ...]:
            return tuple(self._operations[number].text for number in numbers)

        return CheckResult(Verdict.NOT_LINEARIZABLE, steps, stuck=texts(stuck), before=texts(path))
