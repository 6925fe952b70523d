"""Builds the entries of the audit log: events as string maps that can be understood on their own.

`audit_entry` has what the event itself contains. An `Annotation` adds what only earlier events can
tell: the names that objects had at that time, the old value of a setting, and who asked for it.

`full_entry` is the only public form of an event. The NATS messages, `event.get_log`, `vmpool audit`
and exports all deliver it. It depends only on the log up to the end of the event's command, and
never on the pool's state, so it is the same whenever and wherever it is built
(docs/design/monitoring.md#consumers).

An old value is known only if an earlier event has it. Only `VmDestroyed` repeats a name, because a
proof has no index. Exports build their own index. The machine service is recorded as
`vmpool-machine` only if it has sent the machine secret. A job worker also names its job.
"""

import re
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from pool_master.core.apply.operation_task import AcceptanceEvent
from pool_master.core.log import events as ev
from pool_master.core.log.codec import refs_of, without_secrets
from pool_master.core.log.network_events import VifMoved
from pool_master.core.state.alert import AlertRaised
from pool_master.shell.audit.actions import Classification
from pool_master.shell.audit.catalog import Catalog, KnownObject, SettingEvent, shortened
from pool_master.shell.audit.categories import Part, category_of
from pool_master.shell.audit.copies import BACKED_UP_ALERT
from pool_master.shell.audit.defects import Defects
from pool_master.shell.audit.headlines import COPY_INTRODUCTIONS, INTRODUCTIONS
from pool_master.shell.audit.records import task_entry
from pool_master.shell.audit.updates import (
    describe_update,
    hosts_of_run,
    outcome_of_event,
    update_of,
)
from pool_master.shell.log.event_descriptions import (
    ERROR_CHARACTERS_MAX,
    NameResolver,
    actor_name,
    describe,
    truncate,
)
from shared.protocol.codec import datetime_from_us
from shared.xenapi.advice import describe_error
from shared.xenapi.refs import NULL
from shared.xenapi.wording import describe_reference

MESSAGE_CHARACTERS_MAX: Final = 1_000
# Names contain the references of other objects to this depth: a task's disk's snapshot's VM.
NAME_DEPTH_MAX: Final = 4
HIDDEN_NAME: Final = "a hidden or deleted object"
_DEVICE_REMOVALS: Final = ("VdiDestroyed", "VdiForgotten", "VbdDestroyed", "VifDestroyed")
_REFERENCE: Final = re.compile(r"OpaqueRef:[\w-]{1,36}")
# An SR's name can end with its host, which a sentence may name again.
_REPEATED_HOST: Final = re.compile(r"( on \S{1,80})\1(?![\w.-])")


class Annotation(NamedTuple):
    """The classification of one event, with the names and old values from the catalog.

    Attributes:
        main: the reference of the event's main object. It is the pool's if there is no other.
        objects: the objects that the entry names, by reference; the actor's host by its UUID.
        facts: fields that the sentence needs in addition to the event's own.
    """

    classification: Classification
    main: str
    objects: dict[str, KnownObject]
    facts: dict[str, Any]


def audit_entry(recorded: ev.RecordedEvent, defects: Defects | None = None) -> dict[str, str]:
    """Return an event as a string map, with secrets removed and without names."""
    actor = recorded.actor
    detail = msgspec.json.encode(without_secrets(recorded.event))
    return {
        "sequence": str(recorded.sequence),
        "id": recorded.event_id,
        "term": str(recorded.term),
        "time": datetime_from_us(recorded.time_us).isoformat(timespec="milliseconds"),
        "type": type(recorded.event).__name__,
        "actor": actor.label,
        "session": actor.session,
        "role": actor.role,
        "address": actor.address,
        "cause": recorded.cause,
        "command_id": recorded.command_id,
        "refs": " ".join(refs_of(recorded.event)),
        "detail": detail.decode(),
        "text": _describe(recorded, detail, str, defects or Defects()),
    }


def _describe(
    recorded: ev.RecordedEvent, detail: bytes | str, name_of: NameResolver, defects: Defects
) -> str:
    step = partial(describe, type(recorded.event).__name__, msgspec.json.decode(detail), name_of)
    return defects.attempt(recorded.event, step) or _plain_sentence(recorded)


def _plain_sentence(recorded: ev.RecordedEvent, object_name: str = "") -> str:
    subject = " of ".join(filter(None, (type(recorded.event).__name__, object_name)))
    return f"{subject} (no description, because of an internal error)"


