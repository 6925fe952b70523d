"""`vmpool vm set`, `rename`, `add-tag` and `remove-tag`: change a VM's settings."""

from typing import Annotated, Any, Final

import typer

from shared.settings.definitions import ALLOWED_HOSTS, NEEDS, PREFERRED_HOSTS
from shared.xenapi.refs import NULL
from shared.xenapi.vm_keys import DELETION_PROTECTION, renamed_disk
from vmpool.cli.vm.resize import (
    CancelPendingFlag,
    MemoryOption,
    VcpusOption,
    apply_resize,
    parse_memory,
)
from vmpool.client.changes import Changes
from vmpool.client.errors import NotFound
from vmpool.client.lookup import find
from vmpool.client.object_settings import (
    SettingArguments,
    parse_settings,
    show_settings,
)
from vmpool.client.options import ForceChangeFlag, JsonFlag, VmName, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient
from vmpool.client.uninstallation import uninstalled_objects

AUTO_POWERON: Final = "auto_poweron"
Autostart = Annotated[
    bool | None,
    typer.Option(
        "--autostart/--no-autostart",
        help="Start the VM automatically after a power failure of its host.",
    ),
]
Quiesce = Annotated[
    bool | None,
    typer.Option(
        "--quiesce/--no-quiesce",
        help="Freeze the guest's file systems for snapshots, backups and replicas (the default).",
    ),
]
DeletionProtection = Annotated[
    bool | None,
    typer.Option(
        "--deletion-protection/--no-deletion-protection",
        help="Refuse to delete the VM, and to delete or detach its disks.",
        show_default=False,
    ),
]
Needs = Annotated[
    str | None,
    typer.Option(
        metavar="VMS",
        help="VMs that must be ready before the pool starts this VM, such as db,nas. An empty "
        "value clears the list.",
    ),
]
PreferOption = Annotated[
    str | None,
    typer.Option(
        metavar="HOSTS",
        help="Preferred hosts, best first, such as n1,n2. An empty value clears the list.",
    ),
]
OnlyOnOption = Annotated[
    str | None,
    typer.Option(
        metavar="HOSTS",
        help="The only hosts that may run the VM, such as n1,n2. An empty value allows all hosts.",
    ),
]
TagArguments = Annotated[
    list[str], typer.Argument(metavar="TAG...", help="Tags. Upper and lower case differ.")
]


