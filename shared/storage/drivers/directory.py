"""The device_config of SRs whose disks are files: in a directory, or on an NFS share."""

import hashlib
from typing import Final

from shared.limits.names import Share, is_directory_path, is_share
from shared.storage.drivers.device_config import DeviceConfig

LOCATION: Final = "location"
# Only files with this suffix in an ISO library are disks.
ISO_SUFFIX: Final = ".iso"
# The mount point for ISO libraries on NFS. It is the same on every host, because guests migrate
# with their media inserted.
ISO_MOUNTS: Final = "/run/vmpool/isos"
# The mount point for NFS shares that contain disks.
DISK_MOUNTS: Final = "/run/vmpool/srs"
# XenServer's keys for an NFS share. A `location` of SERVER:/PATH is equivalent. If these keys are
# set, `location` may be the path of a directory within the mounted share.
SERVER, SERVER_PATH = "server", "serverpath"
# XenServer's keys for how a share is mounted.
_VERSION, _OPTIONS = "nfsversion", "options"
_VERSIONS: Final = ("", "4", "4.0", "4.1", "4.2")


class FileConfig(DeviceConfig):
    """The key `location`, which is a directory of the host."""

    def validate(self) -> None:
        """Check that `location` is a safe path, which is within the share if there is one."""
        location = self._get(LOCATION)
        within = f"{mount_point_of(self.share)}/" if self.share else "/"
        is_within = location.startswith(within) and location.strip("/") != ""
        # Hosts treat every path below /dev as a block device.
        is_within &= not f"{location}/".lstrip("/").startswith("dev/")
        self._check(LOCATION, is_valid=is_within and is_directory_path(location))

    @property
    def location(self) -> str:
        """The directory."""
        return self._get(LOCATION)


class _ShareConfig(FileConfig):
    """A directory that may be on an NFS share, which each host mounts."""

    @property
    def share(self) -> Share | None:
        """The share from the keys `server` and `serverpath`, or without `server` from `location`."""
        share = self._get(LOCATION)
        if server := self._get(SERVER):
            host = f"[{server}]" if ":" in server and not server.startswith("[") else server
            share = f"{host}:{self._get(SERVER_PATH)}"
        return share if is_share(share) else None

    @property
    def servers(self) -> tuple[str, ...]:
        """The server of the share."""
        return (self.share.rpartition(":/")[0].strip("[]"),) if self.share else ()

    @property
    def _whole_share(self) -> Share | None:
        """The share, unless `location` is a directory."""
        return None if self._get(LOCATION).startswith("/") else self.share


class NfsConfig(_ShareConfig):
    """An NFS share with disks, or a directory that is mounted on every host."""

    def validate(self) -> None:
        """Check the share and the directory. Hosts choose the mount options (shares.py)."""
        if self.share:
            self._check(_VERSION, is_valid=self._get(_VERSION) in _VERSIONS)
            self._check(_OPTIONS, is_valid=not self._get(_OPTIONS).strip())
        elif SERVER in self.values or not self._get(LOCATION):
            self._check(SERVER, is_valid=is_share(f"{self._get(SERVER)}:/"))
            self._check(SERVER_PATH, is_valid=False)
        if not self._whole_share:
            super().validate()

    @property
    def location(self) -> str:
        """The directory, or else the share's mount point."""
        return mount_point_of(share) if (share := self._whole_share) else super().location


class IsoLibraryConfig(_ShareConfig):
    """A directory or an NFS share with ISO images."""

    def validate(self) -> None:
        """Check that `location` is a share or a safe directory."""
        if self._whole_share:
            self._check(LOCATION, is_valid=self._get(LOCATION) != "")
        else:
            super().validate()

    @property
    def location(self) -> str:
        """The directory, or else the share's mount point."""
        share = self._whole_share
        return f"{ISO_MOUNTS}/{_digest(share)}" if share else super().location


def share_config(share: str, directory: str) -> dict[str, str]:
    """Return the device_config for an SR in a directory of an NFS share (SERVER:/PATH).

    `directory` is the SR's absolute path on the hosts, within the mounted share.
    """
    server, _, path = share.partition(":/")
    return {SERVER: server, SERVER_PATH: f"/{path}", LOCATION: directory}


def mount_point_of(share: str) -> str:
    """Return the directory at which hosts mount an NFS share that contains disks.

    This is a subdirectory of DISK_MOUNTS that is named by a hash of `share`.
    """
    return f"{DISK_MOUNTS}/{_digest(share)}"


def _digest(share: str) -> str:
    return hashlib.sha256(share.encode()).hexdigest()[:16]
