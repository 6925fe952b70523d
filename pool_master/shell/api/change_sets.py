"""Decides pool.apply_changes, which makes several changes as one.

Problem: a form or a command that calls several setters leaves the earlier changes behind if one is
refused, or if the client dies. It can also undo a change that was made after it read the object.

Mechanism: the request lists the calls, and the values that the client has read. One decision
compares these values, and decides each call against the state that the earlier calls produce. All
events go into one log record.

Safety: each call passes through the checks that it has on its own: its role and scope (I32), the
protected settings (I37), the failover plan (I52) and the size limits. Each expected value is read
as its getter would return it to the caller, so a comparison reveals nothing that is hidden.

The calls are JSON texts, because XenAPI has no lists of mixed types. Each call is valid for the
state before it, so clients end a VM's protection first, and begin it last. Only the edited fields
are compared, so two users can change different fields or keys.

The pool moves a setter's work on a host to the end of the request. An OpenTofu update with several
such steps, such as a shutdown and a larger disk, is therefore several requests. A live resize first
stores the size as pending, and a failed plug removes the device that the request has created.
`VIF.reconfigure` changes a running guest's MAC address only after the guest has released the old
NIC. Its authorization and the failover plan see the expected result.

A storage password is bound to its servers and user. `sr set-password` therefore sends one request
for each distinct setting of the hosts, which is normally one.

See docs/design/api.md#several-changes-in-one-request.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple

import msgspec

from pool_master.core.api.accessors import AccessorRequest
from pool_master.core.api.change_sets import CHANGES_MAX, ApplyChanges, is_combinable, is_edit
from pool_master.core.api.classes import method_table
from pool_master.core.api.guards.size_limits import assert_within_limits
from pool_master.core.api.guards.startable import assert_still_startable
from pool_master.core.apply.operation_task import AcceptanceEvent
from pool_master.core.apply.transaction import Draft
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.schema.datamodel import ApiMethod, Decider, Kind
from pool_master.core.schema.marshal import from_wire, to_wire
from pool_master.core.state.pool import Pool
from pool_master.core.state.with_changes import with_changes
from pool_master.shell.api.outcomes import result_of
from pool_master.shell.api.requests import parse_request
from shared.xenapi.errors import ConcurrentChange, InvalidValue, ValueNotSupported
from shared.xenapi.methods import RESULT_PREFIX

_EXPECTATION: Final = msgspec.json.Decoder(tuple[str, str, str, Any])
_CHANGE: Final = msgspec.json.Decoder(list[Any])


class Access(NamedTuple):
    """The caller's access to other methods. Both functions raise an error if it is denied.

    Attributes:
        decider: returns the decision function of a method for these wire values.
        read: returns the result of a getter for the object with this reference.
    """

    decider: Callable[[str, list[Any]], Decider]
    read: Callable[[Pool, str, str], Any]


class _Change(NamedTuple):
    name: str
    method: ApiMethod
    values: list[Any]


def decide_changes(
    access: Access, pool: Pool, request: ApplyChanges, context: Context
) -> list[ev.Event]:
    """Return the events of all changes, or raise the first error."""
    changes = _parse_changes(request)
    for text in request.expected:
        _assert_unchanged(access, pool, *_decode(_EXPECTATION, text, "expected"))
    draft, results = Draft(pool, context), dict[str, Any]()
    postponed: list[ev.Event] = []
    for index, (name, method, sent) in enumerate(changes):
        values = _with_results(method, sent, results)
        decide, parameters = access.decider(name, values), parse_request(name, method, values)
        if isinstance(parameters, AccessorRequest):
            parameters = replace(parameters, replaces_key=True)
        # The change that needs a host runs under the call's task, so that the host can complete it.
        main = replace(context, label=name)
        has_task = index == len(changes) - 1 and not postponed
        own = main if has_task else replace(main, command_id=f"{context.command_id}/{index}")
        events = decide(draft.pool, parameters, own)
        assert_within_limits(draft.pool, events, context.actor.name)
        if method.returns.kind is Kind.REF:
            results[f"{RESULT_PREFIX}{index}"] = result_of(method, parameters, own, draft.pool)
        if not has_task and is_edit(method) and _acceptances(events, own):
            accepted = _acceptances(decide(draft.pool, parameters, main), main)
            postponed = _merged(postponed, accepted, name)
            events = [x for x in events if x not in _acceptances(events, own)]
        draft.add(*(events if has_task else _without_task(events, own)))
    draft.add(*postponed)
    if not request.force:
        assert_still_startable(pool, draft)
    return [_with_undo(event, results.values()) for event in draft.events]


def reaches_hosts(request: ApplyChanges) -> bool:
    """Return whether the method of any change has the attribute `reaches_hosts`."""
    return any(change.method.reaches_hosts for change in _parse_changes(request))


def _parse_changes(request: ApplyChanges) -> list[_Change]:
    for name, members in (("changes", request.changes), ("expected", request.expected)):
        if len(members) > CHANGES_MAX:
            raise ValueNotSupported(name, f"{len(members)} members", f"the limit is {CHANGES_MAX}")
    changes = []
    for text in request.changes:
        name, *values = _decode(_CHANGE, text, "changes") or [""]
        found = method_table().get(name) if isinstance(name, str) else None
        if found is None or not is_combinable(found[0].name, found[1]):
            raise InvalidValue("changes", f"{str(name)[:100]} (not a method that edits an object)")
        changes.append(_Change(name, found[1], values))
    return changes


def _decode(decoder: msgspec.json.Decoder[Any], text: str, parameter: str) -> Any:
    with suppress(msgspec.DecodeError, RecursionError):
        return decoder.decode(text)
    raise InvalidValue(parameter, f"{text[:100]} (not a JSON array of the documented form)")


def _with_results(method: ApiMethod, values: list[Any], results: dict[str, Any]) -> list[Any]:
    """Return `values` with the references that earlier changes have created in place of "$N"."""
    refs = {i for i, parameter in enumerate(method.parameters) if parameter.type.kind is Kind.REF}
    return [
        results.get(value, value) if i in refs and isinstance(value, str) else value
        for i, value in enumerate(values)
    ]


def _with_undo(event: ev.Event, created: Collection[str]) -> ev.Event:
    """Mark the plug of a device that the request has created, so that its failure removes it."""
    is_new = isinstance(event, ev.DeviceOperationAccepted) and event.device in created
    return with_changes(event, is_new=True) if is_new else event


def _acceptances(events: list[ev.Event], context: Context) -> list[ev.Event]:
    return [x for x in events if isinstance(x, AcceptanceEvent) and x.task == context.task]


def _merged(earlier: list[ev.Event], later: list[ev.Event], name: str) -> list[ev.Event]:
    """Return the work for a host after another setter. Updates of one NIC are the same work."""
    if earlier and [with_changes(x, name_label=name) for x in earlier] != later:
        raise InvalidValue("changes", f"{name} (it needs a host, as an earlier change does)")
    return later


def _without_task(events: list[ev.Event], context: Context) -> list[ev.Event]:
    """Return the events of a change that is not the last one, and therefore has no task."""
    if _acceptances(events, context):
        raise InvalidValue(
            "changes",
            f"{context.label} (it needs a host, so it must be the last, and the only one)",
        )
    return [x for x in events if not (isinstance(x, ev.TaskSucceeded) and x.task == context.task)]


def _assert_unchanged(access: Access, pool: Pool, *expectation: Any) -> None:
    """Raise ConcurrentChange unless a field or a key has the expected value. Null is an absent key."""
    class_name, ref, path, expected = expectation
    name, is_entry, key = path.partition(":")
    getter = f"{class_name}.get_{name}"
    model, method = method_table().get(getter, (None, None))
    field = model.field(name) if model and method and method.evaluate else None
    if field is None or (is_entry and field.type.kind is not Kind.MAP):
        raise InvalidValue("expected", f"{class_name}.{path}"[:100] + " (no such field)")
    actual, kind = access.read(pool, getter, ref), field.type
    if is_entry and field.type.item:
        actual, kind = actual.get(key), field.type.item
    if expected is not None:
        expected = to_wire(from_wire(expected, kind, path), kind)
    if isinstance(actual, list) and isinstance(expected, list):
        actual, expected = sorted(actual, key=str), sorted(expected, key=str)
    if actual != expected:
        raise ConcurrentChange(ref, path)
