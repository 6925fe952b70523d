"""Implements SR.probe: lists an NFS server's exports, or checks a location for an SR.

A probe writes nothing to the probed storage. It uses short timeouts for an unresponsive server,
which is safe because no guest depends on the mount.
"""

import re
import shutil
import tempfile
from pathlib import Path
from typing import Final

from host_agent.shell.storage.shares import mount, run_nfs_command, unmount
from shared.images.chains import SR_MARKER, open_image
from shared.limits.names import Server, is_server, is_share, validate
from shared.process.threads import in_sr_thread
from shared.protocol.requests.probes import ProbeStorage, StorageProbeResult
from shared.xenapi.errors import SrBackendFailure, XenApiError

_MOUNT_OPTIONS: Final = "vers=4,soft,timeo=50,retrans=1,retry=0,ro,nosymfollow,nodev,nosuid,noexec"
_UUID: Final = re.compile(rb"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


async def probe_storage(request: ProbeStorage) -> StorageProbeResult:
    """List the exports of `request.server`, or else inspect the given share or directory.

    The result for a location has its free space, and the UUID of the SR in it, if any. Errors are
    returned in `error`, not raised.

    A share is mounted read-only on a temporary directory during the probe.
    """
    try:
        if request.server:
            server = validate(request.server, is_server, "server")
            return await in_sr_thread(server, _list_exports, server)
        return await in_sr_thread(request.location, _probe_location, request)
    except XenApiError as error:
        return StorageProbeResult(error=error.parameters[-1])
    except OSError as error:
        return StorageProbeResult(error=str(error))


def _probe_location(request: ProbeStorage) -> StorageProbeResult:
    if not is_share(request.location):
        return _probe_directory(Path(request.location))
    directory = Path(tempfile.mkdtemp(prefix="vmpool-probe-"))
    try:
        mount(request.location, directory, _MOUNT_OPTIONS)
        return _probe_directory(directory)
    finally:
        unmount(directory)
        # Never delete recursively: the share may still be mounted. The probe then fails.
        directory.rmdir()


def _probe_directory(directory: Path) -> StorageProbeResult:
    sr_uuid, space = _read_sr_uuid(directory), shutil.disk_usage(directory)
    return StorageProbeResult(sr_uuid=sr_uuid, free_bytes=space.free, total_bytes=space.total)


def _read_sr_uuid(directory: Path) -> str:
    """Return the UUID of the SR in a directory, or "" if it contains no SR.

    Raises:
        SrBackendFailure: The directory does not exist.
    """
    if not directory.is_dir():
        raise SrBackendFailure("", "", f"{directory} does not exist")
    try:
        with open_image(directory / SR_MARKER) as file:
            found = _UUID.match(file.read(64))
    except FileNotFoundError:
        return ""
    return found[0].decode() if found else ""


def _list_exports(server: Server) -> StorageProbeResult:
    if shutil.which("showmount") is None:
        return StorageProbeResult(error="the package nfs-common is missing")
    result = run_nfs_command("showmount", "--no-headers", "--exports", server.strip("[]"))
    if result.returncode:
        reason = " ".join(result.stderr.split())
        return StorageProbeResult(error=f"cannot list the NFS exports of {server}: {reason}")
    lines = [line.rpartition(" ") for line in result.stdout.splitlines() if line.strip()]
    return StorageProbeResult(shares={path.strip(): clients for path, _, clients in lines})
