"""The methods of `Storage` for memory images and staging files, in SRs that have only volumes."""

from pathlib import Path

from shared.protocol.storage import StorageConfig, StorageObservation
from shared.xenapi.errors import SrOperationNotSupported


class WithoutFiles:
    """A base class for storage that has no directory for files."""

    async def reserve(self, storage: StorageConfig, location: str) -> Path:
        """Raise SrOperationNotSupported, because hypervisors save guest memory only to files."""
        raise SrOperationNotSupported(storage.sr_uuid)

    async def commit_reserved(self, storage: StorageConfig, location: str) -> StorageObservation:
        """Raise SrOperationNotSupported, as `reserve` does."""
        raise SrOperationNotSupported(storage.sr_uuid)

    async def find(self, storage: StorageConfig, location: str) -> Path | None:
        """Return None, because volumes never hold memory images."""
        return None

    async def staging_directory(self, storage: StorageConfig) -> Path | None:
        """Return None, because the SR has no directory."""
        return None
