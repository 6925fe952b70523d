"""Recognizes the events that write nothing that the failover planner reads, without applying them.

Even a check that finds no change must fork the pool, which can take as long as the call itself. The
lists name what the planner ignores, so an event or field that is missing here only costs time. The
property test of I52 verifies that the listed ones leave the planner's layout unchanged.
"""

from typing import Final

from pool_master.core.log import backup_events, schedule_events, subject_events
from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.ha_events import FailoverForecastRequested
from pool_master.core.log.pci_events import PciGroupCreated
from pool_master.core.log.validation_events import ValidationAccepted
from pool_master.core.log.vm_group_events import VmGroupCreated
from pool_master.core.state import alert
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageTask
from shared.settings.definitions import settings_of
from shared.xenapi.enums import PowerState, VmOperation
from shared.xenapi.refs import VmRef

_FieldEvent = ev.FieldSet | ev.MapKeySet | ev.MapKeyRemoved
# The classes whose tables the planner does not read, and the modules with their events.
_IGNORED_CLASSES: Final = frozenset(
    {"task", "message", "subject", "VMSS", "VM_backup", "security_group"}
)
_IGNORED_MODULES: Final = frozenset(
    x.__name__ for x in (alert, backup_events, schedule_events, subject_events)
)
_IGNORED_EVENTS: Final = frozenset(
    {
        *(ev.TaskCreated, ev.TaskUpdated, ev.TaskSucceeded, ev.TaskDestroyed),
        *(ev.OperationProgressed, ev.VmSiteReplicationConfigured, ev.VmSiteReplicationAdvanced),
        *(FailoverForecastRequested, ValidationAccepted),
        # No VM uses the new object yet.
        *(sev.VdiCreated, nev.NetworkCreated, VmGroupCreated, PciGroupCreated),
        *(nev.SecurityGroupCreated, nev.SecurityGroupDestroyed, nev.HostTunnelKeyRecorded),
    }
)
# The fields that the planner reads in no class.
_IGNORED_FIELDS: Final = frozenset(
    {
        *("name_label", "name_description", "tags", "xenstore_data", "sm_config", "gui_config"),
        *("health_check_config", "logging", "user_version", "recommendations", "bios_strings"),
        *("order", "start_delay", "shutdown_delay", "snapshot_schedule", "quiesce", "VCPUs_params"),
        *("actions_after_shutdown", "actions_after_reboot", "actions_after_softreboot"),
        *("PV_bootloader_args", "PV_ramdisk", "PV_args"),
        *("default_SR", "suspend_SR", "suspend_image_SR", "crash_dump_SR", "space_reserve"),
        *("qos_algorithm_type", "qos_algorithm_params", "bootable", "unpluggable", "cbt_enabled"),
        *("exclude_from_backups", "default_security_groups"),
        *("locking_mode", "ipv4_allowed", "ipv6_allowed", "trunks", "disconnected"),
        *("software_update", "machines", "machine_shutdowns", "coordinator_bias", "wlb_enabled"),
        *("is_psr_pending", "live_patching_disabled", "migration_compression", "hostname"),
        *("policy_no_vendor_device", "guest_VCPUs_params", "crash_dump_sr", "suspend_image_sr"),
        *("frame_filter_allowed", "frame_filter_exempt", "default_locking_mode", "PV_legacy_args"),
        *("has_vendor_device", "packages"),
    }
)
_IGNORED_OPERATIONS: Final = frozenset(
    {VmOperation.PAUSE, VmOperation.UNPAUSE, VmOperation.SEND_SYSRQ, VmOperation.SEND_TRIGGER}
)
_VM_SETTINGS: Final = frozenset(setting.key for setting in settings_of("VM"))


def may_affect_plan(pool: Pool, event: ev.Event) -> bool:
    """Return False if the event certainly leaves the failover plan as it is."""
    match event:
        case ev.FieldSet() | ev.MapKeySet() | ev.MapKeyRemoved():
            return _is_field_read(pool, event)
        case sev.VbdCreated() | nev.VifCreated():
            return _is_vm_read(pool, event.config.VM)
        case ev.VmCreated():
            return event.config.ha_always_run
        case ev.OperationAccepted():
            return event.operation not in _IGNORED_OPERATIONS
        case sev.StorageOperationAccepted():
            return event.kind is StorageTask.MOVE
        case _:
            kind = type(event)
            return not (kind in _IGNORED_EVENTS or kind.__module__ in _IGNORED_MODULES)


def _is_vm_read(pool: Pool, ref: VmRef) -> bool:
    """Return False for a halted VM that is not due to run. A snapshot could be a replica."""
    vm = pool.vms.get(ref)
    if vm is None or vm.is_a_snapshot or vm.power_state is not PowerState.HALTED:
        return True
    return vm.config.ha_always_run or bool(vm.current_operations)


def _is_field_read(pool: Pool, event: _FieldEvent) -> bool:
    if event.object_class in _IGNORED_CLASSES or event.field in _IGNORED_FIELDS:
        return False
    if event.object_class != "VM":
        return event.field != "other_config" or event.object_class == "network"
    if not _is_vm_read(pool, VmRef(event.ref)):
        return event.field == "ha_always_run"
    return event.field != "other_config" or _changes_vm_setting(pool, event)


def _changes_vm_setting(pool: Pool, event: _FieldEvent) -> bool:
    """Return whether a change of a VM's `other_config` concerns a key that vmpool interprets."""
    if not isinstance(event, ev.FieldSet):
        return event.key in _VM_SETTINGS
    vm = pool.vms.get(VmRef(event.ref))
    return vm is None or any(
        vm.config.other_config.get(x) != event.value.get(x) for x in _VM_SETTINGS
    )
