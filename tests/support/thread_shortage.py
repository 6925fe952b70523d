"""Simulates a process that has reached its limit of threads."""

from collections.abc import Iterator
from contextlib import contextmanager
from threading import Thread

import pytest


@contextmanager
def thread_shortage() -> Iterator[None]:
    """Make the start of every thread in the block fail."""

    def refuse(_thread: Thread) -> None:
        raise RuntimeError("can't start new thread")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Thread, "start", refuse)
        yield