def annotate(recorded: ev.RecordedEvent, found: Classification, catalog: Catalog) -> Annotation:
    """Look up everything that the entry of a classified event shows."""
    event, sequence = recorded.event, recorded.sequence
    objects: dict[str, KnownObject] = {}
    collect = partial(_collect, catalog, objects, sequence)
    facts: dict[str, Any] = {}
    if isinstance(event, SettingEvent):
        facts["old"] = catalog.setting(event, found.previous)
        if event.field == "name_label" and (old := catalog.find(event.ref, found.previous)):
            objects[f"{event.ref}/old"] = old
    if update_of(recorded):
        facts["hosts"] = hosts_of_run(catalog, sequence)
    if recorded.actor.kind is ev.ActorKind.HOST and (
        host := catalog.find(catalog.ref_of(recorded.actor.name, sequence, "host"), sequence)
    ):
        objects[recorded.actor.name] = host
    if isinstance(event, SettingEvent | ev.ObjectTouched) and collect(event.ref) not in objects:
        # The object has no creation event, because it is part of another one: a console, say.
        objects[event.ref] = KnownObject(event.object_class, "", event.ref)
    # The sentence of a request or its result is about the task's objects, and not about the task.
    is_phrased = found.task and isinstance(
        event, AcceptanceEvent | ev.TaskSucceeded | ev.TaskFailed
    )
    task = NULL if is_phrased else getattr(event, "task", NULL)
    candidates = (*found.refs, task, catalog.pool(sequence))
    main = next((ref for ref in candidates if collect(ref) in objects), NULL)
    for ref in found.vms[:1]:
        collect(ref)
    annotation = Annotation(found, main, objects, facts)
    catalog.defects.attempt(event, partial(_sentence, recorded, annotation, collect))
    return annotation


def _collect(
    catalog: Catalog, objects: dict[str, KnownObject], sequence: int, ref: str, *, depth: int = 0
) -> str:
    """Add an object and those in its name to `objects`, and return its reference."""
    if ref not in objects and depth < NAME_DEPTH_MAX and (known := _find(catalog, ref, sequence)):
        objects[ref] = known = catalog.with_host(ref, known, sequence)
        for other in (*_REFERENCE.findall(known.name), *known.vms[:1]):
            _collect(catalog, objects, sequence, other, depth=depth + 1)
    return ref


def _find(catalog: Catalog, ref: str, sequence: int) -> KnownObject | None:
    """Return an object of the catalog, or a task with its phrase as its name."""
    if known := catalog.find(ref, sequence):
        return known
    task = task_entry(catalog, ref, sequence)
    if task is None:
        return None
    return KnownObject("task", task.uuid, f"the task to {task.phrase.verb} {task.phrase.rest}")


def full_entry(
    recorded: ev.RecordedEvent,
    annotation: Annotation | None,
    is_visible: Callable[[str], bool] = lambda _ref: True,
    defects: Defects | None = None,
) -> dict[str, str]:
    """Return an event as the string map that NATS, `event.get_log` and exports deliver.

    Args:
        annotation: None if the event is not indexed yet. The entry then has no names.
        is_visible: tells whether the reader may learn the name and UUID of an object.
        defects: receives any error of the description. The index reports it, so readers need not.
    """
    entry = audit_entry(recorded, defects := defects or Defects())
    objects = annotation.objects if annotation else {}
    name_of = partial(_display_name, objects, is_visible)
    entry |= {
        "category": category_of(entry["type"]),
        "outcome": outcome_of_event(recorded),
        "message": "",
        "actor_name": actor_name(entry["actor"], lambda x: objects[x].name if x in objects else x),
        "initiator": entry["actor"],
        "initiator_address": entry["address"],
        "action": entry["sequence"],
        "part": Part.START,
        **dict.fromkeys(("object_class", "object_ref", "object_uuid", "object_name"), ""),
        **dict.fromkeys(("vm_ref", "vm_uuid", "vm_name"), ""),
    }
    if annotation is None:
        entry["message"] = _describe(recorded, entry["detail"], describe_reference, defects)
    else:
        found = annotation.classification
        text = defects.attempt(recorded.event, partial(_sentence, recorded, annotation, name_of))
        text = text or _plain_sentence(recorded, name_of(annotation.main))
        entry |= {
            "category": found.category,
            "message": _REPEATED_HOST.sub(r"\1", text),
            "initiator": found.action.initiator,
            "initiator_address": found.action.address,
            "action": str(found.action.start),
            "part": found.part,
        }
        for key, ref in (("object", annotation.main), ("vm", _owner(found.vms, objects))):
            if ref in objects and is_visible(ref):
                entry |= {f"{key}_ref": ref, f"{key}_uuid": objects[ref].uuid}
                entry |= {f"{key}_name": name_of(ref)}
                entry |= {"object_class": objects[ref].object_class} if key == "object" else {}
    entry["message"] = truncate(entry["message"], MESSAGE_CHARACTERS_MAX)
    return {key: str(value) for key, value in entry.items()}


def _first(refs: Sequence[str]) -> str:
    return refs[0] if refs else NULL


