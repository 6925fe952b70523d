"""Makes standard output one JSON document while a command runs with --json."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final, TextIO

from vmpool.client.errors import ApiError, ClientError, NotFound
from vmpool.client.exit_codes import EXIT_INTERRUPTED, EXIT_UNREACHABLE, EXIT_USAGE, exit_code_of

_KINDS: Final = {
    EXIT_USAGE: "usage",
    EXIT_UNREACHABLE: "unreachable",
    EXIT_INTERRUPTED: "interrupted",
}


class Results(list[Any]):
    """The results of a command. `is_array` prints them as an array even if there are fewer than two."""

    is_array = False


@dataclass(frozen=True, slots=True)
class JsonResults:
    """The process's real standard output, and the results that a command has declared so far."""

    stdout: TextIO
    results: Results = field(default_factory=Results)


COLLECTOR: Final = ContextVar[JsonResults | None]("json_results", default=None)


@contextmanager
def collect_results() -> Iterator[Results]:
    """Yield the list in which `Terminal.print_json` stores its values during the block.

    Any text that the block prints goes to standard error.
    """
    collector = JsonResults(sys.stdout)
    token = COLLECTOR.set(collector)
    try:
        with redirect_stdout(sys.stderr):
            yield collector.results
    finally:
        COLLECTOR.reset(token)


def error_document(error: ClientError, message: str, results: list[Any]) -> dict[str, Any]:
    """Return the JSON object for a failed command, with the results from before the failure."""
    kind, code, parameters = _KINDS.get(exit_code_of(error), "failed"), None, []
    if isinstance(error, ApiError):
        kind, code, parameters = "api", error.code, error.description[1:]
    elif isinstance(error, NotFound):
        kind = "not_found"
    details = {"kind": kind, "code": code, "parameters": parameters, "message": message}
    return {"error": details, "results": results}
