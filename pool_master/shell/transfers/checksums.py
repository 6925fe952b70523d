"""Reads publishers' checksum files, and verifies a streamed file against a checksum.

A checksum is a SHA-256 or SHA-512 digest in lower-case hexadecimal. Its length gives the algorithm.
"""

import hashlib
from collections.abc import AsyncIterator
from functools import partial
from typing import Final

from pool_master.shell.process.sources import Sources
from pool_master.shell.transfers.checksum_lists import parse_checksums
from pool_master.shell.transfers.streamed_file import StreamedFile
from shared.xenapi.errors import ImportFailed

CHECKSUM_FILE_BYTES_MAX: Final = 1 << 20
_ALGORITHMS: Final = {64: "sha256", 128: "sha512"}


def find_checksum(listing: bytes, file_name: str) -> str:
    """Return the checksum of a file from the output of sha256sum or sha512sum, with or without --tag.

    No error quotes `listing`.

    Raises:
        ImportFailed: a line is not understood, or the file is not listed or has different checksums
            of one algorithm.
    """
    try:
        listed = [x for x in parse_checksums(listing) if x.name == file_name]
    except ValueError as error:
        raise ImportFailed(f"the checksum file cannot be used: {error}") from None
    found = {x.digest for x in listed if x.algorithm in _ALGORITHMS.values()}
    if not found:
        raise ImportFailed(f"the checksum file has no SHA-256 or SHA-512 checksum for {file_name}")
    if len(found) > len({len(each) for each in found}):
        raise ImportFailed(f"the checksum file has conflicting checksums for {file_name}")
    return max(found, key=len)


class VerifiedFile(StreamedFile):
    """A file that withholds its last chunk, and raises ImportFailed, if its checksum is wrong."""

    def __init__(self, file: StreamedFile, checksum: str, sources: Sources) -> None:
        super().__init__(file.name, file.length, self._verify(file, checksum, sources))
        self.checksum = checksum
        self._is_verified = False

    async def assert_verified(self) -> None:
        """Read the rest of the file, and raise ImportFailed unless its checksum is correct."""
        async for _ in self._content:
            pass
        if not self._is_verified:
            raise ImportFailed(f"{self.name} was not verified, because its transfer has failed")

    async def _verify(
        self, file: StreamedFile, expected: str, sources: Sources
    ) -> AsyncIterator[bytes]:
        digest, remaining = hashlib.new(_ALGORITHMS[len(expected)]), file.length

        def update(chunk: bytes) -> bytes:
            digest.update(chunk)
            return digest.digest()

        async for chunk in file.read_chunks(file.length):
            actual = (await sources.compute(partial(update, chunk))).hex()
            remaining -= len(chunk)
            if not remaining and actual != expected:
                raise ImportFailed(
                    f"{file.name} has the {digest.name} checksum {actual} instead of {expected}, so "
                    "it is damaged or has been replaced: check its source, and try again"
                )
            self._is_verified = not remaining
            yield chunk
