"""Input files that are named on the command line, including pipes and compressed files.

Standard input and a shell's <(...) can be read only once. If random access is needed, as for most
disk images, they are copied to a temporary file.
"""

import errno
import io
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import IO, BinaryIO, Final, cast

from shared.xenapi.chunks import CHUNK_BYTES_MAX
from vmpool.client.errors import OperationError, wrap_os_error
from vmpool.client.transfers import TRANSFER_CHUNK_BYTES

STANDARD_INPUT: Final = ("-", "/dev/stdin", "/dev/fd/0")
# The decompression tools by magic number. Given only the first HEAD_BYTES of a file, each of them
# writes the beginning of the content.
DECOMPRESSORS: Final = {
    b"\x1f\x8b": "gzip",
    b"BZh": "bzip2",
    b"\xfd7zXZ\0": "xz",
    b"\x28\xb5\x2f\xfd": "zstd",
}
HEAD_BYTES: Final = 1 << 18
ZEROES: Final = bytes(TRANSFER_CHUNK_BYTES)
# /tmp may be in memory, where disk images do not fit.
_TEMPORARY_DIRECTORY: Final = "/var/tmp"  # noqa: S108 - the temporary files have no names


@dataclass(frozen=True, slots=True)
class InputFile:
    """An open input file that is positioned at its start.

    Attributes:
        head: A copy of the first HEAD_BYTES, for format detection.
        size: The size in bytes, or None for a stream that can be read only once.
    """

    name: str
    file: BinaryIO
    head: bytes
    size: int | None

    @property
    def stem(self) -> str:
        """The file name without directory and suffix, or "imported" for a stream."""
        return "imported" if self.size is None else Path(self.name).stem

    @property
    def decompressor(self) -> str:
        """The tool that decompresses the file, or "" if the file is not compressed."""
        return next((x for start, x in DECOMPRESSORS.items() if self.head.startswith(start)), "")

    def read(self, offset: int, length: int) -> bytes:
        """Return up to `length` bytes at `offset`. For a stream, only `head` is available."""
        if self.size is None:
            return self.head[offset:][:length]
        self.file.seek(offset)
        data = self.file.read(length)
        self.file.seek(0)
        return data

    @contextmanager
    def as_seekable(self) -> Iterator[InputFile]:
        """Yield this file if it is seekable, and otherwise a sparse temporary copy.

        Raises:
            OperationError: The copy failed, for example for lack of space.
        """
        if self.size is not None:
            yield self
            return
        directory = temporary_directory()
        with ExitStack() as stack:
            try:
                copy = stack.enter_context(tempfile.TemporaryFile(dir=directory))
                for piece in read_chunks(self.file):
                    if ZEROES.startswith(piece):
                        copy.seek(len(piece), io.SEEK_CUR)
                    else:
                        copy.write(piece)
                size = copy.truncate()
                copy.seek(0)
            except OSError as error:
                raise OperationError(
                    f"cannot copy {self.name} to a temporary file in {directory} ({error.strerror}): "
                    "set TMPDIR to another directory"
                ) from error
            yield InputFile(self.name, copy, self.head, size)


def temporary_directory() -> str:
    """Return the directory for temporary files of the size of disk images."""
    return os.environ.get("TMPDIR") or _TEMPORARY_DIRECTORY


@contextmanager
def open_input(name: str) -> Iterator[InputFile]:
    """Open a file for the duration of the block. The name "-" means standard input.

    Raises:
        OperationError: The file cannot be read, or is empty.
    """
    with wrap_os_error(f"{name} cannot be read"):
        opened = sys.stdin.buffer if name in STANDARD_INPUT else Path(name).open("rb")  # noqa: SIM115 - closed below
        size = opened.seek(0, io.SEEK_END) if opened.seekable() else None
        if size:
            opened.seek(0)
        source = stream_input(name, read_chunks(opened))
    with opened:
        if not source.head:
            raise OperationError(f"{name} is empty")
        if size:
            opened.seek(0)
            source = InputFile(name, opened, source.head, size)
        yield source


