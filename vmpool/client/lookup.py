"""Resolves the name, UUID or UUID prefix that a user has typed to an object reference."""

import difflib
import re
from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

from vmpool.client.errors import ApiError, NotFound
from vmpool.client.pool_client import REFERENCE_PREFIX, PoolClient, read_sr_names
from vmpool.client.tables import read_tables

if TYPE_CHECKING:
    from shared.settings.values import Setting


_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
_UUID_PREFIX: Final = re.compile(r"[0-9a-fA-F]{4,}[0-9a-fA-F-]*")
NAMES_MAX: Final = 10
# The protocols of a VM's consoles.
TEXT_CONSOLE, GRAPHICAL_CONSOLE = "vt100", "rfb"


def find(
    client: PoolClient, class_name: str, text: str, only: Mapping[str, bool] = MappingProxyType({})
) -> str:
    """Return the reference of the object with this name, UUID, UUID prefix or reference.

    A reference is returned unchecked. VMs and disks take precedence over snapshots with the same
    name. A network also matches by its bridge name, and an SR with an ambiguous name by
    "NAME on HOST". "VM/NAME" is a snapshot of that VM. Surrounding spaces are ignored unless a name
    has them.

    Args:
        only: Boolean field values that an object must have to match by name.

    Raises:
        NotFound: No object matches, or several do.
    """
    if text.startswith(REFERENCE_PREFIX):
        return text
    if _UUID.fullmatch(text) and (ref := find_by_uuid(client, class_name, text)):
        return ref
    named = _find_by_name(client, class_name, text)
    for field, value in only.items():
        named = [ref for ref in named if client.call(f"{class_name}.get_{field}", ref) is value]
    if class_name == "SR" and len(named) != 1:
        named = _find_sr(client, text, named)
    if not named and text != text.strip() != "":
        return find(client, class_name, text.strip(), only)
    if not named and class_name == "VM" and (owner := _owner_in(client, text, only)):
        return find_snapshot(client, *owner)
    if not named:
        return _search_all_records(client, class_name, text, only)
    if len(named) > 1 and class_name in {"VM", "VDI"}:
        non_snapshots = [
            ref for ref in named if not client.call(f"{class_name}.get_is_a_snapshot", ref)
        ]
        named = non_snapshots or named
    if len(named) > 1:
        records = {ref: client.call(f"{class_name}.get_record", ref) for ref in named[:NAMES_MAX]}
        if class_name == "VDI":
            records = {
                ref: x | {"status": describe_owners(client, x)} for ref, x in records.items()
            }
        if class_name == "VM" and all(x["is_a_snapshot"] for x in records.values()):
            raise NotFound(_snapshots_message(client, text, len(named), records))
        raise NotFound(_ambiguity_message(class_name, text, len(named), records))
    return str(named[0])


def find_snapshot(client: PoolClient, vm: str, text: str) -> str:
    """Return the snapshot of the VM `vm` that has this name, UUID or UUID prefix.

    Raises:
        NotFound: The VM has no such snapshot, or several.
    """
    fields = ("uuid", "name_label", "snapshot_of", "snapshot_time")
    own = read_tables(client, {"vm": fields}, client.call("VM.get_snapshots", vm))["vm"]
    found = {ref: x for ref, x in own.items() if text in {ref, x["name_label"]}}
    if not found and _UUID_PREFIX.fullmatch(text):
        found = {ref: x for ref, x in own.items() if x["uuid"].startswith(text.lower())}
    if len(found) > 1:
        raise NotFound(_snapshots_message(client, text, len(found), found))
    if not found:
        name, uuid = (client.call(f"VM.get_{x}", vm) for x in ("name_label", "uuid"))
        raise NotFound(f"{name} has no snapshot {text!r}: see `vmpool vm show {uuid}`")
    return next(iter(found))


def _owner_in(client: PoolClient, text: str, only: Mapping[str, bool]) -> tuple[str, str] | None:
    """Return the VM's reference and the snapshot's name if `text` is VM/NAME for exactly one VM."""
    owners = [
        (ref, text[slash + 1 :])
        for slash, character in enumerate(text if only.get("is_a_snapshot", True) else "")
        if character == "/"
        for ref in _find_by_name(client, "VM", text[:slash])
        if not client.call("VM.get_is_a_snapshot", ref)
    ]
    return owners[0] if len(owners) == 1 else None


def _snapshots_message(client: PoolClient, text: str, count: int, records: dict[str, Any]) -> str:
    """Return the error message for `count` matching snapshots, with the VMs and times of some."""
    from vmpool.client.output.dates import format_api_time

    shown = [*records.values()][:NAMES_MAX]
    vms = read_tables(client, {"vm": ["name_label"]}, {x["snapshot_of"] for x in shown})["vm"]
    names = [vms.get(x["snapshot_of"], {}).get("name_label", "a deleted VM") for x in shown]
    listed = ", ".join(
        f"{x['uuid']} (of {name}, {format_api_time(x['snapshot_time'])})"
        for x, name in zip(shown, names, strict=True)
    )
    more = f" and {count - NAMES_MAX} more" if count > NAMES_MAX else ""
    form = "as VM/NAME or by UUID" if len(vms) > 1 else "by UUID"
    return f"{count} snapshots match {text!r}; specify one {form}: {listed}{more}"


def _find_sr(client: PoolClient, text: str, named: list[str]) -> list[str]:
    """Return the SRs that match "NAME on HOST", or else `named`, the SRs whose name is `text`.

    Raises:
        NotFound: The name is ambiguous, and the hosts tell the SRs apart.
    """
    names = read_sr_names(client)
    choices = sorted({names[ref] for ref in named if ref in names})
    if len(choices) == len(named) > 1 and text not in choices:
        listed = ", ".join(map(repr, choices[:NAMES_MAX]))
        raise NotFound(f"{len(named)} SRs match {text!r}; specify one with its host: {listed}")
    return named or [ref for ref, name in names.items() if name == text]


