"""Wire values that are computed part by part, so that a large one need not fit into one step.

A part takes a few milliseconds to compute. The shell lets the event loop run between parts, and
sends each part before it computes the next (docs/design/event-log.md#large-reads).

An API method returns a plain value if one part suffices, and otherwise a `Streamed` value that has
done no work yet. The shell then calls the method again with a view of the pool (`Pool.view`).
"""

from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

# A computation that yields wherever it may be interrupted, and then returns its result.
type Steps[T] = Generator[None, None, T]
# The same for a computation with steps of any size: it yields the number of VMs handled in each.
type Work[T] = Generator[int, None, T]
VMS_PER_STEP: Final = 50

# The wire records that one part builds, and the stored values that one part reads.
RECORDS_PER_PART: Final = 50
VALUES_PER_PART: Final = 1_000
# The classes whose records describe many other objects, with their cost in ordinary records.
_RECORD_COSTS: Final = {"SR": 25, "host": 5}


@dataclass(frozen=True, slots=True)
class Streamed:
    """A list or map whose members are computed on demand. It can be read only once.

    A part is a `Member`, or a list or dict with further members, which contain no streamed value.
    An empty part stands for work that has produced no members.
    """

    is_map: bool
    parts: Iterable[Part]


@dataclass(frozen=True, slots=True)
class Member:
    """One member of a streamed value that is itself streamed. In a list, `key` is ignored."""

    key: str
    value: Streamed


type Part = list[Any] | dict[Any, Any] | Member


def record_cost(class_name: str) -> int:
    """Return how many of RECORDS_PER_PART one record of this class counts for."""
    return _RECORD_COSTS.get(class_name, 1)


def batches[T](items: Iterable[T], size: int) -> Iterator[list[T]]:
    """Yield the items in lists of at most `size`. They are copied first, so a table may be passed."""
    remaining = iter(list(items))
    while batch := list(islice(remaining, size)):
        yield batch


def in_parts[T](
    items: Collection[T], size: int, build: Callable[[list[T]], Any], *, is_map: bool = False
) -> Any:
    """Return `build(items)`, which is streamed if there are more than `size` items.

    `build` returns a list, or with `is_map` a dict.
    """
    if len(items) <= size:
        return build(list(items))
    return Streamed(is_map, map(build, batches(items, size)))


def list_part(value: Any) -> Part:
    """Return the part that adds one plain or streamed value to a list."""
    return Member("", value) if isinstance(value, Streamed) else [value]


def map_part(key: str, value: Any) -> Part:
    """Return the part that adds one plain or streamed value to a map."""
    return Member(key, value) if isinstance(value, Streamed) else {key: value}


def map_with(members: Mapping[str, Any]) -> Any:
    """Return a map with these members, which is streamed if one of them is."""
    if any(isinstance(value, Streamed) for value in members.values()):
        return Streamed(True, [map_part(key, value) for key, value in members.items()])
    return members


def collect(value: Any) -> Steps[Any]:
    """Compute all parts of a streamed value, and return it as a plain value."""
    if not isinstance(value, Streamed):
        return value
    whole: Any = {} if value.is_map else []
    for part in value.parts:
        members: Any = part
        if isinstance(part, Member):
            member = yield from collect(part.value)
            members = {part.key: member} if value.is_map else [member]
        (whole.update if value.is_map else whole.extend)(members)
        yield
    return whole


def in_steps[T](work: Work[T]) -> Steps[T]:
    """Run the work, yield whenever it has handled VMS_PER_STEP VMs, and return its result."""
    count = 0
    with closing(work):
        while True:
            try:
                count += next(work)
            except StopIteration as end:
                result: T = end.value
                return result
            if count >= VMS_PER_STEP:
                count = 0
                yield


def finish[T](steps: Generator[object, None, T]) -> T:
    """Run all steps without interruption, and return the result."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: T = end.value
            return result
