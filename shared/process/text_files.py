"""Reads the text files that users write. An error never contains a file's content."""

import errno
from pathlib import Path
from typing import Final

TEXT_BYTES_MAX: Final = 16 << 20
_NOT_UTF_8: Final = "it is not UTF-8 text: save it as UTF-8, not UTF-16"


def read_text_file(path: Path) -> str:
    """Return the text of a UTF-8 file, without a byte order mark, and with newlines as line ends.

    Raises:
        OSError: The file cannot be read, is too large, or has another encoding.
    """
    with path.open(encoding="utf-8-sig") as file:
        try:
            text = file.read(TEXT_BYTES_MAX + 1)
        except UnicodeDecodeError:
            # That exception holds the file's bytes, which may be a secret.
            raise OSError(errno.EILSEQ, _NOT_UTF_8, str(path)) from None
    if len(text) > TEXT_BYTES_MAX:
        raise OSError(errno.EFBIG, f"it is larger than {TEXT_BYTES_MAX >> 20} MiB", str(path))
    if "\0" in text:  # UTF-16 without a byte order mark is valid UTF-8.
        raise OSError(errno.EILSEQ, _NOT_UTF_8, str(path))
    return text
