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
from pool_master.core.vm.in_place import staging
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
        """A storage repository.

        A PBD describes how one host reaches an SR. A host has access to an SR if and only if
        `PBD.currently_attached` is true. If no live host has access, operations on the SR fail with
        SR_HAS_NO_PBDS. For the SR types and their requirements, see docs/how-to/storage.md.

        ## ISO libraries

        The VDIs of an SR of type `iso` are its files. A new file appears within a minute, or after
        SR.scan. A scan removes the VDI of a deleted file, or marks it as `missing` if a VM uses it.

        VDI.create starts an upload, whose data is sent with `PUT /import_raw_vdi` and `format=raw`.
        Until the upload is complete, the VDI is `missing` and the file does not exist. The file
        name is the VDI's `name_label`, ending in `.iso`. A name that is already in use is
        LOCATION_NOT_UNIQUE. VDI.destroy deletes the file. An ISO file cannot be modified
        (SR_OPERATION_NOT_SUPPORTED).
        """,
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
        """A virtual disk image.

        An operation on a VDI fails with the first of these errors that applies:

        1. OTHER_OPERATION_IN_PROGRESS: another operation on the disk is in progress.
        2. OPERATION_NOT_ALLOWED: the disk exists only as a backing file of other disks.
        3. VDI_MISSING: the disk is `missing`.
        4. VDI_IN_USE: the disk is used by a guest, as a memory image, or as the backing file of
           other disks.

        VDI.clone, VDI.snapshot and VDI.copy capture a single point in time, even if a running guest
        uses the disk. `name_label`, `name_description`, `read_only` and `sharable` can be set at
        any time, which does not affect guests that are using the disk.
        """,
        VDI_FIELDS,
        (
            *calls_in(conversion, staging, of="VDI"),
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
        """A memory dump of a crashed VM.

        The memory is saved as a VDI of type `crashdump` if the VM's `actions_after_crash` requests
        it. It is stored in the first of `pool.crash_dump_SR`, `pool.default_SR` and
        `host.crash_dump_sr` that is file-based and plugged on the host.
        """,
        fields_of(Crashdump),
        calls_in(crashdump_methods),
    ),
    class_model(
        "VBD",
        """A virtual block device.

        `device` is the disk's name in the metrics. It is set when the disk is attached, outlasts a
        shutdown, and is cleared by VBD.unplug. `mode`, `type` and `userdevice` can change only
        while the device is not attached to a guest (DEVICE_ALREADY_ATTACHED).

        Several VMs may use a disk concurrently if all of them only read it, or if it is `sharable`.
        Otherwise the error is `VDI_IN_USE [vdi, "attach"]`. A disk cannot be attached twice to the
        same VM.

        The `qos_algorithm_type` `ratelimit` limits a VBD to `kbps` and `iops`
        (docs/how-to/configure-vms.md#limit-the-bandwidth-and-iops). A new limit of a VBD or VIF also applies to a running
        guest, and only a pool-operator can change a limit that such a user has set.
        """,
        VBD_FIELDS,
        (*calls_in(vbd_methods, vbd_plugging), *calls_in(device_removal, of="VBD")),
        write_role=Role.VM_ADMIN,
        bytes_max=4 * 1024,
        count_max=VM_DEVICE_OBJECTS_MAX,
    ),
)
