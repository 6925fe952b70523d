"""Access control for scoped roles (RBAC), which apply only to some VMs (I32).

A scoped role permits only the methods that are listed here, so a new method is denied by default. A
call requires the method's role for every object that it names, even inside a string. A hidden
object is reported as nonexistent. Objects that a user creates are placed in the user's scope.
"""

from collections.abc import Collection, Iterable, Iterator
from typing import Any, Final

from pool_master.core.api.accessors import AccessorRequest
from pool_master.core.api.accounts.roles import CONSOLE_METHOD, HTTP_ROLES
from pool_master.core.api.classes import method_table
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.network_events import NetworkCreated
from pool_master.core.rules.access.replicator import IMPORT_DISK
from pool_master.core.rules.access.rights import PUBLIC, Rights, ids_in, pool_wide_role
from pool_master.core.rules.access.roles import assert_role
from pool_master.core.rules.access.scopes import create_in_scope, group_in, selectors_of
from pool_master.core.rules.storage.disks import disks_of, vbds_of_vdi, vbds_of_vm, vdi_in
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.datamodel import ApiMethod, Kind, MethodKind
from pool_master.core.state import arguments as args
from pool_master.core.state.move import CreateStep
from pool_master.core.state.storage import NewDisk, Vbd, Vdi
from pool_master.core.state.subject import Grant
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.settings.definitions import DISK_SCOPE
from shared.xenapi.enums import Role, VmOperation
from shared.xenapi.errors import HandleInvalid, PermissionDenied, UuidInvalid
from shared.xenapi.refs import NULL_VM, REF_PREFIX, VbdRef
from shared.xenapi.vm_keys import IN_GROUP

# These are permitted in addition to the getters and listings of all classes, and the setters of
# `_WRITABLE_CLASSES`.
_SCOPED_METHODS: Final = {
    "session": """login_with_password logout change_password begin_totp_enrolment confirm_totp_enrolment
        disable_totp""",
    "event": """from get_tables get_log search_log get_task_titles inject register unregister next
        get_current_id""",
    "pool": """ha_get_forecast get_masters get_fault_tolerance has_extension get_license_state
        get_guest_secureboot_readiness get_free_memory apply_changes get_next_runs
        ha_get_pending_restarts""",
    "host": """compute_free_memory compute_memory_overhead get_management_interface
        get_server_certificate get_data_sources query_data_source get_servertime
        get_server_localtime has_extension get_rejected_hosts get_unresponsive_hosts""",
    "SR": "get_supported_types get_for_new_disks",
    "role": "get_permissions get_permissions_name_label get_by_permission get_by_permission_name_label",
    "subject": "get_permissions_name_label",
    "message": "get get_since",
    "task": "create destroy cancel set_progress set_result set_error_info set_status",
    "VM": """create destroy clone copy provision snapshot snapshot_with_quiesce checkpoint revert preview_revert
        clone_live create_working_snapshot import_VIF install uninstall get_uninstalled_objects
        start start_on clean_reboot hard_reboot pause unpause clean_shutdown hard_shutdown shutdown suspend resume resume_on
        pool_migrate get_migration_plan get_images download_image get_protections get_latest_hardware_version
        get_boot_record maximise_memory assert_operation_valid get_possible_hosts get_possible_SRs assert_can_boot_here
        assert_agile get_secureboot_readiness compute_memory_overhead get_data_sources query_data_source
        get_own_disks get_allowed_VIF_devices get_allowed_VBD_devices set_is_a_template set_actions_after_crash
        get_console_log get_filter_status
        set_VCPUs_max set_VCPUs_at_startup set_VCPUs_number_live add_to_VCPUs_params_live
        resize cancel_pending_changes accept_disk_loss accept_older_tpm add_disk
        set_memory set_memory_limits set_memory_static_max set_memory_static_min set_memory_static_range
        set_memory_dynamic_range set_memory_dynamic_max set_memory_dynamic_min set_memory_dynamic_max_live
        set_memory_dynamic_min_live set_NVRAM add_to_NVRAM remove_from_NVRAM set_uefi_mode set_bios_strings
        copy_bios_strings set_HVM_boot_policy set_domain_type set_has_vendor_device set_HVM_shadow_multiplier
        update_secureboot_certificates_on_boot""",
    "VDI": """get_possible_SRs create destroy resize resize_online update clone snapshot copy pool_migrate set_name_label
        set_name_description set_read_only set_sharable set_on_boot enable_cbt disable_cbt
        list_changed_blocks data_destroy""",
    "VBD": """create destroy set_mode set_type set_userdevice set_bootable plug unplug unplug_force insert eject
        uninstall""",
    "VIF": """create destroy move plug unplug unplug_force configure_ipv4 configure_ipv6 set_disconnected
        set_MAC reconfigure uninstall""",
    "VTPM": "create destroy get_contents set_contents",
}
_WRITABLE_CLASSES: Final = ("VM", "VDI", "VBD", "VIF", "task")
_SCOPED_HTTP_REQUESTS: Final = (
    *(CONSOLE_METHOD, "http/get_export", "http/get_export_raw_vdi", IMPORT_DISK),
    *("http/put_import_cloud_init", "http/unanswered"),
    *("http/get_rrd_updates", "http/get_host_rrd", "http/get_vm_rrd"),
)
SCOPED_PERMISSIONS: Final = frozenset(
    {
        *_SCOPED_HTTP_REQUESTS,
        *(f"{name}.{x}" for name, listed in _SCOPED_METHODS.items() for x in listed.split()),
    }
)
# These methods only read the default template, catalog image or ISO that they name.
_READ_ONLY_USES: Final = {
    "VM.clone": Vm,
    "VM.clone_live": Vm,
    "VM.copy": Vm,
    "VM.install": Vm,
    "VBD.insert": Vdi,
    "VBD.create": Vdi,
}
_DETACHING_METHODS: Final = ("VBD.destroy", "VBD.uninstall", "VM.accept_disk_loss")
_DISK_CREATING_METHODS: Final = ("VDI.create", "VDI.clone", "VDI.snapshot", "VDI.copy")