def _owner(vms: Sequence[str], objects: dict[str, KnownObject]) -> str:
    """Return the first of the VMs, or its origin if it is a snapshot."""
    known = objects.get(_first(vms))
    return known.vms[0] if known and known.vms else _first(vms)


def _display_name(
    objects: dict[str, KnownObject], is_visible: Callable[[str], bool], ref: str, depth: int = 0
) -> str:
    """Return an object's name, or its UUID if the name is unknown. The null one is "none"."""
    if ref == NULL:
        return "none"
    if not is_visible(ref.removesuffix("/old")):  # Also if it never existed (I32).
        return HIDDEN_NAME
    if ref not in objects or depth >= NAME_DEPTH_MAX:
        return describe_reference(ref)
    known = objects[ref]
    if known.object_class == "VM" and known.vms:
        origin = _display_name(objects, is_visible, known.vms[0], depth + 1)
        return f"{truncate(known.name)} (snapshot of {origin})"
    # A name that a user has chosen is shown as it is. A control domain's name contains the
    # reference of its host.
    if known.object_class in {"VM", "VDI"} and not known.is_control_domain:
        return truncate(known.name)
    return _REFERENCE.sub(lambda x: _display_name(objects, is_visible, x[0], depth + 1), known.name)


def with_names(text: str, name_of: NameResolver) -> str:
    """Return a phrase on one line, with names in place of its references."""
    named = " ".join(_REFERENCE.sub(lambda found: name_of(found[0]), text).split())
    return _REPEATED_HOST.sub(r"\1", named)


def current_name(catalog: Catalog, is_visible: Callable[[str], bool], ref: str) -> str:
    """Return the display name that an object has now, or had when it was deleted."""
    objects: dict[str, KnownObject] = {}
    _collect(catalog, objects, sys.maxsize, ref)
    return _display_name(objects, is_visible, ref)


def _task_sentence(event: ev.Event, found: Classification, name_of: NameResolver) -> str:
    """Return the sentence for a request or for the end of its task; "" for any other event."""
    phrase = found.task.phrase if found.task else None
    if found.part is Part.START and (copy := found.action.copy):
        return COPY_INTRODUCTIONS[copy].format(VM=name_of(_first(found.vms)))
    if phrase and isinstance(event, AcceptanceEvent):
        return with_names(f"asked to {phrase.verb} {phrase.rest}", name_of)
    if phrase and isinstance(event, ev.TaskSucceeded):
        return with_names(f"{phrase.past} {phrase.rest}", name_of)
    if phrase and isinstance(event, ev.TaskFailed):
        error = truncate(describe_error(event.error_info, name_of), ERROR_CHARACTERS_MAX)
        return " ".join(
            f"failed to {phrase.verb} {with_names(phrase.rest, name_of)}: {error}".split()
        )
    return ""


def _sentence(recorded: ev.RecordedEvent, annotation: Annotation, name_of: NameResolver) -> str:
    """Return the sentence for an event, with the names that `name_of` returns for references."""
    event, found = recorded.event, annotation.classification
    if text := _task_sentence(event, found, name_of):
        return text
    if update := update_of(recorded):
        old, hosts = annotation.facts["old"] or {}, annotation.facts["hosts"]
        return " ".join(describe_update(update, old, hosts=hosts, name_of=name_of).split())
    detail = msgspec.to_builtins(without_secrets(event))
    if isinstance(event, SettingEvent):
        detail = shortened(detail) | annotation.facts
        if f"{event.ref}/old" in annotation.objects:
            detail["ref"] = f"{event.ref}/old"
    detail = msgspec.json.decode(msgspec.json.encode(detail))
    text = describe(type(event).__name__, detail, _with_vm_of_nic(event, found, name_of))
    if isinstance(event, AlertRaised) and event.name == BACKED_UP_ALERT:
        return text.removeprefix("alert: ").removesuffix(".")
    introduction = INTRODUCTIONS.get(recorded.cause.removeprefix("Async."))
    if introduction and found.part is Part.START and found.vms:
        return f"{introduction.format(VM=name_of(_owner(found.vms, annotation.objects)))}: {text}"
    is_removal = type(event).__name__ in _DEVICE_REMOVALS
    return f"{text} (VM {name_of(found.vms[0])})" if is_removal and found.vms else text


def _with_vm_of_nic(event: ev.Event, found: Classification, name_of: NameResolver) -> NameResolver:
    """Return a resolver that adds the VM to the NIC that an event changes, as in "... 0 of web"."""
    if isinstance(event, SettingEvent) and event.object_class == "VIF":
        nic = event.ref
    elif isinstance(event, VifMoved):
        nic = event.vif
    else:
        return name_of
    owner = f" of {name_of(found.vms[0])}" if found.vms else ""
    return lambda ref: name_of(ref) + owner * (ref == nic)
