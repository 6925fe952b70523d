"""Protected settings: fields and map keys that need a higher role than the object that has them.

A vm-admin may create a VM, but may not protect it by high availability or lift a VIF lock. A field
declares such a role in its annotation (`constructor(doc, role=...)`), and a key of `other_config`
in `KEY_ROLES`. This module finds these settings in a record, compares them and resets them.
api/guards/authorization.py applies the comparison to the effect of every call (I37,
docs/design/access-control.md#authorization-by-effect).
"""

import functools
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from msgspec import Struct, structs

from pool_master.core.schema.adjustment import Adjustment
from pool_master.core.schema.datamodel import MANDATORY, Field, Kind, fields_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.subject import Actor
from pool_master.core.state.vm import VmConfig
from shared.settings.definitions import (
    ALLOWED_HOSTS,
    NEEDS,
    PCI_ADDRESSES,
    PCI_GROUPS,
    PREFERRED_HOSTS,
    READY_ADDRESS,
    VM_BALANCE,
)
from shared.xenapi.enums import Role, VifLockingMode
from shared.xenapi.refs import NULL, TaskRef

# The protected keys of VM.other_config.
KEY_ROLES: Final[Mapping[str, Role]] = {
    PREFERRED_HOSTS.key: Role.VM_POWER_ADMIN,
    ALLOWED_HOSTS.key: Role.VM_POWER_ADMIN,
    VM_BALANCE.key: Role.VM_POWER_ADMIN,
    NEEDS.key: Role.POOL_OPERATOR,
    READY_ADDRESS.key: Role.POOL_OPERATOR,
    PCI_ADDRESSES.key: Role.POOL_OPERATOR,
    PCI_GROUPS.key: Role.POOL_OPERATOR,
}
# Settings that limit a VM. A clone inherits them for every role. It loses the other protected
# settings, which are privileges, unless the caller may set them.
RESTRICTIONS: Final = frozenset(
    {
        *("affinity", f"other_config:{PREFERRED_HOSTS.key}", f"other_config:{ALLOWED_HOSTS.key}"),
        f"other_config:{VM_BALANCE.key}",
        *("locking_mode", "ipv4_allowed", "ipv6_allowed", "security_groups"),
        "HVM_shadow_multiplier",
    }
)


@dataclass(frozen=True, slots=True)
class ProtectedSetting:
    """A field, or one key of a map field, and the least role that may change it.

    `default` is None for a key, which is absent by default, and `MANDATORY` for a field that the
    creator of an object must choose, such as the memory of a VM.
    """

    field: str
    role: Role
    default: Any = None
    key: str = ""

    @property
    def name(self) -> str:
        """The name in errors and alerts, such as "order" or "other_config:needs"."""
        return f"{self.field}:{self.key}" if self.key else self.field

    def value_in(self, record: Struct | None) -> Any:
        """Return the setting's value in a record, or its default if there is no record."""
        if record is None:
            return self.default
        value = getattr(record, self.field)
        return value.get(self.key) if self.key else value

    def differs(self, new: Struct, old: Struct | None) -> bool:
        """Return whether `new` changes the setting; `old` is None if the object is being created.

        A new object may have an empty value instead of the default, because typed clients send zero
        values for the fields that their users do not set. It may have any value in a `MANDATORY`
        field.
        """
        value = self.value_in(new)
        if old is None and (self.default is MANDATORY or not value):
            return False
        return bool(value != self.value_in(old))


@functools.cache
def protected_settings(record_type: type) -> tuple[ProtectedSetting, ...]:
    """Return the protected settings of a record type, without those in its `config` attribute."""
    fields = [
        ProtectedSetting(x.name, x.role, _default_of(x)) for x in fields_of(record_type) if x.role
    ]
    keys = KEY_ROLES if issubclass(record_type, VmConfig) else {}
    return (*fields, *(ProtectedSetting("other_config", keys[key], key=key) for key in keys))


def _default_of(field: Field) -> Any:
    """Return a field's harmless value. A mandatory string, such as `PCI_bus`, may be empty."""
    if field.type.kind is Kind.STRING and field.default is MANDATORY:
        return ""
    return NULL if field.type.kind is Kind.REF else field.default


def role_of_actor(actor: Actor) -> Role:
    """Return the role by which an actor's changes to protected settings are judged.

    The pool's own actions have no role, and are unrestricted. Another pool's account counts as a
    pool-operator. It can access only replicas, which need the original's settings for a failover.
    """
    role = Role(actor.role or Role.POOL_ADMIN)
    return Role.POOL_OPERATOR if role is Role.REPLICATOR else role


def role_of_task(pool: Pool, ref: TaskRef) -> Role:
    """Return the role of the user who started a task, or the lowest role if the task is unknown."""
    task = pool.tasks.get(ref)
    return Role.READ_ONLY if task is None else role_of_actor(task.owner)


def forbidden_changes(role: Role, new: Struct, old: Struct | None = None) -> list[ProtectedSetting]:
    """Return the settings that `role` may not change, and in which `new` differs from `old`.

    `old` is None for an object that is being created, which is compared with the defaults.
    """
    settings = protected_settings(type(new))
    return [x for x in settings if not role.includes(x.role) and x.differs(new, old)]


def reset_settings[Record: Struct](
    record: Record, settings: Iterable[ProtectedSetting], old: Struct | None = None
) -> tuple[Record, list[Adjustment]]:
    """Reset settings to their values in `old`, or to their defaults, and describe the changes.

    A new VIF that loses the locking mode `disabled` or its security groups is disconnected instead,
    so that the copy of an isolated VM stays isolated.
    """
    adjustments = []
    for setting in settings:
        value = stored = setting.value_in(old)
        if setting.key:
            others = {k: v for k, v in getattr(record, setting.field).items() if k != setting.key}
            stored = others if value is None else {**others, setting.key: value}
        reason = f"setting it requires the role {setting.role}"
        if old is None and setting.name == "security_groups":
            reason += ", so the NIC is disconnected"
        shown = None if value == setting.default else value
        adjustments.append(Adjustment(setting.name, reason, setting.value_in(record), shown))
        is_isolating = setting.value_in(record) is VifLockingMode.DISABLED
        if old is None and (is_isolating or setting.name == "security_groups"):
            record = structs.replace(record, disconnected=True)
        record = structs.replace(record, **{setting.field: stored})
    return record, adjustments


def drop_forbidden[Record: Struct](
    role: Role, new: Record, old: Record | None = None
) -> tuple[Record, list[Adjustment]]:
    """Return `new` without the changes that `role` may not make, and a description of them."""
    return reset_settings(new, forbidden_changes(role, new, old), old)


def drop_privileges[Record: Struct](role: Role, copy: Record) -> tuple[Record, list[Adjustment]]:
    """Reset the privileges in `copy` that `role` may not set, and describe the changes.

    `copy` is a copy of an existing record. Its `RESTRICTIONS` are preserved.
    """
    privileges = [x for x in forbidden_changes(role, copy) if x.name not in RESTRICTIONS]
    return reset_settings(copy, privileges)
