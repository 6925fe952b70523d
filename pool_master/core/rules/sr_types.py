"""The rules that follow from an SR's type: its device_config, and the formats of its disks."""

from typing import Final

from pool_master.core.schema.datamodel import StringMap
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import NewDisk, Sr
from shared.protocol.names import (
    is_device,
    is_directory_path,
    is_server,
    is_share,
    is_store_name,
    is_uuid,
)
from shared.protocol.sr_locations import (
    FILE,
    ISO_SUFFIX,
    LOCATION,
    NFS,
    SCSI_ID,
    SERVER,
    SERVER_PATH,
    mount_point_of,
    nfs_share_of,
)
from shared.protocol.sr_types import SR_TYPES, SrType, type_named
from shared.xenapi.errors import InvalidValue, SrOperationNotSupported
from shared.xenapi.refs import SrRef

_CONFIG: Final = "device_config:"
# XenServer's keys for how a share is mounted.
_VERSION, _OPTIONS = "nfsversion", "options"
_VERSIONS: Final = ("", "4", "4.0", "4.1", "4.2")


def type_of(sr: Sr | None) -> SrType:
    """Return the type of an SR, or the "file" type if `sr` is None or its type is unknown."""
    return type_named(sr.type if sr is not None and sr.type in SR_TYPES else FILE)


def new_disk_format(pool: Pool, new_disk: NewDisk) -> str:
    """Return the format in which a new disk is created.

    That is the format of its source, or without a source the requested format. If the SR does not
    support it, the SR's default format is used.
    """
    source = pool.vdis.get(new_disk.source)
    formats = type_of(pool.srs.get(new_disk.config.SR)).formats
    wanted = new_disk.config.sm_config.get("type", formats[0]) if source is None else source.format
    return wanted if wanted in formats else formats[0]


def assert_holds_vm_disks(pool: Pool, sr: SrRef) -> None:
    """Check that the SR can store VM disks.

    Raises:
        SrOperationNotSupported: the SR is an ISO library.
    """
    if type_of(pool.srs.get(sr)).has_isos:
        raise SrOperationNotSupported(sr)


def new_disk_location(pool: Pool, new_disk: NewDisk) -> str:
    """Return a new disk's file or volume name in its SR, which is normally `UUID.FORMAT`.

    In an ISO library it is the disk's own name with the ISO suffix, so that users can find the
    file.
    """
    if not type_of(pool.srs.get(new_disk.config.SR)).has_isos:
        return f"{new_disk.uuid}.{new_disk_format(pool, new_disk)}"
    name = new_disk.config.name_label or new_disk.uuid
    return name if name.lower().endswith(ISO_SUFFIX) else f"{name}{ISO_SUFFIX}"


def can_store_memory_images(pool: Pool, sr: SrRef) -> bool:
    """Return whether the SR can store guest memory images, which hypervisors write to files.

    An unknown SR counts as a "file" SR, and so passes.
    """
    return type_of(pool.srs.get(sr)).has_files


def check_device_config(sr_type: str, device_config: StringMap) -> None:
    """Check that a `device_config` is complete and valid for the SR type.

    Raises:
        InvalidValue: a key is missing or invalid. The error names the first such key.
    """
    match sr_type:
        case "lvm":
            _check(device_config, "vg", is_valid=is_store_name(device_config.get("vg", "")))
            for device in device_config.get("device", "/dev/any").split(","):
                _check(device_config, "device", is_valid=is_device(device))
        case "lvmoiscsi" | "lvmohba":
            _check(device_config, SCSI_ID, is_valid=is_store_name(device_config.get(SCSI_ID, "")))
        case "rbd":
            _check_rbd(device_config)
        case _:
            location = device_config.get(LOCATION, "")
            share = nfs_share_of(sr_type, device_config)
            if share and sr_type == NFS:
                _check_mount(device_config)
            if share and not location.startswith("/"):
                _check(device_config, LOCATION, is_valid=sr_type == NFS or location != "")
                return
            if sr_type == NFS and not share and (SERVER in device_config or not location):
                is_server = is_share(f"{device_config.get(SERVER, '')}:/")
                _check(device_config, SERVER, is_valid=is_server)
                _check(device_config, SERVER_PATH, is_valid=False)
            within = f"{mount_point_of(share)}/" if share else "/"
            is_within = location.startswith(within) and location.strip("/") != ""
            _check(device_config, LOCATION, is_valid=is_within and is_directory_path(location))


def _check_mount(device_config: StringMap) -> None:
    """Refuse unsupported NFS versions, and any mount options, which hosts choose (shares.py)."""
    is_version = device_config.get(_VERSION, "") in _VERSIONS
    _check(device_config, _VERSION, is_valid=is_version)
    _check(device_config, _OPTIONS, is_valid=not device_config.get(_OPTIONS, "").strip())


def _check_rbd(device_config: StringMap) -> None:
    hosts = device_config.get("hosts", "").split(",")
    _check(device_config, "hosts", is_valid=all(map(is_server, hosts)))
    _check(device_config, "pool", is_valid=is_store_name(device_config.get("pool", "")))
    user, secret = device_config.get("user", ""), device_config.get("secret", "")
    _check(device_config, "user", is_valid=is_store_name(user) if user else not secret)
    _check(device_config, "secret", is_valid=is_uuid(secret) if secret else not user)


def _check(device_config: StringMap, key: str, *, is_valid: bool) -> None:
    if not is_valid:
        raise InvalidValue(_CONFIG + key, device_config.get(key, ""))