def is_scoped(permission: str) -> bool:
    """Return whether a scoped role can grant this API method or HTTP request."""
    found = method_table().get(permission)
    if found is None or permission in SCOPED_PERMISSIONS:
        return permission in SCOPED_PERMISSIONS
    model, api_method = found
    if model.name == "session":
        return api_method.name == "get_by_uuid" or [x.name for x in api_method.parameters] == [
            "self"
        ]
    return api_method.request is AccessorRequest and (
        api_method.kind is MethodKind.QUERY or model.name in _WRITABLE_CLASSES
    )


def assert_granted(grants: tuple[Grant, ...], required_role: Role, permission: str) -> None:
    """Check that a scoped user has a permission for at least some objects.

    Empty `grants` mean that the user is not scoped, and pass the check. `required_role` is the
    minimum role for the permission.

    Raises:
        PermissionDenied: no grant allows it.
    """
    if grants and not is_granted(grants, required_role, permission):
        raise PermissionDenied(
            permission,
            f"it requires the role {required_role} for the whole pool, not only for some VMs",
        )


def is_granted(grants: tuple[Grant, ...], required_role: Role, permission: str) -> bool:
    """Return whether the grants allow a permission on at least some objects.

    `grants` must not be empty, and its first entry has the highest role. `required_role` is the
    minimum role for the permission.
    """
    role = grants[0].role if is_scoped(permission) else pool_wide_role(grants)
    return role is not None and role.includes(required_role)


def granted_permissions(grants: tuple[Grant, ...], needed: dict[str, Role]) -> tuple[str, ...]:
    """Return the lower-case names of the permissions that the grants allow on any object.

    `needed` maps each permission to its minimum role.
    """
    return tuple(
        name.lower()
        for name, role in needed.items()
        if is_granted(grants, role, name.partition("/key:")[0])
    )


def role_in_call(rights: Rights, method: str, api_method: ApiMethod, values: list[Any]) -> Role:
    """Authorize a call, and return the user's lowest role for any object that it names.

    For a method that changes nothing, only reference parameters count. If the call names no object,
    the result is the user's highest role, or the pool-wide role for a method that scoped roles
    cannot grant.

    Args:
        method: the full name of `api_method`, such as "VM.start".
        values: the parameters as the client sent them.

    Raises:
        HandleInvalid: one of the objects is hidden from the user.
        PermissionDenied: the role is too low for the method.
    """
    # The string parameters of a query are not checked, because its result omits hidden objects.
    changes = api_method.decide is not None or method == "event.inject"
    role = rights.highest if is_scoped(method) else rights.base or Role.READ_ONLY
    for parameter, value in zip(api_method.parameters, values, strict=False):
        is_ref = parameter.type.kind is Kind.REF
        if is_ref and isinstance(value, str) and rights.hides(value):
            raise HandleInvalid(parameter.type.name, value)
        if is_ref or changes:
            role = _lowest_role(rights, method, ids_in(value), role)
    assert_role(role, api_method.least_role, method)
    return role


