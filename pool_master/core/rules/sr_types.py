"""The types of SRs: the device_config that each needs, and the formats of its disks."""

from dataclasses import dataclass
from typing import Final

from pool_master.core.schema.datamodel import StringMap
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import NewDisk, Sr
from shared.protocol.names import is_device, is_folder, is_server, is_share, is_store_name, is_uuid
from shared.protocol.sr_places import (
    FILE,
    ISO,
    ISO_SUFFIX,
    LOCATION,
    LVM,
    NFS,
    RBD,
    SERVER,
    SERVER_PATH,
    mounted_at,
    share_of,
)
from shared.xenapi.errors import InvalidValue, SrOperationNotSupported, SrUnknownDriver
from shared.xenapi.refs import SrRef

QCOW2, RAW = "qcow2", "raw"
_CONFIG: Final = "device_config:"
# XenServer's keys for how a share is mounted.
_VERSION, _OPTIONS = "nfsversion", "options"
_VERSIONS: Final = ("", "4", "4.0", "4.1", "4.2")


@dataclass(frozen=True, slots=True, kw_only=True)
class SrType:
    """A type of SR. `formats` of its disks, the default first. `is_shared`: always, never, or as requested (None).

    `is_thick`: a disk takes all its room at once, not as it is written. `has_isos`: its disks are installers, which are
    never changed. `device_config` describes the keys of that map.
    """

    name: str
    doc: str
    device_config: StringMap
    formats: tuple[str, ...] = (RAW,)
    is_shared: bool | None = None
    is_thick: bool = False
    has_files: bool = False
    has_isos: bool = False


_TYPES: Final = (
    SrType(
        name=FILE,
        doc="Disks in a directory",
        device_config={LOCATION: "the directory"},
        formats=(QCOW2, RAW),
        has_files=True,
    ),
    SrType(
        name=NFS,
        doc="Disks on an NFS share, or in a directory that is mounted on every host",
        device_config={
            SERVER: "the server",
            SERVER_PATH: "the path of the share there",
            LOCATION: "instead of both SERVER:/PATH, or the directory",
        },
        formats=(QCOW2, RAW),
        is_shared=True,
        has_files=True,
    ),
    SrType(
        name=LVM,
        doc="Disks in an LVM volume group of a host",
        device_config={
            "vg": "the volume group",
            "device": "block devices of which to create it, separated by commas",
        },
        is_shared=False,
        is_thick=True,
    ),
    SrType(
        name=RBD,
        doc="Disks in a pool of a Ceph cluster",
        device_config={
            "hosts": "its monitors, separated by commas",
            "pool": "the pool",
            "user": "the user",
            "secret": "the uuid of the libvirt secret with the user's key",
        },
        is_shared=True,
    ),
    SrType(
        name=ISO,
        doc="ISO images in a directory or an NFS share",
        device_config={LOCATION: "the directory, or SERVER:/PATH"},
        has_isos=True,
    ),
)
SR_TYPES: Final = tuple(kind.name for kind in _TYPES)
_BY_NAME: Final = {kind.name: kind for kind in _TYPES}


def type_named(name: str) -> SrType:
    """Return the type.

    Raises:
        SrUnknownDriver: there is no such type.
    """
    if name not in _BY_NAME:
        raise SrUnknownDriver(name)
    return _BY_NAME[name]


def type_of(sr: Sr | None) -> SrType:
    """Return the type of an SR; "file" if it is gone or its type unknown."""
    return _TYPES[0] if sr is None else _BY_NAME.get(sr.type, _TYPES[0])


def made_as(pool: Pool, new_disk: NewDisk) -> str:
    """Return the format in which a new disk is created: its source's, or the requested one, if its SR supports that."""
    source = pool.vdis.get(new_disk.source)
    formats = type_of(pool.srs.get(new_disk.config.SR)).formats
    wanted = new_disk.config.sm_config.get("type", formats[0]) if source is None else source.format
    return wanted if wanted in formats else formats[0]


def check_keeps_disks(pool: Pool, sr: SrRef) -> None:
    """Check that VMs can have their disks in an SR.

    Raises:
        SrOperationNotSupported: it is an ISO library.
    """
    if type_of(pool.srs.get(sr)).has_isos:
        raise SrOperationNotSupported(sr)


def named_as(pool: Pool, new_disk: NewDisk) -> str:
    """Return the name that a new disk gets in its SR: in an ISO library its own, so that people find the file."""
    if not type_of(pool.srs.get(new_disk.config.SR)).has_isos:
        return f"{new_disk.uuid}.{made_as(pool, new_disk)}"
    name = new_disk.config.name_label or new_disk.uuid
    return name if name.lower().endswith(ISO_SUFFIX) else f"{name}{ISO_SUFFIX}"


def keeps_memory(pool: Pool, sr: SrRef) -> bool:
    """Whether guests' memory can be saved there: hypervisors write it to files."""
    return type_of(pool.srs.get(sr)).has_files


def check_device_config(sr_type: str, device_config: StringMap) -> None:
    """Check that a device_config says where the SR is.

    Raises:
        InvalidValue: naming the first key that is missing or wrong.
    """
    match sr_type:
        case "lvm":
            _check(device_config, "vg", is_right=is_store_name(device_config.get("vg", "")))
            for device in device_config.get("device", "/dev/any").split(","):
                _check(device_config, "device", is_right=is_device(device))
        case "rbd":
            _check_rbd(device_config)
        case _:
            location = device_config.get(LOCATION, "")
            share = share_of(sr_type, device_config)
            if share and sr_type == NFS:
                _check_mount(device_config)
            if share and not location.startswith("/"):
                _check(device_config, LOCATION, is_right=sr_type == NFS or location != "")
                return
            if sr_type == NFS and not share and (SERVER in device_config or not location):
                is_server = is_share(f"{device_config.get(SERVER, '')}:/")
                _check(device_config, SERVER, is_right=is_server)
                _check(device_config, SERVER_PATH, is_right=False)
            within = f"{mounted_at(share)}/" if share else "/"
            is_within = location.startswith(within) and location.strip("/") != ""
            _check(device_config, LOCATION, is_right=is_within and is_folder(location))


def _check_mount(device_config: StringMap) -> None:
    """Refuse what hosts would not do: they choose the options themselves (shares.py)."""
    is_version = device_config.get(_VERSION, "") in _VERSIONS
    _check(device_config, _VERSION, is_right=is_version)
    _check(device_config, _OPTIONS, is_right=not device_config.get(_OPTIONS, "").strip())


def _check_rbd(device_config: StringMap) -> None:
    hosts = device_config.get("hosts", "").split(",")
    _check(device_config, "hosts", is_right=all(map(is_server, hosts)))
    _check(device_config, "pool", is_right=is_store_name(device_config.get("pool", "")))
    user, secret = device_config.get("user", ""), device_config.get("secret", "")
    _check(device_config, "user", is_right=is_store_name(user) if user else not secret)
    _check(device_config, "secret", is_right=is_uuid(secret) if secret else not user)


def _check(device_config: StringMap, key: str, *, is_right: bool) -> None:
    if not is_right:
        raise InvalidValue(_CONFIG + key, device_config.get(key, ""))
