"""Refuses NFS shares on a simulated host, which must not contact servers or mount anything."""

from typing import Final

from host_agent.shell.storage.probe import probe_storage
from host_agent.shell.storage.shares import NfsMounts
from shared.limits.names import is_share
from shared.protocol.requests.probes import ProbeStorage, StorageProbeResult
from shared.protocol.storage import StorageConfig
from shared.xenapi.errors import SrBackendFailure

REFUSAL: Final = "a simulated host does not contact NFS servers; specify a directory instead"


class NoNfsMounts(NfsMounts):
    """The mounts of a host on which no SR or ISO library can be on an NFS share."""

    async def plug(self, storage: StorageConfig) -> None:
        """Raise SrBackendFailure if the SR is on an NFS share."""
        if share := storage.parsed.share:
            raise SrBackendFailure("", "", f"{share} cannot be mounted: {REFUSAL}")

    async def unplug(self, storage: StorageConfig) -> str:
        """Do nothing. If the share is mounted, the mount belongs to another agent."""
        return ""

    async def release(self, storage: StorageConfig) -> None:
        """Do nothing, like `unplug`."""


async def probe_without_nfs(request: ProbeStorage) -> StorageProbeResult:
    """Probe a directory as `probe_storage` does, but refuse a server or a share."""
    if request.server or is_share(request.location):
        return StorageProbeResult(error=REFUSAL)
    return await probe_storage(request)
