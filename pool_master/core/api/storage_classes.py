"""Declares the API classes for storage (SR, PBD, VDI, VBD...), for classes.py."""

from typing import Final

from pool_master.core.api import views
from pool_master.core.api.accessors import back_reference, class_model
from pool_master.core.devices import removal as device_removal
from pool_master.core.devices import vbd as vbd_methods
from pool_master.core.devices import vbd_hotplug as vbd_plugging
from pool_master.core.migration import disk_migration
from pool_master.core.recovery import restored_disks
from pool_master.core.rules.allowed.storage_operations import (
    allowed_sr_operations,
    allowed_vdi_operations,
)
from pool_master.core.rules.allowed.vbd_operations import (
    allowed_vbd_operations,
    current_vbd_operations,
)
from pool_master.core.rules.calls import calls_in
from pool_master.core.rules.managed_state import JOB_FIELD
from pool_master.core.rules.storage.disks import virtual_allocation
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.datamodel import (
    EMPTY_MAP,
    ClassModel,
    Field,
    StringMap,
    allowed_operations_field,
    current_operations_field,
    derived,
    fields_of,
    inert,
    with_views,
)
from pool_master.core.schema.sizes import VM_DEVICE_OBJECTS_MAX
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Crashdump, Pbd, Sm, Sr, Vbd, VbdConfig, Vdi, VdiConfig
from pool_master.core.storage import (
    changed_blocks,
    nbd,
    probes,
    sr_introduction,
    sr_relocation,
    sr_rollback,
    sr_uninstallation,
    usage,
    vdi_copies,
    vdi_introduction,
)
from pool_master.core.storage import crashdump as crashdump_methods
from pool_master.core.storage import pbd as pbd_methods
from pool_master.core.storage import shared_access as sr_reach
from pool_master.core.storage import sr as sr_methods
from pool_master.core.storage import vdi as vdi_methods
from pool_master.core.vm import conversion
from shared.storage.sr_types import type_named
from shared.xenapi.enums import Role
from shared.xenapi.refs import (
    NULL,
    CrashdumpRef,
    ForeignRef,
    PbdRef,
    PoolRef,
    VbdRef,
    VdiRef,
)

SR_FIELDS: Final[tuple[Field, ...]] = (
    *fields_of(Sr),
    allowed_operations_field(allowed_sr_operations),
    derived("VDIs", tuple[VdiRef, ...], "all disks in this SR", back_reference("SR.VDIs")),
    derived(
        "PBDs", tuple[PbdRef, ...], "the connections of hosts to this SR", back_reference("SR.PBDs")
    ),
    derived(
        "virtual_allocation",
        int,
        "the total virtual size of the SR's disks (bytes)",
        virtual_allocation,
    ),
    derived(
        "has_files",
        bool,
        "vmpool extension: the SR is a directory, and can also store memory images and backups",
        lambda _pool, sr: type_of(sr).has_files,
    ),
    derived(
        "data_loss",
        str,
        "vmpool extension: if the SR was replaced by an older copy, the changes that it lacks;"
        " empty otherwise",
        sr_rollback.data_loss,
    ),
    inert("blobs", StringMap, EMPTY_MAP),
    inert("local_cache_enabled", bool, False),
    inert("introduced_by", ForeignRef, NULL),
    inert("clustered", bool, False),
    inert("is_tools_sr", bool, False),
)

# XenServer's names for the features of all SR types, and for the features that ISO libraries lack.
_COMMON_FEATURES: Final = ("SR_UPDATE", "VDI_ATTACH", "VDI_DETACH", "VDI_CREATE", "VDI_DELETE")
_DISK_FEATURES: Final = ("VDI_INTRODUCE", "VDI_RESIZE", "VDI_CLONE", "VDI_SNAPSHOT")


def _features(_pool: Pool, sm: Sm) -> dict[str, int]:
    """Return the features of an SR type, each with its version."""
    disk_features = () if type_named(sm.type).has_isos else _DISK_FEATURES
    return dict.fromkeys((*_COMMON_FEATURES, *disk_features), 1)


