"""Scoped roles (RBAC): a user's effective role for each object, and what the user may see (I32).

An object that belongs to a VM, such as a disk or a console, has the role of that VM. The
infrastructure and the default templates are readable by everyone. Objects of any other class are
hidden, including classes added later.
"""

import re
from collections.abc import Container, Iterator
from typing import Any, Final

from pool_master.core.rules.access.roles import highest
from pool_master.core.rules.access.scopes import selectors_of
from pool_master.core.rules.storage.disks import vbds_of_vdi
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.alert import Alert
from pool_master.core.state.network import Vif
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.backup import VmBackup
from pool_master.core.state.storage import Crashdump, Vbd, Vdi
from pool_master.core.state.subject import ActorKind, Grant, Subject
from pool_master.core.state.task import Task
from pool_master.core.state.usb import Vusb
from pool_master.core.state.vm import Console, Vm, VmGuestMetrics, VmMetrics
from pool_master.core.state.vm_group import VmGroup
from pool_master.core.state.vtpm import Vtpm
from shared.settings.definitions import DISK_SCOPE
from shared.xenapi.enums import Role
from shared.xenapi.refs import NULL, NULL_VM, REF_PREFIX, VmRef
from shared.xenapi.vm_keys import IN_GROUP

PUBLIC: Final = frozenset(
    {
        *("pool", "host", "host_metrics", "host_cpu", "Certificate", "PUSB", "USB_group"),
        *("network", "PIF", "PIF_metrics", "Bond", "VLAN", "SR", "SM", "PBD", "PCI", "PCI_group"),
        "security_group",
    }
)
_UUID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_NO_UUID: Final = "00000000-0000-0000-0000-000000000000"
_CACHED_IDS_MAX: Final = 10_000


def ids_in(value: Any) -> Iterator[str]:
    """Yield all UUIDs in a wire value, including those inside references and other text."""
    if isinstance(value, str):
        yield from _UUID.findall(value)
    elif isinstance(value, dict | list | tuple):
        for each in value.items() if isinstance(value, dict) else value:
            yield from ids_in(each)


def find_object(pool: Pool, uuid: str) -> tuple[str, Any] | None:
    """Return (class, record) of the object whose UUID or reference has `uuid`, or None."""
    ref = REF_PREFIX + uuid
    if stamp := pool.stamps.get(ref):
        return stamp.object_class, pool.tables[stamp.object_class][ref]
    # A fork, in which calls are decided, has no stamps.
    for name, table in pool.tables.items():
        if (record := table.get(ref) or table.get(pool.uuids.get((name, uuid), ""))) is not None:
            return name, record
    return None


def pool_wide_role(grants: tuple[Grant, ...]) -> Role | None:
    """Return the highest role among the grants without a scope, or None if there is none."""
    return highest(grant.role for grant in grants if not grant.scope)


def effective_scoped_grants(grants: tuple[Grant, ...]) -> tuple[Grant, ...]:
    """Return the scoped grants that exceed the user's pool-wide role, highest first.

    A grant for the pool-wide role, if there is one, comes last. The result is empty if no scoped
    grant exceeds that role, which means that scopes do not affect this user. Replicator grants are
    ignored.
    """
    order = tuple(Role)
    user_grants = [grant for grant in grants if grant.role is not Role.REPLICATOR]
    base = pool_wide_role(tuple(user_grants))
    scoped = [x for x in user_grants if x.scope and not (base and base.includes(x.role))]
    scoped.sort(key=lambda grant: order.index(grant.role), reverse=True)
    return (*scoped, Grant(base)) if scoped and base else tuple(scoped)


