"""The locations of SRs, derived from the SR type and the PBD's device_config.

Masters use them to name disks, and hosts to create them.
"""

import hashlib
from typing import Final

from msgspec import Struct

from shared.limits.names import Share, is_share

FILE, NFS, LVM, RBD, ISO = "file", "nfs", "lvm", "rbd", "iso"
LVM_ISCSI, LVM_HBA = "lvmoiscsi", "lvmohba"
LOCATION: Final = "location"
RBD_PREFIX: Final = "rbd:"
# The volume group on a shared LUN is named with this prefix and the SR's UUID.
SHARED_GROUP_PREFIX: Final = "vmpool-"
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
# XenServer's keys for a shared LUN. An SR on an HBA's LUN has only the SCSI id.
TARGET, PORT, TARGET_IQN, SCSI_ID = "target", "port", "targetIQN", "SCSIid"
CHAP_USER, CHAP_PASSWORD, CHAP_SECRET = "chapuser", "chappassword", "chappassword_secret"


class RbdAccess(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The connection settings for a Ceph cluster.

    `hosts` are its monitors, as HOST or HOST:PORT. `secret` is the UUID of the libvirt secret with
    the key of `user`; the key never leaves the host.
    """

    hosts: tuple[str, ...]
    user: str = ""
    secret: str = ""


def sr_location(sr_type: str, device_config: dict[str, str], sr_uuid: str = "") -> str:
    """Return the SR's location on a host, or "" if it is not configured.

    This is /dev/VG for LVM, the prefixed pool name for Ceph, and otherwise the configured location.
    An NFS share without a local directory gets a mount point that is derived from the share. Only
    an SR on a shared LUN needs `sr_uuid`, after which its volume group is named.

    A domain refers to a disk as this location, "/" and the disk's name.
    """
    match sr_type:
        case "lvm" | "lvmoiscsi" | "lvmohba":
            group = volume_group(sr_type, device_config, sr_uuid)
            return f"/dev/{group}" if group else ""
        case "rbd":
            return RBD_PREFIX + device_config["pool"] if "pool" in device_config else ""
        case "iso" | "nfs" if share := nfs_share_of(sr_type, device_config):
            if (directory := device_config.get(LOCATION, "")).startswith("/"):
                return directory
            return f"{ISO_MOUNTS}/{_digest(share)}" if sr_type == ISO else mount_point_of(share)
        case _:
            return device_config.get(LOCATION, "")


def volume_group(sr_type: str, device_config: dict[str, str], sr_uuid: str) -> str:
    """Return the name of the SR's LVM volume group, or "" if it has none."""
    if sr_type in {LVM_ISCSI, LVM_HBA}:
        return f"{SHARED_GROUP_PREFIX}{sr_uuid}" if sr_uuid else ""
    return device_config.get("vg", "") if sr_type == LVM else ""


def nfs_share_of(sr_type: str, device_config: dict[str, str]) -> Share | None:
    """Return the NFS share that each host mounts for the SR, None if there is none.

    The result is also None if the configured share is not a valid SERVER:/PATH.

    Only NFS and ISO SRs have a share. It comes from the keys `server` and `serverpath` if `server`
    is set, otherwise from `location`.
    """
    if sr_type not in {ISO, NFS}:
        return None
    share = device_config.get(LOCATION, "")
    if server := device_config.get(SERVER, ""):
        host = f"[{server}]" if ":" in server and not server.startswith("[") else server
        share = f"{host}:{device_config.get(SERVER_PATH, '')}"
    return share if is_share(share) else None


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


def rbd_access(sr_type: str, device_config: dict[str, str]) -> RbdAccess | None:
    """Return the Ceph connection settings of an RBD SR, or None for other SR types.

    They come from the keys `hosts` (comma-separated, required), `user` and `secret`.
    """
    if sr_type != RBD:
        return None
    return RbdAccess(
        hosts=tuple(device_config["hosts"].split(",")),
        user=device_config.get("user", ""),
        secret=device_config.get("secret", ""),
    )


def host_and_port(host: str) -> tuple[str, str]:
    """Split a Ceph monitor's address into host and port, which is "" if absent.

    An IPv6 address with a port must be in brackets.
    """
    if host.startswith("["):
        name, _, port = host[1:].partition("]")
        return name, port.removeprefix(":")
    name, _, port = host.partition(":") if host.count(":") == 1 else (host, "", "")
    return name, port
