"""Guards the keys of `other_config` that show the pool's own state (I36).

`add_to_other_config` and `remove_from_other_config` change that state only for a pool-operator, and
for another site's account as far as rules/access/replicator.py allows. `set_other_config` never
changes it, so a client that replaces the whole map cannot lose or repeat a request.
"""

from dataclasses import replace
from typing import Any, Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.access.roles import assert_role
from pool_master.core.rules.state_keys import (
    is_trusted,
    shown_other_config,
    state_keys,
    without_state_keys,
)
from pool_master.core.schema.datamodel import ApiMethod, Field
from pool_master.core.state.pool import Pool
from shared.xenapi.enums import Role
from shared.xenapi.errors import InvalidValue
from shared.xenapi.vm_keys import JOB_KEYS, is_state_key

CLASSES_WITH_STATE: Final = ("VM", "VDI", "network")
_WRITERS: Final = ("set_other_config", "add_to_other_config", "remove_from_other_config")


def with_state_keys(class_name: str, field: Field) -> Field:
    """Return the `other_config` field of a VM, VDI or network with the state keys added.

    State keys are entries that show clients the state that the pool manages, such as the source of
    a replica. They are derived when the field is read. Other fields are returned unchanged.
    """
    has_state = class_name in CLASSES_WITH_STATE and field.name == "other_config"
    return replace(field, derive=shown_other_config) if has_state else field


def with_state_key_guard(class_name: str, method: ApiMethod) -> ApiMethod:
    """Wrap a setter of `other_config` so that it protects the keys that the pool manages.

    Only trusted callers and pool operators may change these state keys; others get
    PermissionDenied. `add_to_other_config` refuses the keys that link an object to a job, with
    InvalidValue. `set_other_config` always preserves the current state keys. Other methods, and the
    methods of classes without state keys, are returned unchanged.
    """
    decide = method.decide
    if class_name not in CLASSES_WITH_STATE or method.name not in _WRITERS or decide is None:
        return method

    def assert_trusted(context: Context, key: str) -> None:
        if not is_trusted(context.actor):
            permission = f"{class_name}.{method.name}/key:{key}"
            assert_role(Role(context.actor.role), Role.POOL_OPERATOR, permission)

    def decide_guarded(pool: Pool, request: Any, context: Context) -> list[ev.Event]:
        record = pool.tables[class_name].get(request.self)
        if record is None:
            return decide(pool, request, context)
        state = state_keys(record)
        if method.name == "set_other_config":
            for key, value in request.value.items():
                if is_state_key(key) and value != state.get(key):
                    assert_trusted(context, key)
            value = {**without_state_keys(request.value), **state}
            return decide(pool, replace(request, value=value), context)
        if not is_state_key(request.key):
            return decide(pool, request, context)
        assert_trusted(context, request.key)
        if method.name == "add_to_other_config" and request.key in JOB_KEYS:
            reason = "only the pool sets it, when a job creates an object; use another key"
            raise InvalidValue(f"other_config:{request.key}", f"{request.value} ({reason})")
        return decide(pool, request, context)

    return replace(method, decide=decide_guarded)