def find_by_uuid(client: PoolClient, class_name: str, uuid: str) -> str:
    """Return the reference of the object with this UUID, or "" if there is none."""
    try:
        return str(client.call(f"{class_name}.get_by_uuid", uuid.lower()))
    except ApiError as refusal:
        if refusal.code != "UUID_INVALID":
            raise
        return ""


def _find_by_name(client: PoolClient, class_name: str, name: str) -> list[Any]:
    """Return the references of the objects with this name; [] for a class without names."""
    try:
        return list(client.call(f"{class_name}.get_by_name_label", name)) if name else []
    except ApiError as refusal:
        # Some classes have no names.
        if refusal.code != "MESSAGE_METHOD_UNKNOWN":
            raise
        return []


def _search_all_records(
    client: PoolClient, class_name: str, text: str, only: Mapping[str, bool]
) -> str:
    """Return the reference of the object whose UUID, UUID prefix or bridge name is `text`.

    `only` has boolean field values, and filters only the names that the error message suggests.

    Raises:
        NotFound: No object matches, or several do. The message suggests similar names.
    """
    try:
        records: dict[str, Any] = _read_candidates(client, class_name, only)
    except ApiError as refusal:
        if refusal.code != "MESSAGE_METHOD_UNKNOWN":
            raise
        raise NotFound(f"there is no {_noun(class_name)} {text!r}") from None
    if _UUID_PREFIX.fullmatch(text):
        found = {ref: x for ref, x in records.items() if x["uuid"].startswith(text.lower())}
        if len(found) == 1:
            return next(iter(found))
        if found:
            raise NotFound(_ambiguity_message(class_name, text, len(found), found))
    # A host may have a UUID that is not hexadecimal. A network also matches by its bridge.
    for ref, record in records.items():
        if text in {record["uuid"], record.get("bridge")}:
            return ref
    eligible = [x for x in records.values() if all(x[name] is only[name] for name in only)]
    names = sorted({record.get("name_label", "") for record in eligible} - {""})
    similar = difflib.get_close_matches(text, names, n=3)
    hint = f": did you mean {' or '.join(similar)}?" if similar else ""
    if not records:
        hint = f": the pool has no {_noun(class_name)} objects"
    raise NotFound(f"there is no {_noun(class_name)} {text!r}{hint}")


def _noun(class_name: str) -> str:
    return class_name.replace("_", " ")


def _read_candidates(client: PoolClient, class_name: str, only: Iterable[str]) -> dict[str, Any]:
    """Return all records of a class. Large or numerous ones have only the fields for a search."""
    if class_name not in {"VM", "VDI", "VBD", "VIF", "SR", "network", "host"}:
        return dict(client.call(f"{class_name}.get_all_records"))
    fields = ("uuid", "name_label", "power_state", "bridge", *only)
    return read_tables(client, {class_name: fields})[class_name]


def describe_owners(client: PoolClient, disk: dict[str, Any]) -> str:
    """Return "of NAME, ..." with the VMs to which a VDI record is attached, or "of no VM".

    The disks of clones and restored VMs share names, so only their VMs distinguish them.
    """
    vms = {client.call("VBD.get_VM", vbd) for vbd in disk["VBDs"]}
    names = sorted(client.call("VM.get_name_label", vm) for vm in vms)
    return f"of {', '.join(names)}" if names else "of no VM"


def _ambiguity_message(class_name: str, text: str, count: int, records: dict[str, Any]) -> str:
    """Return the error message for `count` matches of `text`, listing the first `records`.

    At most NAMES_MAX records are listed.
    """
    shown = [
        f"{record['uuid']} ({record.get('power_state') or record.get('status') or record.get('name_label', '')})"
        for record in list(records.values())[:NAMES_MAX]
    ]
    more = f" and {count - NAMES_MAX} more" if count > NAMES_MAX else ""
    return f"{count} {_noun(class_name)}s match {text!r}; specify one by UUID: {', '.join(shown)}{more}"


def pool_setting[T](client: PoolClient, setting: Setting[T]) -> T:
    """Return the value of one of the pool's settings."""
    (pool,) = client.call("pool.get_all")
    return setting.value_in(client.call("pool.get_other_config", pool))


def pool_uuid(client: PoolClient) -> str:
    """Return the UUID of the pool."""
    return str(client.call("pool.get_uuid", *client.call("pool.get_all")))


def backup_owner_id(client: PoolClient) -> str:
    """Return the ID under which the pool owns backups: its UUID, until it is restored."""
    (pool,) = client.call("pool.get_all")
    try:
        return str(client.call("pool.get_backup_owner", pool)) or pool_uuid(client)
    except ApiError as error:
        if error.code != "MESSAGE_METHOD_UNKNOWN":  # The leader runs 0.3.0.
            raise
        return pool_uuid(client)


def consoles_of(client: PoolClient, vm: str) -> dict[str, str]:
    """Return the URLs of a VM's consoles, by protocol."""
    records = [client.call("console.get_record", ref) for ref in client.call("VM.get_consoles", vm)]
    return {record["protocol"]: record["location"] for record in records}


def active_alerts(client: PoolClient, uuid: str = "") -> list[dict[str, Any]]:
    """Return the active alerts, oldest first: all, or those about the object with this UUID."""
    where = 'field "status" = "active"' + (f' and field "obj_uuid" = "{uuid}"' if uuid else "")
    return [*client.call("message.get_all_records_where", where).values()]