def set_vm(
    context: typer.Context,
    vm: VmName,
    settings: SettingArguments = None,
    *,
    memory: MemoryOption = None,
    vcpus: VcpusOption = None,
    cancel_pending: CancelPendingFlag = False,
    autostart: Autostart = None,
    quiesce: Quiesce = None,
    deletion_protection: DeletionProtection = None,
    prefer: PreferOption = None,
    only_on: OnlyOnOption = None,
    needs: Needs = None,
    force: ForceChangeFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Show or change a VM's settings. If one change is refused, none is made."""
    values, terminal = parse_settings("VM", settings or ()), Terminal(is_json=as_json)
    size, changes = 0 if memory is None else parse_memory(memory), Changes(force)
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        for key, value in values.items():
            changes.set_key("VM", ref, f"other_config:{key}", value)
        lists = {PREFERRED_HOSTS.key: prefer, ALLOWED_HOSTS.key: only_on, NEEDS.key: needs}
        result = _set_lists(client, changes, ref, lists)
        result |= _set_flags(client, changes, ref, (autostart, quiesce, deletion_protection))
        if cancel_pending:
            changes.add("VM.cancel_pending_changes", ref)
            result["pending_changes"] = {}
        if size or vcpus:
            changes.add("VM.resize", ref, size, vcpus or 0)
            result |= apply_resize(client, terminal, ref, changes)
        else:
            changes.apply(client)
        if not result:
            show_settings(client, terminal, "VM", ref, values)
            return
        result = {"ref": ref, "name_label": client.call("VM.get_name_label", ref), **result}
    terminal.print_json(result)
    if cancel_pending and not result["pending_changes"]:
        terminal.print_text(f"{result['name_label']} has no pending changes.")
    _print_changes(terminal, result, prefer=prefer, only_on=only_on, needs=needs)


def _set_flags(
    client: PoolClient, changes: Changes, vm: str, flags: tuple[bool | None, ...]
) -> dict[str, Any]:
    """Add --autostart, --quiesce and --deletion-protection, and return their JSON output."""
    (autostart, quiesce, protection), result = flags, dict[str, Any]()
    if quiesce is not None:
        changes.add("VM.set_quiesce", vm, quiesce)
        result["quiesce"] = quiesce
    if protection is not None:
        # An existing block keeps its reason.
        if not (protection and "destroy" in client.call("VM.get_blocked_operations", vm)):
            reason = DELETION_PROTECTION if protection else ""
            changes.set_key("VM", vm, "blocked_operations:destroy", reason)
        result["deletion_protection"] = protection
    if autostart is not None:
        changes.set_key("VM", vm, f"other_config:{AUTO_POWERON}", "true" if autostart else "")
        is_new = autostart and enable_autostarts(client, changes)
        result |= {"autostart": autostart, "pool_changed": is_new}
    return result


def _print_changes(
    terminal: Terminal,
    result: dict[str, Any],
    *,
    prefer: str | None,
    only_on: str | None,
    needs: str | None,
) -> None:
    """Print a sentence for each option of `vm set` that was given, except for the size."""
    name, autostart = result["name_label"], result.get("autostart")
    if prefer is not None:
        terminal.print_text(f"{name} prefers {prefer or 'no host'}.")
    if only_on is not None:
        terminal.print_text(
            f"{name} runs only on {only_on}." if only_on else f"{name} runs on any host."
        )
    if needs is not None:
        terminal.print_text(f"{name} needs {needs or 'no other VM'}.")
    if autostart is not None:
        terminal.print_text(
            f"{name} {'starts' if autostart else 'does not start'} after a power failure."
        )
    if "quiesce" in result:
        terminal.print_text(f"Quiescing is {'on' if result['quiesce'] else 'off'} for {name}.")
    if "deletion_protection" in result:
        state = "on" if result["deletion_protection"] else "off"
        terminal.print_text(f"Deletion protection is {state} for {name}.")
    if result.get("pool_changed"):
        terminal.print_text(
            f"Automatic starts are now enabled for the pool (its other_config:{AUTO_POWERON})."
        )


def rename(
    context: typer.Context,
    vm: VmName,
    name: Annotated[str, typer.Argument(metavar="NAME", help="New name of the VM.")],
    *,
    as_json: JsonFlag = False,
) -> None:
    """Rename a VM, and the disks that are named after it. The guest's host name stays."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        record = client.call("VM.get_record", ref)
        old_name, namesakes = record["name_label"], client.call("VM.get_by_name_label", name)
        disks, changes = uninstalled_objects(client, ref)[ref], Changes()
        changes.expect("VM", ref, "name_label", old_name)
        changes.add("VM.set_name_label", ref, name)
        for vdi in disks:
            old_label = client.call("VDI.get_name_label", vdi)
            if (label := renamed_disk(old_label, old_name, name)) != old_label:
                changes.expect("VDI", vdi, "name_label", old_label)
                changes.add("VDI.set_name_label", vdi, label)
        changes.apply(client)
    terminal.print_json({"ref": ref, "uuid": record["uuid"], "name_label": name})
    outcome = "already had this name" if name == old_name else f"was renamed to {name}"
    terminal.print_text(f"{old_name} {outcome}.")
    if set(namesakes) - {ref}:
        terminal.print_note(f"Another VM has the same name. Refer to this one as {record['uuid']}.")


def add_tag(
    context: typer.Context, vm: VmName, tags: TagArguments, *, as_json: JsonFlag = False
) -> None:
    """Add tags to a VM. Scopes, backup schedules and `vm list --tag` select VMs by tag."""
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        _change_tags(client, Terminal(is_json=as_json), ref, "VM.add_tags", tags)


def remove_tag(
    context: typer.Context, vm: VmName, tags: TagArguments, *, as_json: JsonFlag = False
) -> None:
    """Remove tags from a VM."""
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        current = client.call("VM.get_tags", ref)
        tags = [tag if tag in current else tag.strip() for tag in tags]
        # A misspelled tag would otherwise leave the VM in a scope unnoticed.
        if unknown := [tag for tag in tags if tag not in current]:
            raise NotFound(
                f"{vm} has no tag {unknown[0]!r}. Its tags: {', '.join(current) or 'none'}"
            )
        _change_tags(client, Terminal(is_json=as_json), ref, "VM.remove_tags", tags)


def _change_tags(
    client: PoolClient, terminal: Terminal, vm: str, method: str, given: list[str]
) -> None:
    changes, before = Changes(), client.call("VM.get_tags", vm)
    for tag in given:
        changes.add(method, vm, tag)
    changes.apply(client)
    name, tags = client.call("VM.get_name_label", vm), client.call("VM.get_tags", vm)
    terminal.print_json({"ref": vm, "name_label": name, "tags": tags})
    terminal.print_text(f"Tags of {name}: {', '.join(tags) or 'none'}")
    terminal.note_if_unchanged(before, tags)


def _set_lists(
    client: PoolClient, changes: Changes, vm: str, lists: dict[str, str | None]
) -> dict[str, Any]:
    """Store the UUIDs of named hosts or VMs in a VM's `other_config`, and return them by key.

    Each list is comma-separated; "" removes its key, and None keeps it. The first preferred host
    also becomes the VM's affinity.
    """
    result: dict[str, Any] = {}
    for key, names in lists.items():
        if names is None:
            continue
        kind = "VM" if key == NEEDS.key else "host"
        refs = [find(client, kind, name.strip()) for name in names.split(",") if name.strip()]
        result[key] = [client.call(f"{kind}.get_uuid", ref) for ref in refs]
        changes.set_key("VM", vm, f"other_config:{key}", ",".join(result[key]))
        if key == PREFERRED_HOSTS.key:
            changes.add("VM.set_affinity", vm, refs[0] if refs else NULL)
    return result


def enable_autostarts(client: PoolClient, changes: Changes) -> bool:
    """Add the pool's `auto_poweron` key, which autostart requires. Return whether it was off."""
    ((pool, record),) = client.call("pool.get_all_records").items()
    is_new = bool(record["other_config"].get(AUTO_POWERON) != "true")
    if is_new:
        changes.set_key("pool", pool, f"other_config:{AUTO_POWERON}", "true")
    return is_new
