"""The rules that follow from an SR's type: its device_config, and the formats of its disks."""

from typing import Final

from pool_master.core.schema.datamodel import StringMap
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import NewDisk, Sr
from shared.limits.names import (
    is_device,
    is_directory_path,
    is_server,
    is_share,
    is_store_name,
    is_uuid,
)
from shared.protocol.sr_access import CLEAR_KEYS
from shared.storage.luns import ERASE, LunAddress, LunError, LunFault, lun_address
from shared.storage.sr_locations import (
    CHAP_PASSWORD,
    CHAP_SECRET,
    CHAP_USER,
    ISO_SUFFIX,
    LOCATION,
    SCSI_ID,
    SERVER,
    SERVER_PATH,
    TARGET,
    TARGET_IQN,
    mount_point_of,
    nfs_share_of,
)
from shared.storage.sr_types import (
    RAW,
    LunTransport,
    SrDriver,
    SrType,
    type_named,
    type_or_default,
)
from shared.xenapi.errors import InvalidValue, OperationNotAllowed, SrOperationNotSupported
from shared.xenapi.refs import SrRef

_CONFIG: Final = "device_config:"
# XenServer's keys for how a share is mounted.
_VERSION, _OPTIONS = "nfsversion", "options"
_VERSIONS: Final = ("", "4", "4.0", "4.1", "4.2")
# The prefix of XenServer's keys with which a host authenticates the target.
_MUTUAL_CHAP: Final = "incoming_chap"
# The default size of LVM's extents.
_EXTENT_BYTES: Final = 4 << 20


def type_of(sr: Sr | None) -> SrType:
    """Return the type of an SR, or the "file" type if `sr` is None or its type is unknown."""
    return type_or_default("" if sr is None else sr.type)


def new_disk_format(pool: Pool, new_disk: NewDisk) -> str:
    """Return the format in which a new disk is created.

    That is the format of its source, or without a source the requested format. If the SR does not
    support it, the SR's default format is used.
    """
    source = pool.vdis.get(new_disk.source)
    formats = type_of(pool.srs.get(new_disk.config.SR)).formats
    wanted = new_disk.config.sm_config.get("type", formats[0]) if source is None else source.format
    return wanted if wanted in formats else formats[0]


def assert_can_mirror_to(pool: Pool, new_disk: NewDisk) -> None:
    """Check that the new disk can have exactly the size of its source, which QEMU's mirror needs.

    Raises:
        OperationNotAllowed: LVM would round up the size of a raw disk.
    """
    size, kind = new_disk.config.virtual_size, type_of(pool.srs.get(new_disk.config.SR))
    if kind.has_block_devices and new_disk_format(pool, new_disk) == RAW and size % _EXTENT_BYTES:
        raise OperationNotAllowed(
            f"the raw disk {new_disk.config.name_label} cannot move to a volume group while its VM "
            "runs, because its size is not a multiple of 4 MiB; resize it to "
            f"{size + -size % _EXTENT_BYTES} bytes, or shut the VM down"
        )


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
        LunError: a key that identifies a shared LUN is missing.
        SrUnknownDriver: there is no such type.
    """
    kind = type_named(sr_type)
    match kind.driver:
        case SrDriver.LVM if kind.transport is not None:
            _check_lun(kind, device_config)
        case SrDriver.LVM:
            _check(device_config, "vg", is_valid=is_store_name(device_config.get("vg", "")))
            for device in device_config.get("device", "/dev/any").split(","):
                _check(device_config, "device", is_valid=is_device(device))
        case SrDriver.CEPH:
            _check_rbd(device_config)
        case SrDriver.DIRECTORY | SrDriver.ISO_LIBRARY:
            _check_directory(kind, device_config)


def _check_directory(kind: SrType, device_config: StringMap) -> None:
    location = device_config.get(LOCATION, "")
    share = nfs_share_of(kind.name, device_config)
    has_server = SERVER in kind.device_config
    if share and has_server:
        _check_mount(device_config)
    if share and not location.startswith("/"):
        _check(device_config, LOCATION, is_valid=has_server or location != "")
        return
    if has_server and not share and (SERVER in device_config or not location):
        is_server = is_share(f"{device_config.get(SERVER, '')}:/")
        _check(device_config, SERVER, is_valid=is_server)
        _check(device_config, SERVER_PATH, is_valid=False)
    within = f"{mount_point_of(share)}/" if share else "/"
    is_within = location.startswith(within) and location.strip("/") != ""
    # Hosts treat every path below /dev as a block device.
    is_within &= not f"{location}/".lstrip("/").startswith("dev/")
    _check(device_config, LOCATION, is_valid=is_within and is_directory_path(location))


def probe_address(kind: SrType, device_config: StringMap) -> LunAddress:
    """Return the address of a shared LUN, which may still lack the target's name and the SCSI id.

    Raises:
        InvalidValue: a key is invalid, or is not supported for the SR type.
        LunError: an iSCSI SR has no portal.
    """
    address = lun_address(device_config)
    if CHAP_PASSWORD in device_config:
        raise InvalidValue(CHAP_PASSWORD, "must not be stored in the event log")
    if any(value and key.startswith(_MUTUAL_CHAP) for key, value in device_config.items()):
        raise InvalidValue(f"{_MUTUAL_CHAP}user", "mutual CHAP is not supported")
    if kind.transport is LunTransport.HBA:
        for key in (TARGET, TARGET_IQN, CHAP_USER):
            _check(device_config, key, is_valid=not device_config.get(key))
    elif not address.portals:
        raise LunError(LunFault.NO_PORTAL, f"device_config has no {TARGET}: give the SAN's address")
    if bool(address.chap_user) != bool(device_config.get(CHAP_SECRET)):
        raise InvalidValue(CHAP_USER, f"give both {CHAP_USER} and {CHAP_PASSWORD}, or neither")
    return address


def _check_lun(kind: SrType, device_config: StringMap) -> None:
    address, advice = probe_address(kind, device_config), "SR.probe lists the possible values"
    if address.portals and not address.targets:
        raise LunError(LunFault.NO_TARGET_NAME, f"device_config has no {TARGET_IQN}; {advice}")
    if not address.scsi_id:
        raise LunError(LunFault.UNKNOWN_LUN, f"device_config has no {SCSI_ID}; {advice}")
    if device_config.get(ERASE, address.scsi_id) != address.scsi_id:
        raise InvalidValue(ERASE, f"must be the SCSI id of the LUN, {address.scsi_id}")
    _check(device_config, CLEAR_KEYS, is_valid=device_config.get(CLEAR_KEYS, "true") == "true")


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