def stream_input(name: str, chunks: Iterator[bytes]) -> InputFile:
    """Return a non-seekable `InputFile` that reads its content from `chunks` on demand.

    The chunks that make up the head are read immediately.
    """
    head = b""
    while len(head) < HEAD_BYTES and (chunk := next(chunks, b"")):
        head += chunk
    file = cast(
        "BinaryIO", io.BufferedReader(_IteratorReader(chain((head,), chunks)), TRANSFER_CHUNK_BYTES)
    )
    return InputFile(name, file, head[:HEAD_BYTES], None)


def read_chunks(file: IO[bytes]) -> Iterator[bytes]:
    """Yield the rest of a file in chunks of at most 1 MiB."""
    while chunk := file.read(TRANSFER_CHUNK_BYTES):
        yield chunk


class _IteratorReader(io.RawIOBase):
    """A raw binary stream that reads from an iterable of byte strings."""

    def __init__(self, pieces: Iterable[bytes]) -> None:
        self._pieces = iter(pieces)
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override] # io passes a memoryview
        self._rest = self._rest or memoryview(next(self._pieces, b""))
        count = min(len(buffer), len(self._rest))
        buffer[:count], self._rest = self._rest[:count], self._rest[count:]
        return count


def decompressed_head(source: InputFile) -> bytes:
    """Return the beginning of a file's content, after decompression if it is compressed.

    The result is empty if the decompression tool is not installed. Decompression errors are
    ignored.
    """
    if not source.decompressor:
        return source.head
    with suppress(FileNotFoundError):  # `open_decompressed` reports a missing tool.
        argv = (source.decompressor, "-dcq")
        return subprocess.run(argv, input=source.head, capture_output=True, check=False).stdout
    return b""


@contextmanager
def open_decompressed(source: InputFile) -> Iterator[InputFile]:
    """Yield a stream of a file's decompressed content, or the file itself if not compressed.

    Raises:
        OperationError: The file is corrupt, or the decompression tool is not installed.
    """
    if not source.decompressor:
        yield source
        return
    pipe = subprocess.PIPE
    try:
        process = subprocess.Popen(
            (source.decompressor, "-dcq"), stdin=pipe, stdout=pipe, stderr=pipe
        )
    except FileNotFoundError:
        raise OperationError(
            f"{source.name} is compressed with {source.decompressor}, which is not installed"
        ) from None
    assert process.stdin is not None
    with ThreadPoolExecutor(1) as executor:
        feeder = executor.submit(_feed, source.file, process.stdin)
        try:
            yield stream_input(source.name, _read_decompressor_output(process, source.name, feeder))
        finally:
            process.kill()


def _feed(file: BinaryIO, decompressor: IO[bytes]) -> None:
    """Copy a file to a decompressor's standard input, and close that input."""
    with suppress(BrokenPipeError), decompressor:
        shutil.copyfileobj(file, decompressor, TRANSFER_CHUNK_BYTES)


def _read_decompressor_output(
    process: subprocess.Popen[bytes], name: str, feeder: Future[None]
) -> Iterator[bytes]:
    """Yield a decompressor's output in chunks. Raise `OperationError` at the end if it failed."""
    assert process.stdout is not None
    assert process.stderr is not None
    with process:
        yield from read_chunks(process.stdout)
        feeder.result()  # Raises any error from reading the input.
        # The tool can verify the file's integrity only at the end.
        if process.wait():
            raise OperationError(f"{name} is damaged: {process.stderr.read().decode().strip()}")


def data_extents(file: int, length: int) -> Iterator[tuple[int, int]]:
    """Yield the offset and length of each data extent of a file descriptor, skipping holes.

    Extents that are too long for one chunk are split.
    """
    end = 0
    while end < length:
        try:
            start = os.lseek(file, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            return  # The rest of the file is a hole.
        end = min(os.lseek(file, start, os.SEEK_HOLE), length)
        for offset in range(start, end, CHUNK_BYTES_MAX):
            yield offset, min(CHUNK_BYTES_MAX, end - offset)
