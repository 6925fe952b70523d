"""Roles for fields and `other_config` keys that differ from their class's write role.

As in XenServer, a vm-operator may organize objects with tags, folders and XenCenter's custom
fields. A user who may not choose a VM's host cannot do so through a field either. A user who may
not set a VM's `order` cannot set its start dependencies (`needs`).
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.rules.access.protected_settings import KEY_ROLES
from pool_master.core.rules.access.roles import assert_role, role_for
from pool_master.core.schema.datamodel import ApiMethod, ClassModel, Field
from pool_master.core.schema.marshal import field_value
from pool_master.core.state.pool import Pool
from shared.xenapi.enums import Role

_ROLES: Final = {"tags": Role.VM_OPERATOR}
# `*` matches any suffix.
_ORGANIZING_KEYS: Final = {"folder": Role.VM_OPERATOR, "XenCenter.CustomFields.*": Role.VM_OPERATOR}


def with_roles(model: ClassModel, field: Field, method: ApiMethod) -> ApiMethod:
    """Return the setter `method` with the minimum role that `field` requires.

    For the `other_config` of a class with tags, the setter instead checks the caller's role for
    each changed key, and raises PermissionDenied if it is too low. The replicator role is exempt,
    because rules/access/replicator.py restricts its keys.
    """
    if field.name != "other_config" or model.field("tags") is None:
        return replace(method, role=field.role or _ROLES.get(field.name, method.role))
    keys = {**_ORGANIZING_KEYS, **(KEY_ROLES if model.name == "VM" else {})}
    decide = method.decide
    assert decide is not None

    def decide_by_keys(pool: Pool, request: Any, context: Context) -> list[Event]:
        events = decide(pool, request, context)
        role = Role(context.actor.role or Role.POOL_ADMIN)
        if role is Role.REPLICATOR:
            return events  # rules/access/replicator.py restricts the keys for this role.
        for key in _changed_keys(
            field_value(pool, pool.tables[model.name][request.self], field), request
        ):
            permission = f"{model.name}.{method.name}/key:{key}"
            assert_role(role, role_for(key, keys, method.role), permission)
        return events

    return replace(method, key_roles=keys, decide=decide_by_keys)


def _changed_keys(before: Mapping[str, str], request: Any) -> list[str]:
    """Return a request's single key, or the keys in which its new map differs from `before`."""
    after = request.value
    if not isinstance(after, dict):
        return [request.key]
    return [key for key in {**before, **after} if before.get(key) != after.get(key)]
