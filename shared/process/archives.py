"""Opens tar archives that others have made, without believing what their headers say of their own length and number."""

import io
import tarfile
from typing import BinaryIO, Final

# Of all headers together: enough for 40,000 files, each with extended attributes.
HEADERS_BYTES_MAX: Final = 64 << 20


class _Headers(io.RawIOBase):
    """A file of which only so much is read, until `left` is None."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.left: int | None = HEADERS_BYTES_MAX

    def read(self, size: int = -1) -> bytes:
        """Return the next bytes."""
        if self.left is not None:
            if not 0 <= size <= self.left:
                raise tarfile.ReadError("its list of files is too long")
            self.left -= size
        return self._file.read(size)

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Go to a place, and return it."""
        return self._file.seek(offset, whence)

    def seekable(self) -> bool:
        """Return that there is a way back."""
        return True


def listed_archive(file: BinaryIO) -> tarfile.TarFile:
    """Return the archive in a file that is not compressed, with all its members known; it is open as long as the file.

    Raises:
        TarError: it is damaged, or its headers are too long or too many.
        ValueError, IndexError: it is damaged where it says which parts of a file are not empty.
    """
    headers = _Headers(file)
    archive = tarfile.open(fileobj=headers, mode="r:")  # noqa: SIM115 - it holds nothing but the file
    archive.getmembers()
    headers.left = None
    return archive
