"""Queries the event log through `event.get_log`, and resolves references to names.

Responses are paginated by the sequence number of their last event. The names of destroyed objects
are looked up in the log, and cached.
"""

import json
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from pool_master.shell.log.sentences import BOOKKEEPING_EVENTS, NULL
from vmpool.client.errors import ClientError, NotFound
from vmpool.client.lookup import find
from vmpool.client.pool_client import PoolClient

PAGE_SIZE: Final = 1_000
WINDOW_MIN: Final = 512
WINDOW_GROWTH: Final = 8
LOOKUPS_MAX: Final = 2_000
# The field with the new object's reference, for each event whose `config` has that object's name.
_CREATED_REF_FIELDS: Final = {
    "VmCreated": "vm",
    "VdiCreated": "vdi",
    "NetworkCreated": "network",
    "VmGroupCreated": "group",
}

LogEvent = dict[str, str]
Filter = dict[str, str]


def read_pages(client: PoolClient, query: Filter, *, after: int) -> Iterator[list[LogEvent]]:
    """Yield pages of the matching events after the sequence number `after`, oldest first."""
    while True:
        found = client.call(
            "event.get_log", {**query, "after": str(after), "limit": str(PAGE_SIZE)}
        )
        if found:
            yield found
        if len(found) < PAGE_SIZE:
            return
        after = int(found[-1]["sequence"])


def newest_events(
    client: PoolClient, query: Filter, *, limit: int, include_bookkeeping: bool
) -> list[LogEvent]:
    """Return the last `limit` events that match `query`, oldest first.

    The search starts with a window at the end of the log, and widens it until it has enough events.
    The types in BOOKKEEPING_EVENTS are skipped unless `include_bookkeeping` is set.
    """
    end = int(client.call("event.get_current_id"))
    window = max(WINDOW_MIN, limit)
    while True:
        after = max(0, end - window)
        matches: deque[LogEvent] = deque(maxlen=limit)
        for page in read_pages(client, query, after=after):
            matches.extend(
                event
                for event in page
                if include_bookkeeping or event["type"] not in BOOKKEEPING_EVENTS
            )
        if len(matches) == limit or after == 0:
            return list(matches)
        window *= WINDOW_GROWTH


def object_filter(client: PoolClient, vm: str) -> Filter:
    """Return the event filter for a VM's name, UUID or reference, or {} if `vm` is empty.

    A destroyed VM is looked up in the log. If several had this name, the last one created is used.

    Raises:
        NotFound: Neither the pool nor the log has such a VM.
    """
    if not vm:
        return {}
    try:
        return {"ref": find(client, "VM", vm)}
    except NotFound:
        last = ""
        for page in read_pages(client, {"type": "VmCreated"}, after=0):
            for event in page:
                detail = json.loads(event["detail"])
                if vm in {detail["vm"], detail["uuid"], detail["config"]["name_label"]}:
                    last = detail["vm"]
        if not last:
            raise
        return {"ref": last}


def actor_filter(client: PoolClient, actor: str) -> Filter:
    """Return the event filter for a user, master or host, or {} if `actor` is empty.

    NAME or host:NAME is converted to the host's UUID if the pool has such a host. Any other value
    is used unchanged.
    """
    if not actor:
        return {}
    kind, _, name = actor.rpartition(":")
    if kind in {"", "host"}:
        with suppress(NotFound):
            return {"actor": client.call("host.get_uuid", find(client, "host", name))}
    return {"actor": actor}


class NameResolver:
    """Resolves references to display names, including those of destroyed objects."""

    def __init__(self, client: PoolClient) -> None:
        self._client = client
        self._names: dict[str, str] = {NULL: "none"}
        self._lookups = 0
        self._is_loaded = False

    def __call__(self, ref: str) -> str:
        """Return the object's name, or the reference itself if the name is unknown.

        NULL is named "none". The first call fetches the names of all VMs, hosts and the pool. Up
        to `LOOKUPS_MAX` other references are looked up in the log. Results are cached, and client
        errors are suppressed.
        """
        if not self._is_loaded:
            self._is_loaded = True
            self._load_current_names()
        if ref in self._names:
            return self._names[ref]
        name = ref
        if ref.startswith("OpaqueRef:") and self._lookups < LOOKUPS_MAX:
            self._lookups += 1
            with suppress(ClientError):
                name = self._from_log(ref) or ref
        self._names[ref] = name
        return name

    def learn(self, event: LogEvent) -> None:
        """Cache the name of an object or task that an event creates, or apply a rename.

        A rename applies only to a cached object. Naming a PBD, VBD or task can query the pool for
        the names of the related objects.
        """
        detail = json.loads(event["detail"])
        self._learn(event["type"], detail)

    def _load_current_names(self) -> None:
        for class_name in ("VM", "host", "pool"):
            with suppress(ClientError):
                for ref, record in self._client.call(f"{class_name}.get_all_records").items():
                    self._names[ref] = record["name_label"] or record["uuid"]
                    if class_name == "host":
                        self._names[record["uuid"]] = record["name_label"] or record["uuid"]

    def _from_log(self, ref: str) -> str:
        """Return the name from the object's first five log events, or "" if they have none.

        All names that these events define are cached. A task is named by its action.
        """
        for event in self._client.call("event.get_log", {"ref": ref, "limit": "5"}):
            self._learn(event["type"], json.loads(event["detail"]))
        return self._names.get(ref, "")

    def _learn(self, event_type: str, detail: dict[str, Any]) -> None:
        match event_type:
            case named if named in _CREATED_REF_FIELDS:
                ref = detail[_CREATED_REF_FIELDS[event_type]]
                self._names.setdefault(ref, detail["config"].get("name_label") or ref)
            case "SrCreated":
                self._names.setdefault(detail["sr"], detail["name_label"])
            case "PbdCreated":
                connection = f"{self(detail['sr'])} on {self(detail['host'])}"
                self._names.setdefault(detail["pbd"], connection)
            case "VifCreated":
                device = f"network interface {detail['config']['device']}"
                self._names.setdefault(detail["vif"], device)
            case "VbdCreated":
                vdi = detail["config"]["VDI"]
                self._names.setdefault(detail["vbd"], "a drive" if vdi == NULL else self(vdi))
            case "HostJoined":
                self._names.setdefault(detail["host"], detail["name_label"])
                self._names.setdefault(detail["uuid"], detail["name_label"])
            case "SubjectCreated":
                self._names.setdefault(detail["subject"], detail["config"]["subject_identifier"])
            case "TaskCreated":
                self._names.setdefault(detail["task"], self._task_name(detail))
            case "OperationAccepted":
                self._names[detail["task"]] = f"{detail['operation']} of {self(detail['vm'])}"
            case "StorageOperationAccepted" | "DeviceOperationAccepted" | "EvacuationAccepted":
                self._names.setdefault(detail["task"], detail["name_label"].removeprefix("Async."))
            case "FieldSet" if detail["field"] == "name_label" and detail["ref"] in self._names:
                self._names[detail["ref"]] = str(detail["value"])

    def _task_name(self, detail: dict[str, Any]) -> str:
        label = str(detail["name_label"]).removeprefix("Async.")
        subject = next(iter(detail.get("parameters") or ()), "")
        is_object = isinstance(subject, str) and subject.startswith("OpaqueRef:")
        return f"{label} of {self(subject)}" if is_object else label
