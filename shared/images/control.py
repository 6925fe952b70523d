"""The progress, cancellation and space claim of a long operation on disk images."""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final, Protocol

from shared.xenapi.errors import SrFull, TaskCancelled

Progress = Callable[[float], None]
# How soon a bulk write notices its cancellation. Fast storage writes 50 MiB in this time.
CANCEL_POLL_INTERVAL_S: Final = 0.02
# A ZFS dataset or an NFS share that has reached its quota is full too.
NO_SPACE_ERRORS: Final = (errno.ENOSPC, errno.EDQUOT)


class Cancelled(TaskCancelled):
    """The command was cancelled."""


class Space(Protocol):
    """The space claim of a bulk write. The methods block, so only threads call them."""

    directory: Path

    def expect(self, needed: int) -> None:
        """Set the job's size estimate to `needed` bytes, or raise SrFull if that does not fit."""
        ...

    def check(self) -> None:
        """Raise SrFull if the job must not write any more."""
        ...

    def release(self) -> None:
        """Withdraw the claim early, because the job has written everything."""
        ...


class CommandControl:
    """The progress callback, cancellation check and optional space claim of one command."""

    def __init__(
        self, on_progress: Progress, is_cancelled: Callable[[], bool], *, space: Space | None = None
    ) -> None:
        self.on_progress = on_progress
        self.is_cancelled = is_cancelled
        self.space = space

    def part(self, number: int, count: int) -> CommandControl:
        """Return a `CommandControl` that reports progress as part `number` (from 0) of `count` equal parts."""

        def on_progress(share: float) -> None:
            self.on_progress((number + share) / count)

        return CommandControl(on_progress, self.is_cancelled, space=self.space)

    def check(self) -> None:
        """Raise `Cancelled` if the command has been cancelled."""
        if self.is_cancelled():
            raise Cancelled

    async def sleep(self, seconds: float) -> None:
        """Sleep, but return early if the command is cancelled."""
        import asyncio  # noqa: PLC0415 - the CLI imports this module, and must start quickly

        for _ in range(round(seconds / CANCEL_POLL_INTERVAL_S)):
            await asyncio.sleep(CANCEL_POLL_INTERVAL_S)
            if self.is_cancelled():
                return


def mentions_no_space(text: str) -> bool:
    """Return whether the error message of a program says that its storage is full."""
    return any(os.strerror(number) in text for number in NO_SPACE_ERRORS)


def sr_full_error(needed: int, available: int) -> SrFull:
    """Return the error for an SR that has `available` bytes free, but needs `needed`."""
    return SrFull(str(needed), str(available))
