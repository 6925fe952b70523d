"""Describes the host's configured SRs and plugged ISO libraries for its inventory."""

from contextlib import suppress
from pathlib import Path
from typing import Final

import anyio

from host_agent.config import AgentConfig
from host_agent.shell.storage.iso_libraries import IsoLibraries
from host_agent.shell.storage.isos import list_isos
from shared.process.threads import PartitionedThreads
from shared.protocol.storage import ConfiguredStorage, DiskObservation
from shared.storage.sr_types import FILE, ISO, NFS

SCAN_TIMEOUT_S: Final = 5.0


class StorageLister:
    """Lists the disk and ISO directories of the agent's configuration, and the ISO libraries."""

    def __init__(self, config: AgentConfig, libraries: IsoLibraries) -> None:
        self._config, self._libraries = config, libraries
        # An unresponsive server must block only one thread, not another one for every inventory.
        self._scan_thread = PartitionedThreads(1, "iso-scan")

    async def configured_srs(self) -> tuple[ConfiguredStorage, ...]:
        """Return the SRs for `storage_directory` and `iso_directory`, where these are configured.

        The ISO library includes its images, or none if the scan fails or times out. The pool
        creates or plugs the SRs that are missing.
        """
        config, found = self._config, []
        if config.storage_directory:
            disks = ConfiguredStorage(
                type=NFS if config.storage_share else FILE,
                location=config.storage_directory,
                shared=config.storage_shared,
                share=config.storage_share,
            )
            found.append(disks)
        if config.iso_directory:
            library = ConfiguredStorage(
                type=ISO,
                location=config.iso_directory,
                shared=config.storage_shared,
                share=config.storage_share,
                disks=await self._list_isos(Path(config.iso_directory)),
            )
            found.append(library)
        return tuple(found)

    async def libraries(self) -> tuple[ConfiguredStorage, ...]:
        """Return the plugged ISO libraries with their contents, except the configured one.

        The result is empty if the scan times out.
        """
        with anyio.move_on_after(SCAN_TIMEOUT_S):
            found = await self._libraries.scan()
            return tuple(each for each in found if each.location != self._config.iso_directory)
        return ()

    async def _list_isos(self, directory: Path) -> tuple[DiskObservation, ...]:
        """Return the ISO images in a directory, or () after an error or a timeout."""
        with anyio.move_on_after(SCAN_TIMEOUT_S), suppress(OSError):
            return await self._scan_thread.run(directory, list_isos, directory)
        return ()
