"""Selects the storage on which this host exchanges its storage heartbeats (ADR 163).

A shared `storage_directory` takes precedence. Otherwise the host uses the SR that the leader names.
That choice is stored, because an agent may restart while no leader is reachable.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import anyio
import anyio.to_thread
import structlog
from msgspec import Struct

from host_agent.shell.images.chains import SR_MARKER
from host_agent.shell.lease.storage_heartbeat import (
    BlockingHeartbeatStore,
    DirectoryHeartbeatStore,
    VolumeHeartbeatStore,
)
from shared.limits.names import is_directory_path, is_uuid
from shared.process.files import write_atomically
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.messages import HostDependencies
from shared.protocol.requests.diagnostics import HeartbeatRead, ReadHeartbeat
from shared.storage.sr_types import type_or_default

# Key of stored data: do not reword.
HEARTBEAT_SUBDIRECTORY: Final = ".vmpool-hosts"
SAVE_INTERVAL_S: Final = 5.0

log = structlog.get_logger(__name__)


class _Choice(Struct, frozen=True, kw_only=True):
    """The pool's heartbeat SR, if any. It has a `directory` if it has files and is plugged."""

    sr_uuid: str = ""
    directory: str = ""


class _SrHeartbeatStore(DirectoryHeartbeatStore):
    """Heartbeats in a subdirectory of an SR. An empty mount point is left untouched."""

    def _exchange(self, mine: bytes, others: tuple[str, ...]) -> dict[str, bytes]:
        self._directory.with_name(SR_MARKER).stat()
        if self._directory.is_symlink():
            raise OSError(f"{self._directory} is a link, not a directory")
        return super()._exchange(mine, others)


class HeartbeatLocation:
    """The `HeartbeatStore` of a real host, whose UUID is `host`.

    Args:
        file: stores the leader's choice.
        shared_directory: the shared `storage_directory`, or "".
    """

    def __init__(self, host: str, file: Path, *, shared_directory: str) -> None:
        self._host, self._file, self.shared_directory = host, file, shared_directory
        self._choice = _Choice()
        with suppress(OSError, DecodeError):  # The leader repeats its choice.
            self._choice = decode(file.read_bytes(), _Choice)
        self._saved, self._store = self._choice, self._open()

    @property
    def directory(self) -> str:
        """The directory of the SR with the heartbeats, or "" if they are not in files."""
        return self.shared_directory or self._choice.directory

    def follow(self, dependencies: HostDependencies) -> None:
        """Use the SR that the leader has named in a lease grant."""
        uuid = dependencies.heartbeat_sr if is_uuid(dependencies.heartbeat_sr) else ""
        srs = (
            x for x in dependencies.srs if x.sr_uuid == uuid and type_or_default(x.type).has_files
        )
        directory = next((x.location for x in srs if is_directory_path(x.location)), "")
        choice = _Choice(sr_uuid=uuid, directory=directory)
        if choice != self._choice and not self.shared_directory:
            log.info("heartbeat.sr_changed", sr=uuid, directory=directory)
            self._choice = choice
            self._store = self._open()

    async def exchange(self, mine: bytes, others: Iterable[str]) -> Mapping[str, bytes]:
        """Write this host's record `mine`, and return the readable records of `others`, by host."""
        return await self._store.exchange(mine, others)

    async def inspect(self, request: ReadHeartbeat) -> HeartbeatRead:
        """Read one host's record for a diagnosis."""
        return await self._store.inspect(request)

    async def save_periodically(self) -> None:
        """Call `save` until cancelled, so that no lease renewal waits for the system disk."""
        while True:
            await anyio.sleep(SAVE_INTERVAL_S)
            await self.save()

    async def save(self) -> None:
        """Store the choice if it has changed. A failure is only logged."""
        if (choice := self._choice) == self._saved:
            return
        try:
            await anyio.to_thread.run_sync(write_atomically, self._file, encode(choice))
            self._saved = choice
        except OSError as error:
            log.warning("heartbeat.sr_not_saved", why=str(error))

    def _open(self) -> BlockingHeartbeatStore:
        if self.shared_directory:
            return DirectoryHeartbeatStore(Path(self.shared_directory, "hosts"), self._host)
        if self._choice.directory:
            return _SrHeartbeatStore(
                Path(self._choice.directory, HEARTBEAT_SUBDIRECTORY), self._host
            )
        return VolumeHeartbeatStore(Path("/dev"), self._host, self._choice.sr_uuid)
