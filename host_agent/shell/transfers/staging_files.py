"""Staging files, which hold an uploaded image until it is complete and validated.

A staging file is created in the disk's SR if that is a directory. An SR has space for disks,
whereas the agent's data usually shares a file system with the event log, which must not run out of
space. For other SRs, such as those with volumes, the file is created next to the agent's data,
where the system disk's reserve protects the event log.
"""

import os
import secrets
import shutil
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from host_agent.shell.ports.cleanups import Cleanups
from host_agent.shell.ports.images import ReceivedImage
from host_agent.shell.transfers.imported_images import load_uploaded_image
from shared.images.control import Space
from shared.images.space_claims import SpaceRequest
from shared.images.space_guard import guard_space
from shared.process.threads import in_sr_thread, on_sr_file
from shared.protocol.cleanups import Cleanup, CleanupKind
from shared.protocol.storage import ImportDisk

# A staging directory's name is this prefix, the host's UUID and a random suffix.
STAGING_PREFIX: Final = ".import-"


@dataclass(slots=True)
class StagingFile:
    """An open staging file. `space` is its space claim."""

    descriptor: int
    path: Path
    space: Space | None

    async def read(self, offset: int, length: int) -> bytes:
        """Read `length` bytes at `offset`."""
        return await in_sr_thread(self.path.parent, os.pread, self.descriptor, length, offset)

    async def write(self, offset: int, data: bytes) -> None:
        """Write `data` at `offset`.

        Raises:
            OSError: The write has failed, or was incomplete.
        """
        if await in_sr_thread(self.path.parent, os.pwrite, self.descriptor, data, offset) < len(
            data
        ):
            raise OSError("incomplete write to the staging file")

    async def image(self, action: ImportDisk, length: int) -> ReceivedImage:
        """Truncate the file to `length` bytes, then validate and return the image in it.

        A shorter file is extended with zeros. The validation and its errors are those of
        `load_uploaded_image`.
        """
        await on_sr_file(os.truncate, self.path, length)
        return await load_uploaded_image(self.path, action)


class StagingFiles:
    """Creates staging files in SRs, or else in `directory`, next to the agent's data."""

    def __init__(self, directory: Path, host: str, *, cleanups: Cleanups | None = None) -> None:
        self._cleanups = cleanups or Cleanups()
        self._directory = directory
        self._host_prefix = f"{STAGING_PREFIX}{host}-"
        # Imports run concurrently, so the cleanup must recognize the directories of this agent.
        self._own_prefix = f"{self._host_prefix}{secrets.token_hex(8)}-"

    @asynccontextmanager
    async def create(self, sr: Path | None, *, reserve: int) -> AsyncIterator[StagingFile]:
        """Yield a new staging file with a space claim, and delete it after the block.

        Staging files that earlier runs of this host's agent have left there are deleted first.

        The file is empty, and has its own subdirectory of `sr`, or else of the agent's directory.
        The claim is for 0 bytes until the caller sets an estimate.

        Args:
            sr: The SR's directory, or None if it has none.
            reserve: The SR's space reserve in bytes, or 0 for the default.
        """
        descriptor, path = await in_sr_thread(sr or self._directory, self._create, sr)
        request = SpaceRequest(
            directory=sr or self._directory, needed=0, paths=(path,), reserve=reserve if sr else 0
        )
        try:
            async with guard_space(request) as control:
                yield StagingFile(descriptor, path, control.space)
        finally:
            try:
                with suppress(FileNotFoundError):
                    await on_sr_file(_close_and_remove, path, descriptor)
            except OSError as error:
                cleanup = Cleanup(kind=CleanupKind.DELETE_STAGING)
                self._cleanups.give_up(cleanup, f"{path.parent}: {error}")

    def _create(self, sr: Path | None) -> tuple[int, Path]:
        parent = sr or self._directory
        for leftover in parent.glob(f"{self._host_prefix}*"):
            if not leftover.name.startswith(self._own_prefix):
                shutil.rmtree(leftover, ignore_errors=True)
        if sr is None:
            parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        # Use a separate directory, because QEMU's tools may open the files next to an image.
        directory = Path(tempfile.mkdtemp(dir=parent, prefix=self._own_prefix))
        path = directory / "image"
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        return descriptor, path


def _close_and_remove(path: Path, descriptor: int) -> None:
    with suppress(OSError):  # NFS reports failed writes here. The data is no longer needed.
        os.close(descriptor)
    shutil.rmtree(path.parent)
