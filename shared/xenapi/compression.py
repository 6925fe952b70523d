"""gzip and zstd compression of VM exports and imports, compatible with XenServer's clients."""

import gzip
import io
import zlib
from contextlib import suppress
from typing import BinaryIO, Final, Protocol, cast

from shared.xenapi.errors import ImportFailed, InvalidValue

GZIP: Final = "gzip"
ZSTD: Final = "zstd"
# The accepted values of the `use_compression` parameter.
_BY_PARAMETER: Final = {"": "", "false": "", "true": GZIP, "gzip": GZIP, "zstd": ZSTD}
_MAGIC: Final = {b"\x1f\x8b": GZIP, b"\x28\xb5\x2f\xfd": ZSTD}
# The fastest level. Higher levels make exports several times slower than most networks.
_LEVEL: Final = 1
_GZIP_FORMAT: Final = 16 + zlib.MAX_WBITS
_HEAD_READ_BYTES: Final = 512
_READ_BYTES: Final = 1024 * 1024


class Compressor(Protocol):
    """A streaming compressor."""

    def compress(self, data: bytes | memoryview, /) -> bytes:
        """Add data, and return any compressed output that is ready."""
        ...

    def flush(self) -> bytes:
        """Finish the stream, and return the remaining output."""
        ...


def parse_compression(value: str) -> str:
    """Return GZIP, ZSTD or "" (no compression) for a value of `use_compression`.

    Raises:
        InvalidValue: The value is unknown.
    """
    if value not in _BY_PARAMETER:
        raise InvalidValue("use_compression", value)
    return _BY_PARAMETER[value]


def detect_compression(head: bytes) -> str:
    """Return GZIP, ZSTD or "" (not compressed) according to the first bytes of a file."""
    return next((name for magic, name in _MAGIC.items() if head.startswith(magic)), "")


def create_compressor(compression: str) -> Compressor:
    """Return a compressor for GZIP or ZSTD. Concatenated streams decompress as one."""
    if compression == GZIP:
        return zlib.compressobj(_LEVEL, zlib.DEFLATED, _GZIP_FORMAT)
    import zstandard  # noqa: PLC0415 - it is large, and most programs never need it

    return cast("Compressor", zstandard.ZstdCompressor(_LEVEL).compressobj())


def open_decompressed(file: BinaryIO, compression: str) -> BinaryIO:
    """Return a reader that decompresses `file`, or `file` itself if `compression` is "".

    Reading damaged data raises ImportFailed.
    """
    if not compression:
        return file
    return cast("BinaryIO", io.BufferedReader(_DecompressingReader(file, compression), _READ_BYTES))


def decompress_head(head: bytes, bytes_max: int) -> bytes:
    """Return up to `bytes_max` bytes of content from `head`, the first bytes of a file.

    The file may be uncompressed. The result ends early where `head` ends or is damaged.
    """
    if not (compression := detect_compression(head)):
        return head[:bytes_max]
    reader, content = _DecompressingReader(io.BytesIO(head), compression), b""
    with suppress(ImportFailed):
        # A read that reaches the end of `head` fails as a whole, so each read is small.
        while len(content) < bytes_max and (block := reader.read(_HEAD_READ_BYTES)):
            content += block
    return content[:bytes_max]


class _DecompressingReader(io.RawIOBase):
    """A raw stream of the decompressed content of a file."""

    def __init__(self, file: BinaryIO, compression: str) -> None:
        self._corruption_errors: tuple[type[Exception], ...] = (
            EOFError,
            zlib.error,
            gzip.BadGzipFile,
        )
        if compression == GZIP:
            self._content = cast("io.RawIOBase", gzip.GzipFile(fileobj=file))
            return
        import zstandard  # noqa: PLC0415 - it is large, and most programs never need it

        self._corruption_errors = (zstandard.ZstdError,)
        reader = zstandard.ZstdDecompressor().stream_reader(file, read_across_frames=True)
        self._content = cast("io.RawIOBase", reader)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override] # io passes a memoryview
        try:
            return self._content.readinto(buffer) or 0
        except self._corruption_errors as error:
            raise ImportFailed(f"the compressed file is damaged: {error}") from error