SM_FIELDS: Final[tuple[Field, ...]] = (
    *fields_of(Sm),
    derived("name_label", str, "a human-readable name", lambda _pool, sm: sm.type),
    derived(
        "name_description",
        str,
        "a description of the SR type",
        lambda _pool, sm: type_named(sm.type).doc,
    ),
    derived(
        "configuration",
        StringMap,
        "names and descriptions of device config keys",
        lambda _pool, sm: type_named(sm.type).device_config,
    ),
    derived(
        "features",
        dict[str, int],
        "capabilities of the SM plugin, with capability version numbers",
        _features,
    ),
    derived(
        "capabilities",
        tuple[str, ...],
        "capabilities of the SM plugin",
        lambda pool, sm: tuple(_features(pool, sm)),
    ),
    inert("vendor", str, "vmpool"),
    inert("copyright", str, ""),
    inert("version", str, "1.0"),
    inert("required_api_version", str, "1.0"),
    inert("driver_filename", str, ""),
    inert("required_cluster_stack", tuple[str, ...], ()),
)


VDI_FIELDS: Final[tuple[Field, ...]] = (
    *fields_of(Vdi),
    JOB_FIELD,
    *with_views(fields_of(VdiConfig, under="config"), read_only=views.is_read_only),
    allowed_operations_field(allowed_vdi_operations),
    derived(
        "VBDs", tuple[VbdRef, ...], "the VBDs that refer to this disk", back_reference("VDI.VBDs")
    ),
    derived(
        "snapshots",
        tuple[VdiRef, ...],
        "the snapshots of this disk",
        back_reference("VDI.snapshots"),
    ),
    derived(
        "crash_dumps",
        tuple[CrashdumpRef, ...],
        "the crash dump that this disk contains",
        back_reference("VDI.crash_dumps"),
    ),
    inert("storage_lock", bool, False),
    inert("allow_caching", bool, False),
    inert("metadata_of_pool", PoolRef, NULL),
    inert("metadata_latest", bool, False),
    inert("is_tools_iso", bool, False),
)

VBD_FIELDS: Final[tuple[Field, ...]] = (
    *with_views(fields_of(Vbd), device=views.vbd_device),
    *fields_of(VbdConfig, under="config"),
    allowed_operations_field(allowed_vbd_operations),
    current_operations_field(current_vbd_operations),
    inert("storage_lock", bool, False),
    inert("status_code", int, 0),
    inert("status_detail", str, ""),
    inert("runtime_properties", StringMap, EMPTY_MAP),
    inert("qos_supported_algorithms", tuple[str, ...], ()),
    inert("metrics", ForeignRef, NULL),
)

STORAGE_CLASSES: Final[tuple[ClassModel, ...]] = (
    class_model(
        "SR",
        "A storage repository",
        SR_FIELDS,
        (
            *calls_in(
                sr_methods, sr_introduction, sr_relocation, sr_rollback, probes, sr_reach, usage
            ),
            *calls_in(sr_uninstallation),
            *calls_in(restored_disks, of="SR"),
        ),
    ),
    class_model("SM", "A type of SR that hosts can attach", SM_FIELDS),
    class_model(
        "PBD",
        "The physical block devices through which hosts access SRs",
        fields_of(Pbd),
        (*calls_in(pbd_methods), *calls_in(sr_reach, of="PBD")),
        bytes_max=4 * 1024,
    ),
    class_model(
        "VDI",
        "A virtual disk image",
        VDI_FIELDS,
        (
            *calls_in(conversion, of="VDI"),
            *calls_in(vdi_methods, vdi_copies, changed_blocks, nbd, vdi_introduction),
            *calls_in(restored_disks),
            *calls_in(disk_migration),
        ),
        write_role=Role.VM_ADMIN,
        bytes_max=8 * 1024,
        count_max=VM_DEVICE_OBJECTS_MAX,
    ),
    class_model(
        "crashdump",
        "A memory dump of a crashed VM",
        fields_of(Crashdump),
        calls_in(crashdump_methods),
    ),
    class_model(
        "VBD",
        "A virtual block device",
        VBD_FIELDS,
        (*calls_in(vbd_methods, vbd_plugging), *calls_in(device_removal, of="VBD")),
        write_role=Role.VM_ADMIN,
        bytes_max=4 * 1024,
        count_max=VM_DEVICE_OBJECTS_MAX,
    ),
)
