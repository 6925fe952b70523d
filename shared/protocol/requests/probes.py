"""A master's request that a host probe a possible SR location, and the response."""

from typing import Final

from msgspec import Struct

# A host spends at most half of this time on mounting a share.
PROBE_TIMEOUT_S: Final = 60.0


class ProbeStorage(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request a probe of `location`, which is a share (SERVER:/PATH) or a directory.

    If only `server` is given, the host lists that NFS server's exports instead.
    """

    location: str = ""
    server: str = ""


class StorageProbeResult(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response to ProbeStorage.

    Attributes:
        sr_uuid: The UUID of the SR at that location, or "" if there is none.
        free_bytes: The free space of the file system that contains the directory.
        total_bytes: The size of that file system.
        shares: The server's exports by path, each with the clients that may mount it.
        error: The reason why the probe failed, or "".
    """

    sr_uuid: str = ""
    free_bytes: int = 0
    total_bytes: int = 0
    shares: dict[str, str] = {}
    error: str = ""