class Rights:
    """The access rights of a user with scoped roles.

    Results are cached, so the pool must not change while this object is in use. `grants` must have
    the highest role first. `base` is the user's pool-wide role, or None. `seen` optionally holds
    the references of all objects that the user can see, which speeds up `hides`.
    """

    def __init__(
        self, pool: Pool, user: str, grants: tuple[Grant, ...], seen: Container[str] | None = None
    ) -> None:
        self._seen = seen
        self.pool, self.user, self.grants = pool, user, grants
        self.base = pool_wide_role(grants)
        self.highest = grants[0].role
        self._roles = {each: grant.role for grant in reversed(grants) for each in grant.scope}
        self._vm_roles: dict[str, Role | None] = {}
        self._hidden: dict[str, bool] = {}

    def role_for(self, class_name: str, record: Any) -> Role | None:
        """Return the user's role for an object, or None if the object is hidden from the user."""
        scoped_role = Role.READ_ONLY if class_name in PUBLIC else self._role_by_scope(record)
        return (
            highest((scoped_role, self.base))
            if scoped_role and self.base
            else scoped_role or self.base
        )

    def _role_by_scope(self, record: Any) -> Role | None:  # noqa: PLR0911 - one return per case
        match record:
            case Vm():
                return self._vm_role(record.ref)
            case Vdi():
                return self._disk_role(record)
            case Vbd() | Vif():
                return self._vm_role(record.config.VM)
            case VmMetrics() | VmGuestMetrics():
                return self._vm_role(record.vm)
            case Console() | Vtpm() | Vusb() | Crashdump():
                return self._vm_role(record.VM)
            case VmGroup() if IN_GROUP + record.uuid in self._roles:
                return self._roles[IN_GROUP + record.uuid]
            case Task() if (record.owner.kind, record.owner.name) == (ActorKind.USER, self.user):
                return self.highest
            case _:
                return Role.READ_ONLY if self._is_readable(record) else None

    def _is_readable(self, record: Any) -> bool:
        """Return whether a task, alert, backup, group or subject is visible to the user.

        A task, alert or backup must concern a VM or disk in the user's scope. A group must contain
        a visible VM, and a subject must be the user's own. The result is False for any other
        record.
        """
        match record:
            case Task():
                return self._is_in_scope(self.pool.vms.get(record.vm))
            case Alert():
                vdi = self.pool.uuids.get(("VDI", record.obj_uuid), "")
                return self._is_in_scope(
                    self.pool.vm_of_uuid(record.obj_uuid) or self.pool.tables["VDI"].get(vdi)
                )
            case VmBackup():
                return self._is_in_scope(self.pool.vm_of_uuid(record.VM_uuid))
            case VmGroup():
                return any(map(self._vm_role, self.pool.linked_refs("VM_group.VMs", record.ref)))
            case Subject():
                return record.config.subject_identifier == self.user
            case _:
                return False

    def _is_in_scope(self, record: Vm | Vdi | None) -> bool:
        return bool(record and not self.is_common(record) and self._role_by_scope(record))

    def is_common(self, record: Any) -> bool:
        """Return whether the record is a default template, catalog image, control domain or ISO.

        All users can see these objects, and they are in no scope.
        """
        if isinstance(record, Vdi):
            sr = self.pool.srs.get(record.config.SR)
            return sr is not None and type_of(sr).has_isos
        return isinstance(record, Vm) and (
            record.is_default_template or record.is_control_domain or bool(record.catalog_image)
        )

    def _vm_role(self, ref: str) -> Role | None:
        """Return the user's highest scoped role for a VM, or None. A snapshot has its VM's role.

        Default templates, catalog images and control domains are read-only for every user.
        """
        if ref not in self._vm_roles:
            vm, role = self.pool.vms.get(VmRef(ref)), None
            if self.is_common(vm):
                role = Role.READ_ONLY
            elif vm is not None:
                vm = self.pool.vms.get(vm.snapshot_of) or vm
                selectors = selectors_of(self.pool, vm.config, vm.groups)
                roles = [self._roles[each] for each in selectors if each in self._roles]
                role = highest(roles) if roles and not self.is_common(vm) else None
            self._vm_roles[ref] = role
        return self._vm_roles[ref]

    def _disk_role(self, vdi: Vdi, *, is_origin: bool = False) -> Role | None:
        """Return the user's scoped role for a disk: the lowest role for the disk's VMs.

        The result is None if all of those VMs are hidden. A disk that a hidden VM also has is
        read-only, and so is an ISO image. A disk without VMs has the role of its snapshot origin,
        or else, if it is managed, of its own scope key. With `is_origin`, no further origin is
        followed.
        """
        if self.is_common(vdi):
            return Role.READ_ONLY
        dumps = (
            self.pool.tables["crashdump"][x]
            for x in self.pool.linked_refs("VDI.crash_dumps", vdi.ref)
        )
        users = [*(x.config.VM for x in vbds_of_vdi(self.pool, vdi.ref)), *(x.VM for x in dumps)]
        users += [] if vdi.image_of == NULL_VM else [vdi.image_of]
        if users:
            roles = [self._vm_role(ref) for ref in users]
            lowest = min((role or Role.READ_ONLY for role in roles), key=tuple(Role).index)
            return lowest if any(roles) else None
        origin = None if is_origin else self.pool.vdis.get(vdi.snapshot_of)
        if origin is not None:
            return self._disk_role(origin, is_origin=True)
        return (
            self._roles.get(DISK_SCOPE.value_in(vdi.config.other_config)) if vdi.managed else None
        )

    def object_of(self, uuid: str) -> tuple[str, Any] | None:
        """Return (class, record) of the object whose UUID or reference has `uuid`, or None."""
        return find_object(self.pool, uuid)

    def hides(self, text: str) -> bool:
        """Return whether `text` is the reference or UUID of an object that is hidden from the user."""
        if self._seen is not None and text in self.pool.stamps:
            return text not in self._seen
        uuid = text.removeprefix(REF_PREFIX)
        if uuid not in self._hidden:
            if len(self._hidden) >= _CACHED_IDS_MAX:
                self._hidden.clear()
            found = self.object_of(uuid)
            self._hidden[uuid] = found is not None and self.role_for(*found) is None
        return self._hidden[uuid]

    def redact(self, value: Any, known: Container[str] = ()) -> Any:
        """Return a wire value without hidden objects, except those with UUIDs in `known`.

        Hidden references are dropped from sets and from map keys, and are null elsewhere. Hidden
        UUIDs are replaced by zeros.
        """
        if isinstance(value, str):
            if len(value) < len(_NO_UUID) or (self._seen is not None and value in self._seen):
                return value
            if self._is_hidden_ref(value, known):
                return NULL
            return _UUID.sub(lambda found: self._mask_uuid(found[0], known), value)
        if isinstance(value, dict):
            return {
                self.redact(key, known): self.redact(each, known)
                for key, each in value.items()
                if not self._is_hidden_ref(key, known)
            }
        if isinstance(value, list | tuple):
            return [self.redact(x, known) for x in value if not self._is_hidden_ref(x, known)]
        return value

    def _is_hidden_ref(self, value: Any, known: Container[str]) -> bool:
        is_ref = isinstance(value, str) and value.startswith(REF_PREFIX)
        return is_ref and self.hides(value) and value.removeprefix(REF_PREFIX) not in known

    def _mask_uuid(self, uuid: str, known: Container[str]) -> str:
        return _NO_UUID if self.hides(uuid) and uuid not in known else uuid
