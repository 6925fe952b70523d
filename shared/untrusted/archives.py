"""Opens untrusted tar archives with a limit on the total size of their headers."""

import io
import tarfile
from typing import BinaryIO, Final

# The limit for all headers together. It is enough for 40,000 files with extended attributes.
HEADERS_BYTES_MAX: Final = 64 << 20


class _LimitedReader(io.RawIOBase):
    """A file wrapper that reads at most `remaining` more bytes. None removes the limit."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.remaining: int | None = HEADERS_BYTES_MAX

    def read(self, size: int = -1) -> bytes:
        """Read up to `size` bytes, or raise tarfile.ReadError if that would exceed the limit.

        While a limit is set, a negative `size` (the default) also raises that error.
        """
        if self.remaining is not None:
            if not 0 <= size <= self.remaining:
                raise tarfile.ReadError("the archive's file list is too long")
            self.remaining -= size
        return self._file.read(size)

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Move to an offset, and return the new position."""
        return self._file.seek(offset, whence)

    def seekable(self) -> bool:
        """Return True, because tarfile must be able to seek."""
        return True


def open_untrusted_tar(file: BinaryIO) -> tarfile.TarFile:
    """Open an uncompressed tar archive and load all of its member headers.

    The archive is usable for as long as `file` is open.

    Raises:
        TarError: The archive is damaged, or its headers exceed `HEADERS_BYTES_MAX`.
        ValueError, IndexError: The map of a sparse file is damaged.
    """
    headers = _LimitedReader(file)
    archive = tarfile.open(fileobj=headers, mode="r:")  # noqa: SIM115 - the caller closes the file
    archive.getmembers()
    headers.remaining = None
    return archive
