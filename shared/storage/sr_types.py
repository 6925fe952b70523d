"""The types of SRs, and what the SRs of each type can do.

Masters, hosts and clients decide on the capabilities of an `SrType`, never on its name. A new type
is therefore an entry in this table, a `DeviceConfig` in drivers/, and a driver on the hosts. No
other code needs to know about it.
"""

from dataclasses import dataclass
from enum import Enum
from typing import Final

from shared.storage.drivers.ceph import CephConfig
from shared.storage.drivers.device_config import DeviceConfig
from shared.storage.drivers.directory import (
    LOCATION,
    SERVER,
    SERVER_PATH,
    FileConfig,
    IsoLibraryConfig,
    NfsConfig,
)
from shared.storage.drivers.lvm import HbaConfig, IscsiConfig, LvmConfig
from shared.storage.luns import (
    CHAP_PASSWORD,
    CHAP_SECRET,
    CHAP_USER,
    PORT,
    SCSI_ID,
    TARGET,
    TARGET_IQN,
)
from shared.xenapi.errors import SrUnknownDriver

FILE, NFS, LVM, RBD, ISO = "file", "nfs", "lvm", "rbd", "iso"
LVM_ISCSI, LVM_HBA = "lvmoiscsi", "lvmohba"
QCOW2, RAW = "qcow2", "raw"
# The capabilities of hosts that can use a volume group on a shared LUN: on a LUN that the machine
# already sees, and on a LUN that needs an iSCSI login.
HBA_CAPABILITY: Final = "sr-lvmohba"
ISCSI_CAPABILITY: Final = "sr-lvmoiscsi"


class SrDriver(Enum):
    """The implementation with which a host accesses the disks of an SR."""

    DIRECTORY = "directory"
    LVM = "lvm"
    CEPH = "ceph"
    ISO_LIBRARY = "iso-library"


class LunTransport(Enum):
    """The way in which hosts reach the shared LUN of an SR."""

    ISCSI = "iscsi"
    HBA = "hba"


@dataclass(frozen=True, slots=True, kw_only=True)
class SrType:
    """A type of SR.

    Attributes:
        config_class: The class that validates and interprets the SR's `device_config`.
        device_config: A description of each key of the SR's `device_config`.
        formats: The supported disk formats, the default first.
        is_shared: Whether such SRs are shared; None if the user chooses.
        is_thick: Disks are thick-provisioned, that is, fully allocated when they are created.
        needs_activation: A host must activate a disk before it can open the disk.
        needs_fencing: A dead host's writes can still arrive until it is fenced from the SR. The
            event log records where the disks of such an SR are active.
        transport: How hosts reach the SR's shared LUN; None if the SR is not on one.
        host_capability: The capability that a host needs to attach such an SR; "" for none.
    """

    name: str
    doc: str
    driver: SrDriver
    config_class: type[DeviceConfig]
    device_config: dict[str, str]
    formats: tuple[str, ...] = (RAW,)
    is_shared: bool | None = None
    is_thick: bool = False
    needs_activation: bool = False
    needs_fencing: bool = False
    transport: LunTransport | None = None
    host_capability: str = ""

    def parse(self, device_config: dict[str, str], sr_uuid: str = "") -> DeviceConfig:
        """Return a `device_config` as this type understands it. It is not validated."""
        return self.config_class(device_config, sr_uuid)

    @property
    def has_files(self) -> bool:
        """Return whether disks are files, so that the SR can also store memory images."""
        return self.driver is SrDriver.DIRECTORY

    @property
    def has_isos(self) -> bool:
        """Return whether the SR is an ISO library, whose disks are never modified."""
        return self.driver is SrDriver.ISO_LIBRARY

    @property
    def is_directory(self) -> bool:
        """Return whether the SR is a directory or an NFS share, with disks or with ISO images."""
        return self.has_files or self.has_isos

    @property
    def can_hold_heartbeat(self) -> bool:
        """Whether the hosts can exchange storage heartbeats through a shared SR of this type."""
        return self.has_files or self.needs_fencing or self.needs_blocklisting

    @property
    def has_block_devices(self) -> bool:
        """Return whether disks are block devices, whose previous content must be hidden."""
        return self.driver is SrDriver.LVM

    @property
    def needs_blocklisting(self) -> bool:
        """Return whether a dead host is fenced from single disks, by blocklisting its clients."""
        return self.driver is SrDriver.CEPH

    @property
    def is_open_to_guests(self) -> bool:
        """Return whether each guest's QEMU process has credentials for all volumes of the SR."""
        return self.driver is SrDriver.CEPH

    @property
    def has_costly_checks(self) -> bool:
        """Return whether each check of the SR opens a new session with the storage cluster."""
        return self.driver is SrDriver.CEPH

    @property
    def has_linked_disks(self) -> bool:
        """Return whether the storage itself snapshots and clones disks, without disk chains."""
        return self.driver is SrDriver.CEPH

    @property
    def has_overlays(self) -> bool:
        """Return whether a disk can be an overlay on another image of the SR."""
        return QCOW2 in self.formats