def authorize_http_request(rights: Rights, method: str, named: Iterable[str]) -> None:
    """Authorize an HTTP request of a user with a scoped role.

    Args:
        method: the request's permission, such as "http/get_export".
        named: the request's parameter values, which may contain references and UUIDs.

    Raises:
        HandleInvalid, UuidInvalid: one of the objects is hidden from the user.
        PermissionDenied: the user's role for one of the objects is too low.
    """
    role = rights.highest
    for text in named:
        found = rights.object_of(text.removeprefix(REF_PREFIX))
        if found and rights.hides(text) and not text.startswith(REF_PREFIX):
            raise UuidInvalid(found[0], text)
        role = _lowest_role(rights, method, ids_in(text), role)
    assert_role(role, HTTP_ROLES[method], method)


def _lowest_role(rights: Rights, method: str, uuids: Iterable[str], role: Role) -> Role:
    """Return the lowest of `role` and the user's roles for the objects with these UUIDs.

    Disks that the call changes implicitly count too. Unknown and public objects are skipped, and so
    are shared objects that the method only reads.

    Raises:
        HandleInvalid: one of the objects is hidden from the user.
    """
    for uuid in uuids:
        found = rights.object_of(uuid)
        if found is None or found[0] in PUBLIC or _is_only_read(rights, method, found[1]):
            continue
        object_role = rights.role_for(*found)
        if object_role is None:
            raise HandleInvalid(found[0], REF_PREFIX + uuid)
        disks = _implicitly_changed_disks(rights, method, found[1])
        for_disks = (rights.role_for("VDI", vdi) or Role.READ_ONLY for vdi in disks)
        role = min((role, object_role, *for_disks), key=tuple(Role).index)
    return role


def _is_only_read(rights: Rights, method: str, record: Any) -> bool:
    """Return whether the record is a default template or ISO that the method only reads."""
    is_host = isinstance(record, Vm) and record.is_control_domain
    return _READ_ONLY_USES.get(method) is type(record) and rights.is_common(record) and not is_host


def _implicitly_changed_disks(rights: Rights, method: str, record: Any) -> list[Vdi]:
    """Return the disks that a call on `record` changes or makes writable without naming them.

    These are the source disks of the snapshot for VM.revert, and the VBD's disk for VBD.set_mode.
    Disks that all users share are omitted. Other methods have none.
    """
    pool, refs = rights.pool, []
    if method == "VM.revert" and isinstance(record, Vm):
        # A revert takes the snapshots away from these disks, whichever VM has them now.
        refs = [vdi_in(pool, vbd).snapshot_of for vbd in disks_of(pool, record)]
    elif method == "VBD.set_mode" and isinstance(record, Vbd):
        refs = [record.config.VDI]
    return [vdi for ref in refs if (vdi := pool.vdis.get(ref)) and not rights.is_common(vdi)]


def assign_to_scope(
    rights: Rights, method: str, events: list[ev.Event], preferred: Collection[str] = ()
) -> list[ev.Event]:
    """Return a call's events, amended to keep new and detached objects in the user's scope.

    This covers the VMs and disks that the call creates, and the disks that it leaves without a VM.
    The events of a user who is at least vm-admin for the whole pool are returned unchanged. Of
    several selectors of the user, a new VM gets one that is in `preferred`, if there is one.

    Raises:
        PermissionDenied: the call creates an object that cannot be in the user's scope.
    """
    if rights.base is not None and rights.base.includes(Role.VM_ADMIN):
        return events
    amended: list[ev.Event] = []
    detached: list[Vbd] = []
    for event in events:
        match event:
            case ev.VmCreated() if event.snapshot_of == NULL_VM:
                scope = _creation_scope(rights, method, preferred)
                amended += create_in_scope(rights.pool, event, scope)
            case sev.StorageOperationAccepted(arguments=clone) if type(clone) is args.Clone:
                scope = _creation_scope(rights, method, preferred)
                amended.append(with_changes(event, arguments=with_changes(clone, scope=scope)))
            case sev.StorageOperationAccepted() if method in _DISK_CREATING_METHODS:
                disks = tuple(_disk_in_scope(rights, method, each) for each in event.new_disks)
                amended.append(with_changes(event, new_disks=disks))
            case ev.MoveAccepted(kind=VmOperation.COPY):
                amended.append(_copy_in_scope(rights, method, event, preferred))
            case NetworkCreated():
                text = f"creating the network {event.config.name_label} requires a role for the"
                raise PermissionDenied(method, f"{text} whole pool: choose an existing network")
            case sev.VbdDestroyed(vbd=ref) | ev.DeviceOperationAccepted(device=ref) if (
                method in _DETACHING_METHODS
            ):
                amended.append(event)
                detached.append(rights.pool.vbds[VbdRef(ref)])
            case ev.VmDestroyed():
                amended.append(event)
                detached += vbds_of_vm(rights.pool, event.vm)
            case _:
                amended.append(event)
    return [*amended, *_scope_detached_disks(rights, method, detached)]


