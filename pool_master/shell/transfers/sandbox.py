"""Runs the parsers for untrusted VM descriptions in a sandboxed process."""

import asyncio
from collections.abc import Callable
from typing import Final

from shared.untrusted import sandboxed_parser
from shared.untrusted.sandboxed_parser import ParseError, parse_in_sandbox
from shared.xenapi.errors import ImportFailed

_parser_lock: Final = asyncio.Lock()


def parse_description(module: str, name: str, text: bytes) -> bytes:
    """Parse `text` in a sandboxed process, and return the parser's output.

    Args:
        module: the parser module, whose main function calls `serve_parser`.
        name: the file name, for error messages.

    Raises:
        ImportFailed: the parser rejected the text, crashed or exceeded a limit.
    """
    try:
        return parse_in_sandbox(module, text)
    except ParseError as error:
        raise ImportFailed(str(error) if error.is_rejection else f"{name} {error}") from error


async def parse_description_async(module: str, name: str, text: bytes) -> bytes:
    """Parse `text` in a sandboxed process without blocking, and return the parser's output.

    Only one such parser runs at a time. `module` is the parser's Python module, and `name` the file
    name for error messages.

    Raises:
        ImportFailed: the parser rejected the text, crashed or exceeded a limit.
    """
    async with _parser_lock:
        return await asyncio.to_thread(parse_description, module, name, text)


def serve_parser(parse: Callable[[bytes], bytes]) -> None:
    """Act as the sandboxed process: parse standard input, and write the result.

    An ImportFailed from `parse` is reported to the parent process as a rejection.
    """

    def parse_or_reject(text: bytes) -> bytes:
        try:
            return parse(text)
        except ImportFailed as error:
            raise ParseError(error.parameters[0]) from error

    sandboxed_parser.run_parser(parse_or_reject)