_SCSI_ID_DOC: Final = "the SCSI id of the LUN"
_TYPES: Final = (
    SrType(
        name=FILE,
        doc="Disks in a directory",
        driver=SrDriver.DIRECTORY,
        config_class=FileConfig,
        device_config={LOCATION: "the directory"},
        formats=(QCOW2, RAW),
    ),
    SrType(
        name=NFS,
        doc="Disks on an NFS share, or in a directory that is mounted on every host",
        driver=SrDriver.DIRECTORY,
        config_class=NfsConfig,
        device_config={
            SERVER: "the server",
            SERVER_PATH: "the path of the share on the server",
            LOCATION: "instead of the other two keys: SERVER:/PATH, or the mounted directory",
        },
        formats=(QCOW2, RAW),
        is_shared=True,
    ),
    SrType(
        name=LVM,
        doc="Disks in an LVM volume group of a host",
        driver=SrDriver.LVM,
        config_class=LvmConfig,
        device_config={
            "vg": "the volume group",
            "device": "the block devices from which to create the volume group, separated by commas",
        },
        formats=(QCOW2, RAW),
        is_shared=False,
        is_thick=True,
        needs_activation=True,
    ),
    SrType(
        name=RBD,
        doc="Disks in a pool of a Ceph cluster",
        driver=SrDriver.CEPH,
        config_class=CephConfig,
        device_config={
            "hosts": "the Ceph monitors, separated by commas",
            "pool": "the pool",
            "user": "the user",
            "key": "the user's key, which the pool replaces with key_secret",
        },
        is_shared=True,
        needs_activation=True,
    ),
    SrType(
        name=ISO,
        doc="ISO images in a directory or an NFS share",
        driver=SrDriver.ISO_LIBRARY,
        config_class=IsoLibraryConfig,
        device_config={LOCATION: "the directory, or SERVER:/PATH"},
    ),
    SrType(
        name=LVM_ISCSI,
        doc="Disks in an LVM volume group on an iSCSI LUN that all hosts share",
        driver=SrDriver.LVM,
        config_class=IscsiConfig,
        device_config={
            TARGET: "the addresses of the target's portals, separated by commas",
            PORT: "the TCP port of the portals (default: 3260)",
            TARGET_IQN: "the name of the target",
            SCSI_ID: _SCSI_ID_DOC,
            CHAP_USER: "the CHAP user name",
            CHAP_PASSWORD: f"the CHAP password, which the pool replaces with {CHAP_SECRET}",
        },
        formats=(QCOW2, RAW),
        is_shared=True,
        is_thick=True,
        needs_activation=True,
        needs_fencing=True,
        transport=LunTransport.ISCSI,
        host_capability=ISCSI_CAPABILITY,
    ),
    SrType(
        name=LVM_HBA,
        doc="Disks in an LVM volume group on a Fibre Channel or SAS LUN that all hosts share",
        driver=SrDriver.LVM,
        config_class=HbaConfig,
        device_config={SCSI_ID: _SCSI_ID_DOC},
        formats=(QCOW2, RAW),
        is_shared=True,
        is_thick=True,
        needs_activation=True,
        needs_fencing=True,
        transport=LunTransport.HBA,
        host_capability=HBA_CAPABILITY,
    ),
)
SR_TYPES: Final = tuple(kind.name for kind in _TYPES)
_BY_NAME: Final = {kind.name: kind for kind in _TYPES}


def type_named(name: str) -> SrType:
    """Return the SR type with this name.

    Raises:
        SrUnknownDriver: There is no such type.
    """
    if name not in _BY_NAME:
        raise SrUnknownDriver(name)
    return _BY_NAME[name]


def type_or_default(name: str) -> SrType:
    """Return the SR type with this name, or the type "file" if only another version knows it."""
    return _BY_NAME.get(name, _BY_NAME[FILE])
