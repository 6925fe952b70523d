"""Waits for the locks of a backup target by polling.

The locks themselves never block (see lock_files.py), so a waiting process retries until a timeout.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Final

from shared.process.retry import retry
from vmpool.backup.errors import TargetBusy

# An NFS server retains the locks of a dead machine for 90 s, so the timeout must be longer.
LOCK_TIMEOUT_S: Final = 300.0
RETRY_DELAY_S: Final = 1.0


def retry_while_busy[T](attempt: Callable[[], T]) -> T:
    """Call `attempt` and return its result, retrying as long as it raises TargetBusy.

    Raises:
        TargetBusy: The target is still locked after LOCK_TIMEOUT_S.
    """
    return retry(attempt, (TargetBusy,), timeout_s=LOCK_TIMEOUT_S, delay_s=RETRY_DELAY_S)


@contextmanager
def wait_for_lock(lock: Callable[[], AbstractContextManager[object]]) -> Iterator[None]:
    """Acquire a target's lock, waiting for up to LOCK_TIMEOUT_S, and hold it until exit.

    Raises:
        TargetBusy: The target is still locked after that time.
    """
    with ExitStack() as stack:
        retry_while_busy(lambda: stack.enter_context(lock()))
        yield


def wait_until_free(lock: Callable[[], AbstractContextManager[object]]) -> None:
    """Like `wait_for_lock`, but release the lock immediately."""
    with wait_for_lock(lock):
        pass
