"""Reads the text that users supply in files and on standard input.

UTF-8 gives the same text with or without a byte order mark, and with any line ends. Every failure
is an OSError, whose `strerror` is a clause about the file. An error never contains its content.
"""

import errno
import io
import os
import sys
from pathlib import Path
from typing import Final

TEXT_BYTES_MAX: Final = 16 << 20
NOT_UTF_8: Final = "it is not UTF-8 text: save it as UTF-8, not UTF-16"
_STANDARD_INPUT: Final = "standard input"


def read_text_file(path: Path, bytes_max: int = TEXT_BYTES_MAX) -> str:
    """Return the text of a UTF-8 file, without a byte order mark, and with newlines as line ends.

    Raises:
        OSError: The file cannot be read, is too large, or has another encoding.
    """
    return decode_text(read_small_file(path, bytes_max), str(path))


def read_standard_input(*, is_one_line: bool = False) -> str:
    """Return standard input like a text file, or only its next line without the line end."""
    read = sys.stdin.buffer.readline if is_one_line else sys.stdin.buffer.read
    content = read(TEXT_BYTES_MAX + 1)
    _check_size(len(content), TEXT_BYTES_MAX, _STANDARD_INPUT)
    text = decode_text(content, _STANDARD_INPUT)
    return text.partition("\n")[0] if is_one_line else text


def read_small_file(path: Path, bytes_max: int = TEXT_BYTES_MAX) -> bytes:
    """Return the bytes of a file that need not be text. Raise OSError if it is too large."""
    with path.open("rb") as file:
        _check_size(os.fstat(file.fileno()).st_size, bytes_max, str(path))
        content = file.read(bytes_max + 1)  # A pipe or a device has no size.
    _check_size(len(content), bytes_max, str(path))
    return content


def decode_text(content: bytes, name: str) -> str:
    """Return the text in the bytes of the file `name`. Raise OSError for another encoding."""
    try:
        text = io.TextIOWrapper(io.BytesIO(content), encoding="utf-8-sig").read()
    except UnicodeDecodeError:
        # That exception holds the file's bytes, which may be a secret.
        raise OSError(errno.EILSEQ, NOT_UTF_8, name) from None
    if "\0" in text:  # UTF-16 without a byte order mark is valid UTF-8.
        raise OSError(errno.EILSEQ, NOT_UTF_8, name)
    return text


def _check_size(size: int, bytes_max: int, name: str) -> None:
    if size > bytes_max:
        raise OSError(errno.EFBIG, f"it is larger than the limit of {bytes_max >> 20} MiB", name)