def _copy_in_scope(
    rights: Rights, method: str, event: ev.MoveAccepted, preferred: Collection[str]
) -> ev.MoveAccepted:
    """Return the acceptance of a copy between hosts, whose new VM or disk is in the user's scope."""
    if event.clone is not None:
        scope = _creation_scope(rights, method, preferred)
        return with_changes(event, clone=with_changes(event.clone, scope=scope))
    steps = tuple(
        CreateStep(disk=_disk_in_scope(rights, method, x.disk)) if isinstance(x, CreateStep) else x
        for x in event.steps
    )
    return with_changes(event, steps=steps)


def _creation_scope(
    rights: Rights, method: str, preferred: Collection[str] = ()
) -> tuple[str, ...]:
    """Return the scope selectors in which the user may create VMs, or raise PermissionDenied.

    These are the selectors of grants with at least the role vm-admin, without VM groups that no
    longer exist. Those in `preferred` come first. The error is raised if none remain.
    """
    scope = tuple(
        selector
        for grant in rights.grants
        if grant.role.includes(Role.VM_ADMIN)
        for selector in grant.scope
        if not selector.startswith(IN_GROUP) or group_in(rights.pool, selector)
    )
    if not scope:
        raise PermissionDenied(
            method, f"the VM groups in the scope of {rights.user} no longer exist"
        )
    return tuple(sorted(scope, key=lambda selector: selector not in preferred))


def _disk_in_scope(rights: Rights, method: str, disk: NewDisk) -> NewDisk:
    """Return the new disk with the user's scope recorded in its `other_config`.

    The scope is the first selector, such as "tag:web", in which the user may create VMs.

    Raises:
        PermissionDenied: there is no such selector, or the disk's SR is an ISO library.
    """
    if type_of(rights.pool.srs[disk.config.SR]).has_isos:
        raise PermissionDenied(
            method,
            "ISO libraries are shared by all users, so changing them requires a role for the "
            "whole pool",
        )
    marked = {**disk.config.other_config, DISK_SCOPE.key: _creation_scope(rights, method)[0]}
    return with_changes(disk, config=with_changes(disk.config, other_config=marked))


def _scope_detached_disks(rights: Rights, method: str, vbds: list[Vbd]) -> Iterator[ev.Event]:
    """Yield events that keep disks in their VM's scope when their last VBDs are destroyed.

    Each event stores a scope selector in the disk's `other_config`. Disks that all users share are
    skipped, and so are disks with a VBD that is not in `vbds`.
    """
    pool, refs = rights.pool, {vbd.ref for vbd in vbds}
    for vbd in vbds:
        vdi, vm = pool.vdis.get(vbd.config.VDI), pool.vms[vbd.config.VM]
        if vdi is None or rights.is_common(vdi):
            continue
        if all(other.ref in refs for other in vbds_of_vdi(pool, vdi.ref)):
            vm = pool.vms.get(vm.snapshot_of) or vm
            vm_selectors = selectors_of(pool, vm.config, vm.groups)
            selector = next(
                each for each in _creation_scope(rights, method) if each in vm_selectors
            )
            yield ev.MapKeySet(
                object_class="VDI",
                ref=vdi.ref,
                field="other_config",
                key=DISK_SCOPE.key,
                value=selector,
            )
