"""The API class `role`, which lists the roles and their permissions (RBAC).

XenAPI has two kinds of role objects: the roles that users have, and the permissions that these
consist of, one per method. Both are derived from the `role` of each API method, which is also used
to authorize calls.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Annotated, Final, NamedTuple

from pool_master.core.api.accessors import class_model, record_by_ref
from pool_master.core.rules.access.replicator import IMPORT_DISK
from pool_master.core.rules.access.roles import is_allowed
from pool_master.core.rules.calls import build_method
from pool_master.core.schema.datamodel import (
    Audit,
    ClassModel,
    fields_of,
    inert,
    query,
    runtime,
)
from pool_master.core.state.pool import Pool
from shared.xenapi.enums import Role
from shared.xenapi.refs import RoleRef, derive, role_ref


class HttpPermission(NamedTuple):
    """The minimum role for a route, and what its response to GET discloses."""

    role: Role
    audit: Audit


# The HTTP requests that are not API methods, by XenServer's permission names.
CONSOLE_METHOD: Final = "http/connect_console"
HOST_CONSOLE_METHOD: Final = f"{CONSOLE_METHOD}/host_console"
HTTP_PERMISSIONS: Final = {
    CONSOLE_METHOD: HttpPermission(Role.VM_OPERATOR, Audit.OWN_EVENT),
    HOST_CONSOLE_METHOD: HttpPermission(Role.POOL_ADMIN, Audit.OWN_EVENT),
    "http/get_export": HttpPermission(Role.VM_ADMIN, Audit.GUEST_DATA),
    "http/get_export_raw_vdi": HttpPermission(Role.VM_ADMIN, Audit.GUEST_DATA),
    "http/put_import": HttpPermission(Role.VM_ADMIN, Audit.NOTHING),
    IMPORT_DISK: HttpPermission(Role.VM_ADMIN, Audit.NOTHING),
    "http/put_import_cloud_init": HttpPermission(Role.VM_ADMIN, Audit.NOTHING),
    "http/put_update": HttpPermission(Role.POOL_ADMIN, Audit.NOTHING),
    "http/backup_files": HttpPermission(Role.POOL_OPERATOR, Audit.GUEST_DATA),
    "http/unanswered": HttpPermission(Role.READ_ONLY, Audit.NOTHING),
    "http/get_audit_log": HttpPermission(Role.READ_ONLY, Audit.AUDIT_LOG),
    "http/get_host_logs_download": HttpPermission(Role.POOL_OPERATOR, Audit.HOST_LOGS),
    "http/get_host_rrd": HttpPermission(Role.READ_ONLY, Audit.NOTHING),
    "http/get_pool_xml_db_sync": HttpPermission(Role.POOL_ADMIN, Audit.SECRET),
    "http/get_rrd_updates": HttpPermission(Role.READ_ONLY, Audit.NOTHING),
    "http/get_system-status": HttpPermission(Role.POOL_OPERATOR, Audit.HOST_LOGS),
    "http/get_vm_rrd": HttpPermission(Role.READ_ONLY, Audit.NOTHING),
}
HTTP_ROLES: Final = {name: each.role for name, each in HTTP_PERMISSIONS.items()}

_DESCRIPTIONS: Final = {
    Role.REPLICATOR: "vmpool extension, for another pool's account: can replicate its VMs to this pool, "
    "and request the VMs that are replicated to it",
    Role.READ_ONLY: "Can log in and view the pool",
    Role.VM_OPERATOR: "Can also start and stop VMs and open their consoles",
    Role.VM_ADMIN: "Can also create, change and delete VMs and their disks",
    Role.VM_POWER_ADMIN: "Can also migrate VMs and choose their hosts",
    Role.POOL_OPERATOR: "Can also manage hosts, networks, storage and high availability",
    Role.POOL_ADMIN: "Can do everything",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class RoleRecord:
    """A `role` object: a user role with permissions as `subroles`, or a single permission."""

    ref: RoleRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    name_label: Annotated[str, runtime("a short user-friendly name for the role")]
    name_description: Annotated[str, runtime("what this role is for")]
    subroles: Annotated[
        tuple[RoleRef, ...], runtime("a list of pointers to other roles or permissions")
    ] = ()


Roles = dict[str, RoleRecord]


def permissions_of(role: Role, methods: Mapping[str, Role]) -> tuple[str, ...]:
    """Return the lower-case names of a role's permissions.

    `methods` maps each permission to its minimum role.
    """
    # XenServer's clients compare them in lower case.
    return tuple(name.lower() for name, needed in methods.items() if is_allowed(role, needed, name))


def all_roles(methods: Mapping[str, Role]) -> Roles:
    """Return the records of all user roles and all permissions, by reference.

    `methods` maps each permission to its minimum role.
    """
    permissions = [
        _record(name, "A basic permission") for name in permissions_of(Role.POOL_ADMIN, methods)
    ]
    refs = {record.name_label: record.ref for record in permissions}
    roles = [
        _record(role, _DESCRIPTIONS[role], *(refs[name] for name in permissions_of(role, methods)))
        for role in Role
    ]
    return {record.ref: record for record in (*roles, *permissions)}


def _record(name: str, description: str, *subroles: RoleRef) -> RoleRecord:
    return RoleRecord(
        ref=role_ref(name),
        uuid=derive(name, "role"),
        name_label=name,
        name_description=description,
        subroles=subroles,
    )


def role_model(roles: Callable[[], Roles]) -> ClassModel:
    """Build the API class `role`.

    `roles` returns its objects. It is called lazily, because they depend on the methods of all
    classes.
    """
    fields = (*fields_of(RoleRecord), inert("is_internal", bool, False))
    doc = "A set of permissions associated with a subject"
    model = ClassModel(name="role", doc=doc, fields=fields, constants=roles)

    def get_permissions(pool: Pool, self: RoleRef) -> list[RoleRef]:
        """Return the permissions of a role."""
        role = record_by_ref(pool, model, self)
        return list(role.subroles or (role.ref,))

    def get_permissions_name_label(pool: Pool, self: RoleRef) -> list[str]:
        """Return the names of a role's permissions."""
        return [roles()[ref].name_label for ref in get_permissions(pool, self)]

    def get_by_permission(permission: RoleRef) -> list[RoleRef]:
        """Return the roles that have a permission."""
        return [role.ref for role in roles().values() if permission in role.subroles]

    def get_by_permission_name_label(label: str) -> list[RoleRef]:
        """Return the roles that have the permission with this name."""
        return get_by_permission(role_ref(label))

    functions = (
        get_permissions,
        get_permissions_name_label,
        get_by_permission,
        get_by_permission_name_label,
    )
    methods = tuple(build_method(query, each) for each in functions)
    return class_model("role", doc, fields, methods, constants=roles)
