"""The errors of the client library, which are also the base classes of its users' errors.

The text of an error is one line for the user. A program's entry point prints it, and takes its exit
code from `exit_codes.py`.
"""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

NO_LEADER_CODES: Final = ("HOST_STILL_BOOTING", "HOST_IS_SLAVE")
# The XenAPI errors whose last parameter can be a sentence, with their number of parameters.
_PARAMETER_COUNTS: Final = {
    "BACKUP_FAILED": 1,
    "IMPORT_ERROR": 1,
    "INTERNAL_ERROR": 1,
    "OPERATION_NOT_ALLOWED": 1,
    "INVALID_VALUE": 2,
    "VALUE_NOT_SUPPORTED": 3,
}


class ClientError(Exception):
    """The base class of all expected errors."""


class ApiError(ClientError):
    """A XenAPI error that the pool returned for a call or a task.

    Attributes:
        description: The error code, followed by its parameters.
        names: The object names for the references in `description`. They are looked up while the
            session is still open.
        method: The API method that has failed, or "" if it is unknown.
    """

    def __init__(self, description: list[str], method: str = "") -> None:
        super().__init__(" ".join(description))
        self.description = description
        self.method = method.removeprefix("Async.")
        self.names: dict[str, str] = {}

    @classmethod
    def from_http_body(cls, body: bytes) -> ApiError:
        """Return the error in an HTTP response, whose code and parameters are joined by spaces."""
        text = body.decode(errors="replace").strip()
        return cls(text.split(maxsplit=_PARAMETER_COUNTS.get(text.partition(" ")[0], -1)))

    @property
    def code(self) -> str:
        """The XenAPI error code, or INTERNAL_ERROR if the description is empty."""
        return self.description[0] if self.description else "INTERNAL_ERROR"


class NotFound(ClientError):
    """An object does not exist, or its name matches more than one object."""


class OperationError(ClientError):
    """A failure other than a XenAPI error, such as an unreadable file or a timeout."""


class UsageError(ClientError):
    """The command line is invalid or incomplete."""


class Unreachable(ClientError):
    """No server responds, its certificate is not trusted, or it is not a XenAPI server."""


class NoResponse(Unreachable):
    """The connection to a server failed or timed out."""


class Interrupted(ClientError):
    """The user pressed Ctrl-C, or SIGTERM arrived. The text describes the resulting state."""


def is_leader_unavailable(error: ClientError) -> bool:
    """Return whether an error only means that the leader cannot be reached at present."""
    return isinstance(error, Unreachable) or (
        isinstance(error, ApiError) and error.code in NO_LEADER_CODES
    )


@contextmanager
def undo_on_error(undo: Callable[..., object], *parameters: object) -> Iterator[None]:
    """Call `undo(*parameters)` if the block fails or is interrupted, and re-raise.

    A `ClientError` from `undo` is suppressed, so that it does not hide the original error.
    """
    try:
        yield
    except BaseException:
        with suppress(ClientError):
            undo(*parameters)
        raise


@contextmanager
def ignore_deleted(ref: str = "") -> Iterator[None]:
    """Skip the rest of the block if an object that it uses no longer exists (HANDLE_INVALID).

    The pool deletes expired snapshots and replicas in the background, so they can disappear between
    any two calls. With `ref`, only the absence of that object is ignored.
    """
    try:
        yield
    except ApiError as error:
        if error.code != "HANDLE_INVALID" or (ref and ref not in error.description):
            raise


@contextmanager
def wrap_os_error(prefix: str) -> Iterator[None]:
    """Re-raise an OSError in the block as an `OperationError` with the text "prefix: reason"."""
    try:
        yield
    except OSError as error:
        raise OperationError(f"{prefix}: {error.strerror or error}") from error


def _on_hangup(*_: object) -> None:
    """Interrupt once, and discard further output, whose failure would abort the cleanup."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    with open(os.devnull, "wb") as null:
        for descriptor in (1, 2):
            os.dup2(null.fileno(), descriptor)
    raise KeyboardInterrupt


@contextmanager
def interruptible(consequence: str) -> Iterator[None]:
    """Convert Ctrl-C, SIGTERM and SIGHUP in the block to `Interrupted`, so that cleanup code runs.

    The handlers stay installed after the block.

    Args:
        consequence: The state that an interruption leaves, for the error message.
    """
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:  # nohup ignores it.
        signal.signal(signal.SIGHUP, _on_hangup)
    try:
        yield
    except KeyboardInterrupt:
        raise Interrupted(f"interrupted; {consequence}") from None
