"""The building blocks of a validation: a check, a series of checks, and their context.

A check is a function that performs real operations. It passes by returning what it has observed. It
fails by raising `CheckFailed`, any other `ClientError` or an `OSError`, and is skipped by raising
`CheckSkipped`. The runner turns the outcome into a row of the report, and enforces the time limit.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from pool_master.core.rules.formatting import join_truncated
from shared.backup.managed_state import OwningJob
from shared.xenapi.validation import Area
from vmpool.client.api import api, task_api
from vmpool.client.errors import ClientError
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import BackgroundProgress, Progress

if TYPE_CHECKING:
    from vmpool.client.api_methods import Api


# Enough for a few operations on a server that needs 80 s to start a VM, and 125 s to migrate it.
CHECK_TIMEOUT_S: Final = 600.0
POLL_INTERVAL_S: Final = 0.25
HOSTS_LISTED_MAX: Final = 5


class CheckFailed(ClientError):
    """A check has found a fault. Without a `remedy`, the check's own remedy is reported."""

    def __init__(self, reason: str, remedy: str = "") -> None:
        super().__init__(reason)
        self.remedy = remedy


class CheckSkipped(ClientError):
    """A check cannot prove anything in this pool at this time."""

    def __init__(self, reason: str, remedy: str) -> None:
        super().__init__(reason)
        self.remedy = remedy


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """The state that the checks of one series share.

    Attributes:
        client: The series' own client. After a timeout or a cancellation, its tasks are cancelled,
            and each further call raises `Interrupted`.
        job: The owner of every object that a check creates.
        isolate: Runs a step that can hang with its own client and a time limit in seconds, and
            returns its result. After the limit, it raises OperationError, and the check can
            continue. Several threads may call it concurrently.
        progress: For functions that need one. The runner itself reports the validation's progress.
        cleanups: See `defer`.
    """

    client: PoolClient
    job: OwningJob
    isolate: Callable[[Callable[[PoolClient], str], float], str]
    progress: Progress = field(default_factory=BackgroundProgress)
    cleanups: list[Callable[[PoolClient], object]] = field(default_factory=list)

    @property
    def api(self) -> Api:
        """The API, for calls that the master answers alone."""
        return api(self.client)

    @property
    def tasks(self) -> Api:
        """The API, for operations that hosts execute. The runner can cancel their tasks."""
        return task_api(self.client, self.progress, "Validation")

    def defer(self, cleanup: Callable[[PoolClient], object]) -> None:
        """Call `cleanup` with a usable client after the series, in reverse order of deferral.

        Its errors are ignored, because the job finally removes and reports all that remains.
        """
        self.cleanups.append(cleanup)


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """One planned row of the report.

    Attributes:
        subject: The names of the tested objects.
        name: What is tried, such as "suspend and resume".
        action: Performs the check, and returns what it has observed.
        remedy: The advice after a failure, unless the error has its own.
        needs: The names of earlier checks in the series. If one has not passed, this is skipped.
        timeout_s: The time limit. If it expires, the rest of the series is skipped.
    """

    area: Area
    subject: str
    name: str
    action: Callable[[Context], str]
    remedy: str
    needs: tuple[str, ...] = ()
    timeout_s: float = CHECK_TIMEOUT_S


@dataclass(frozen=True, slots=True)
class Series:
    """Checks that run in order, and share their guests. Different series run concurrently.

    Attributes:
        hosts: The references of the hosts on which the series runs guests. The runner limits the
            number of series on each host.
    """

    checks: tuple[Check, ...]
    hosts: tuple[str, ...] = ()


def skipped(area: Area, subject: str, name: str, why: CheckSkipped) -> Series:
    """Return a series that only reports one check as skipped."""

    def skip(_context: Context) -> str:
        raise why

    return Series((Check(area=area, subject=subject, name=name, action=skip, remedy=why.remedy),))


def poll[T](probe: Callable[[], T | None], timeout_s: float) -> T | None:
    """Call `probe` until it returns a true value, and return that value; None after the timeout."""
    deadline = time.monotonic() + timeout_s
    while not (found := probe()):
        if time.monotonic() > deadline:
            return None
        time.sleep(POLL_INTERVAL_S)
    return found


def sentence(clause: str) -> str:
    """Return a clause of advice as a sentence, for a remedy."""
    return f"{clause[:1].upper()}{clause[1:]}."


def list_hosts(items: Sequence[str]) -> str:
    """Join the names of hosts, or phrases about them, to a text of limited length."""
    return join_truncated(items, HOSTS_LISTED_MAX)
