"""Keeps an error that nobody foresaw to what it is about: one host, VM, command or listener, or one of a process's jobs.

Whoever serves many runs what concerns each under `Defects.within`, and jobs under `again_and_again`. What has failed is
named in the log and, by `tell`, to people, each once in a while. The same error would come again for the next process, so
ending this one would help nobody.

Rule: not around what keeps the state of others right. If that fails, the process ends.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

import structlog

log = structlog.get_logger(__name__)

AGAIN_S: Final = 10.0
TOLD_AGAIN_S: Final = 600.0
# How many different ones are told in that time.
TOLD_MAX: Final = 50


def _nobody(_what: str, _error: Exception) -> None:
    pass


def name_of(work: Callable[[], object]) -> str:
    """Return the name of a function in the code."""
    named = work.func if isinstance(work, partial) else work
    return getattr(named, "__qualname__", repr(named))


class Defects:
    """The unforeseen errors of a process.

    Those of the types `fatal` still end it, also in groups. Those of the types `foreseen` pass `within`: around that is
    somebody who knows what to do.
    """

    def __init__(
        self,
        tell: Callable[[str, Exception], None] = _nobody,
        *,
        fatal: tuple[type[Exception], ...] = (),
        foreseen: tuple[type[Exception], ...] = (),
    ) -> None:
        self._tell = tell
        self._fatal = fatal
        self._foreseen = foreseen
        self._told: dict[str, float] = {}

    @contextmanager
    def within(self, what: str) -> Iterator[None]:
        """Run a block that is about `what`, and that may fail without its surroundings."""
        try:
            yield
        except self._foreseen:
            raise
        except Exception as error:  # noqa: BLE001 - that is the purpose
            self.note(what, error)

    def note(self, what: str, error: Exception) -> None:
        """Log the error and tell people of it, unless they know; raise it if it is fatal."""
        if isinstance(error, self._fatal) or (
            isinstance(error, ExceptionGroup) and error.subgroup(self._fatal) is not None
        ):
            raise error
        now = asyncio.get_running_loop().time()
        self._told = {name: at for name, at in self._told.items() if now - at < TOLD_AGAIN_S}
        if what in self._told or len(self._told) >= TOLD_MAX:
            return
        self._told[what] = now
        log.error("defect", about=what, exc_info=error)
        # The text of a task group's error does not name the cause. The log has the whole group.
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        self._tell(what, error)

    async def again_and_again(self, what: str, work: Callable[[], Awaitable[None]]) -> None:
        """Do the work to its end; if it fails, again after `AGAIN_S`."""
        while True:
            try:
                return await work()
            except Exception as error:  # noqa: BLE001 - that is the purpose
                self.note(what, error)
            await asyncio.sleep(AGAIN_S)
