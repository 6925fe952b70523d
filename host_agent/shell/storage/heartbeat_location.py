"""Selects the storage on which this host exchanges its storage heartbeats.

A shared `storage_directory` takes precedence. Otherwise the host uses the SR that the leader names.
That choice is stored, because an agent may restart while no leader is reachable.

See docs/design/storage.md#relocation.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import anyio
import anyio.to_thread
import structlog
from msgspec import Struct

from host_agent.shell.lease.storage_heartbeat import (
    BlockingHeartbeatStore,
    DirectoryHeartbeatStore,
    VolumeHeartbeatStore,
)
from host_agent.shell.storage.ceph.commands import Rbd
from host_agent.shell.storage.ceph.heartbeats import CephHeartbeatStore
from shared.images.chains import SR_MARKER
from shared.limits.names import is_directory_path, is_uuid
from shared.process.files import write_atomically
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.messages import HostDependencies
from shared.protocol.requests.diagnostics import HeartbeatRead, ReadHeartbeat
from shared.protocol.storage import StorageConfig
from shared.storage.sr_types import type_or_default
from shared.xenapi.errors import XenApiError

# Key of stored data: do not reword.
HEARTBEAT_SUBDIRECTORY: Final = ".vmpool-hosts"
SAVE_INTERVAL_S: Final = 5.0

CephTool = Callable[[StorageConfig], Awaitable[Rbd]]

log = structlog.get_logger(__name__)


class _Choice(Struct, frozen=True, kw_only=True):
    """The pool's heartbeat SR, if any. While it is plugged, it has a `directory` or is `ceph`."""

    sr_uuid: str = ""
    directory: str = ""
    ceph: StorageConfig | None = None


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
        ceph_tool: returns the tool for a Ceph SR, with its key. None if the host cannot use Ceph.
    """

    def __init__(
        self, host: str, file: Path, *, shared_directory: str, ceph_tool: CephTool | None = None
    ) -> None:
        self.ceph_tool = ceph_tool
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
        srs = [x for x in dependencies.srs if x.sr_uuid == uuid]
        paths = (x.location for x in srs if type_or_default(x.type).has_files)
        directory = next(filter(is_directory_path, paths), "")
        ceph = next((x for x in srs if type_or_default(x.type).needs_blocklisting), None)
        choice = _Choice(sr_uuid=uuid, directory=directory, ceph=ceph)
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
        """Call `save` and `fetch_key` until cancelled, so that no lease renewal waits for them."""
        while True:
            await self.fetch_key()
            await anyio.sleep(SAVE_INTERVAL_S)
            await self.save()

    async def fetch_key(self) -> None:
        """Get the key of a Ceph SR from libvirt, if it is needed. A failure is only logged."""
        store = self._store
        if self.ceph_tool and isinstance(store, CephHeartbeatStore) and store.needs_key:
            try:
                with anyio.fail_after(SAVE_INTERVAL_S):
                    store.use(await self.ceph_tool(store.storage))
            except (XenApiError, OSError) as error:
                log.warning("heartbeat.key_not_read", why=str(error))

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
        if self._choice.ceph:
            return CephHeartbeatStore(self._choice.ceph, self._host)
        return VolumeHeartbeatStore(Path("/dev"), self._host, self._choice.sr_uuid)
