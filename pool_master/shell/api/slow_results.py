"""Reuses the result of a slow query, so that polling clients cannot occupy the leader."""

from collections.abc import Callable, Hashable
from typing import Final

# A result is reused only if it took at least SLOW_S to compute.
SLOW_S: Final = 0.25
MAX_AGE_S: Final = 60.0


class SlowResult[T]:
    """A cache for one result. `clock` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._cached: tuple[Hashable, float, T] | None = None

    def get(self, key: Hashable, compute: Callable[[], T]) -> T:
        """Return the last result for up to MAX_AGE_S if it was slow and `key` is unchanged.

        Otherwise return `compute()`.
        """
        began = self._clock()
        if self._cached is not None:
            cached_key, expires_at, result = self._cached
            if cached_key == key and began < expires_at:
                return result
        result, ended = compute(), self._clock()
        self._cached = (key, ended + MAX_AGE_S, result) if ended - began >= SLOW_S else None
        return result
