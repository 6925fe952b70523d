"""Removes hidden objects from the results and errors of users with scoped roles (I32)."""

from collections.abc import Awaitable, Callable
from typing import Any

from pool_master.core.api.guards.visibility import VisibleObjects
from pool_master.core.rules.access.rights import PUBLIC, Rights, ids_in
from pool_master.core.schema.streaming import (
    VALUES_PER_PART,
    Member,
    Part,
    Steps,
    Streamed,
    batches,
)
from pool_master.core.state.pool import Pool
from pool_master.shell.api.caller import Caller, restricted_view_of
from pool_master.shell.audit.queries import TASK_REFS, AuditScope
from pool_master.shell.http.streaming import divide
from shared.xenapi.errors import ReportedError, UuidInvalid, XenApiError
from shared.xenapi.refs import NULL


async def redact_result(caller: Caller, call: Awaitable[Any], pool: Callable[[], Pool]) -> Any:
    """Await a call's result, and return it without the objects hidden from the caller.

    Results of the class `event` are returned unchanged, because its handlers redact them.

    Args:
        pool: returns the pool state at the time when the call has finished.

    Raises:
        XenApiError: the call's own error, redacted in the same way.
        UuidInvalid: `get_by_uuid` has found a hidden object.
    """
    try:
        value = await call
    except XenApiError as error:
        raise redact_error(
            restricted_view_of(caller.session, pool()), error, caller.values
        ) from None
    rights = restricted_view_of(caller.session, pool())
    # Event results must not be redacted again. The deletion of an object that is now hidden must
    # still name it, and the columns of a table must keep their length.
    if rights is None or caller.model.name == "event":
        return value
    if isinstance(value, Streamed):
        assert caller.read is not None
        assert caller.read.pool is not None
        return redact_in_parts(Rights(caller.read.pool, rights.user, rights.grants), value)
    redacted = rights.redact(value)
    if caller.api_method.name == "get_by_uuid" and redacted == NULL:
        raise UuidInvalid(caller.model.name, caller.values[0])
    return redacted


def redact_in_parts(rights: Rights, value: Any) -> Any:
    """Return `rights.redact(value)`, which is streamed if the value is streamed or large."""
    return _redact_divided(rights, divide(value))


def _redact_divided(rights: Rights, value: Any) -> Any:
    if not isinstance(value, Streamed):
        return rights.redact(value)

    def redact_part(part: Part) -> Any:
        if not isinstance(part, Member):
            return rights.redact(part)
        # This drops or masks the key exactly as in a plain map.
        for key in rights.redact({part.key: None}):
            return Member(key, _redact_divided(rights, part.value))
        return {}

    return Streamed(value.is_map, map(redact_part, value.parts))


def redact_error(rights: Rights | None, error: XenApiError, user_input: Any) -> XenApiError:
    """Return the error without references to hidden objects, except those in `user_input`.

    If `rights` is None or nothing is hidden, `error` itself is returned.
    """
    if rights is None:
        return error
    known = frozenset(ids_in(user_input))
    redacted = [rights.redact(each, known) for each in error.description]
    return error if redacted == [*error.description] else ReportedError(*redacted)


def objects_in_scope(rights: Rights, visible: VisibleObjects) -> Steps[dict[str, None]]:
    """Compute the references of the visible objects that are neither public nor shared by all."""
    tables, classes, found = rights.pool.tables, visible.classes, dict[str, None]()
    for refs in batches(classes, VALUES_PER_PART):
        private = (ref for ref in refs if classes[ref] not in PUBLIC)
        found |= {x: None for x in private if not rights.is_common(tables[classes[x]][x])}
        yield
    return found


def scoped_log_query(
    log_filter: dict[str, str], user: Rights, visible: VisibleObjects, *, own_refs: dict[str, None]
) -> tuple[dict[str, str], AuditScope]:
    """Return the filter and the scope of an audit query by a user who cannot see some objects.

    An entry is returned only if it matches `log_filter`, refers to no hidden object, and refers to
    one of `own_refs` (see `objects_in_scope`). The events of a task also refer to its objects.
    Entries name only objects that the user can see now.
    """
    vm = log_filter.get("vm", "")
    if vm and user.pool.uuids.get(("VM", vm), vm) not in visible.classes:
        # The events of a shared disk must not reveal which hidden or deleted VMs have used it.
        log_filter = {**log_filter, "vm": NULL}

    def filter_entries(entries: list[dict[str, str]]) -> list[dict[str, str]]:
        rights = Rights(user.pool, user.user, user.grants)
        concerned = ((x, f"{x['refs']} {x.pop(TASK_REFS)}".split()) for x in entries)
        return [
            rights.redact(entry)
            for entry, refs in concerned
            if any(ref in own_refs for ref in refs) and not any(map(rights.hides, refs))
        ]

    def is_visible(ref: str) -> bool:
        return ref in visible.classes

    return log_filter, AuditScope(tuple(own_refs), filter_entries, is_visible, f"user:{user.user}")
