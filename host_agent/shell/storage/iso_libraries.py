"""The ISO libraries of a host. The simulator replaces this class, so that it changes no files."""

import os
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import anyio

from host_agent.shell.storage import iso_uploads
from host_agent.shell.storage.isos import open_library
from host_agent.shell.storage.shares import is_mounted, unmount
from shared.limits.names import is_share
from shared.process.threads import PartitionedThreads, in_sr_thread
from shared.protocol.storage import (
    ConfiguredStorage,
    DiskSpec,
    StorageConfig,
    StorageObservation,
)
from shared.storage.drivers.directory import LOCATION
from shared.storage.sr_types import ISO
from shared.xenapi.errors import XenApiError

# Shorter than the inventory's timeout for all libraries.
LIST_TIMEOUT_S: Final = 4.0


class IsoLibraries:
    """The ISO libraries that have been plugged on this host since the agent started.

    The pool plugs them again after each start of the agent.
    """

    def __init__(self) -> None:
        self._plugged: dict[str, StorageConfig] = {}
        self._scan_threads = PartitionedThreads(1, "iso-scan")

    async def attach(self, storage: StorageConfig, *, is_new: bool) -> StorageObservation:
        """Plug a library and return its files. With `is_new`, create its directory.

        An NFS share is mounted if necessary. Without `is_new`, the library counts as plugged even
        if this call fails, so that later scans retry it.

        Raises:
            SrBackendFailure: The directory does not exist, or the share cannot be mounted.
        """
        if not is_new:
            # Register it even if its server does not respond yet, so that inventories retry.
            self._plugged[storage.sr_uuid] = storage
        observation = await in_sr_thread(
            storage.location, partial(open_library, storage, is_new=is_new)
        )
        self._plugged[storage.sr_uuid] = storage
        return observation

    async def detach(self, storage: StorageConfig) -> str:
        """Stop scanning the library, and unmount its NFS share if it has one.

        Returns the reason why unmounting has failed, or "".
        """
        self._plugged.pop(storage.sr_uuid, None)
        if is_share(storage.device_config.get(LOCATION, "")):
            directory = Path(storage.location)
            return await in_sr_thread(directory, unmount, directory)
        return ""

    async def check(self, storage: StorageConfig) -> None:
        """Return once a library's file system has responded. It may be read-only.

        A missing share is left to `scan`, because the library may just have been unplugged.

        Raises:
            OSError: The directory is missing or unreadable, or its share is not mounted.
        """
        directory, location = Path(storage.location), storage.device_config.get(LOCATION, "")

        def check() -> None:
            if is_share(location) and not is_mounted(directory):
                raise OSError(f"{location} is not mounted")
            os.statvfs(directory)

        await in_sr_thread(directory, check)

    async def create(self, spec: DiskSpec) -> StorageObservation:
        """Create the draft of an upload. See `iso_uploads.create`."""
        return await iso_uploads.create(spec)

    async def delete(
        self, storage: StorageConfig, location: str, *, is_incomplete: bool
    ) -> StorageObservation:
        """Delete an ISO image or its draft. See `iso_uploads.delete`."""
        return await iso_uploads.delete(storage, location, is_incomplete=is_incomplete)

    async def scan(self) -> tuple[ConfiguredStorage, ...]:
        """Return the plugged libraries that respond in time, with their files.

        Each library is listed in its own thread. A library is omitted if its listing fails, or if
        an earlier listing is still running. NFS shares are mounted again if necessary.

        The call returns after LIST_TIMEOUT_S at the latest. Errors are neither raised nor logged.
        """
        found: dict[str, ConfiguredStorage] = {}

        def list_files(storage: StorageConfig) -> None:
            with suppress(XenApiError, OSError):
                location = storage.device_config.get(LOCATION, "")
                disks = open_library(storage).disks
                found[storage.sr_uuid] = ConfiguredStorage(type=ISO, location=location, disks=disks)

        idle = [
            each for uuid, each in self._plugged.items() if not self._scan_threads.is_busy(uuid)
        ]
        with anyio.move_on_after(LIST_TIMEOUT_S):
            async with anyio.create_task_group() as group:
                for storage in idle:
                    group.start_soon(self._scan_threads.run, storage.sr_uuid, list_files, storage)
        return tuple(found[each.sr_uuid] for each in idle if each.sr_uuid in found)
