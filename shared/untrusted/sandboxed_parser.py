"""Parses untrusted input, such as VM descriptions and disk images, in a sandboxed subprocess.

The parent stays responsive however long parsing takes. A thread would not be enough, because a
regular expression, for example, holds the GIL. Apart from system files, the subprocess can open
only its input file, and it has time and memory limits.

The parser runs as `python -m MODULE`. It reads from standard input, and writes either its result or
the reason for a rejection to standard output.
"""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from shared.process.own_python import PYTHON_COMMAND
from shared.untrusted.sandbox import IMAGE_CHECK_CPU_S_MAX, start_sandboxed

# The limits of the subprocess. The largest VM description takes 10 s of CPU time and 250 MB.
PARSE_TIMEOUT_S: Final = 600.0
CPU_S_MAX: Final = 60
MEMORY_BYTES_MAX: Final = 1024**3
# The CPU time is granted again for each such part of a file, up to IMAGE_CHECK_CPU_S_MAX. A
# VMDK of this size can hold 512 GiB of compressed data.
FILE_BYTES_PER_LIMIT: Final = 4 << 30
REJECTED_EXIT_CODE: Final = 3


class ParseError(ValueError):
    """The input could not be parsed. The message gives the reason.

    `is_rejection` is True if the parser rejected the input, and False if the subprocess crashed or
    exceeded a limit.
    """

    is_rejection = False


def parse_in_sandbox(
    module: str, text: bytes = b"", *, file: Path | None = None, file_bytes: int = 0
) -> bytes:
    """Run a parser module in the sandbox, and return its output.

    Args:
        module: The name of a module whose main function calls `run_parser`.
        text: The parser's standard input.
        file: A file that the parser may open. Its path is passed as the only argument.
        file_bytes: The size of that file, if the time limits should grow with it.

    Raises:
        ParseError: The parser rejected the input, crashed or exceeded a limit.
    """
    files = [] if file is None else [file]
    cpu_s_max = min((1 + file_bytes // FILE_BYTES_PER_LIMIT) * CPU_S_MAX, IMAGE_CHECK_CPU_S_MAX)
    timeout_s = PARSE_TIMEOUT_S + 2 * (cpu_s_max - CPU_S_MAX)
    with start_sandboxed(
        (*PYTHON_COMMAND, "-m", module, *map(str, files)),
        files,
        cpu_s_max=cpu_s_max,
        memory_bytes_max=MEMORY_BYTES_MAX,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        try:
            output, _ = process.communicate(text, timeout=timeout_s)
        except subprocess.TimeoutExpired as error:
            process.kill()
            raise ParseError(f"takes longer than {timeout_s:.0f} s to read") from error
    if process.returncode == REJECTED_EXIT_CODE:
        rejection = ParseError(output.decode())
        rejection.is_rejection = True
        raise rejection
    if process.returncode:
        raise ParseError("is too large to be read")
    return output


def run_parser(parse: Callable[[bytes], bytes]) -> None:
    """Run the subprocess side of `parse_in_sandbox`: apply `parse` to stdin and print the result.

    If `parse` raises ParseError, print its message and exit with `REJECTED_EXIT_CODE`.
    """
    try:
        sys.stdout.buffer.write(parse(sys.stdin.buffer.read()))
    except ParseError as error:
        sys.stdout.write(str(error))
        sys.exit(REJECTED_EXIT_CODE)
