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
    parse_memory,
    resize_vm,
)
from vmpool.client.errors import NotFound, UsageError
from vmpool.client.lookup import find
from vmpool.client.object_settings import (
    SettingArguments,
    change_settings,
    parse_settings,
    show_settings,
)
from vmpool.client.options import JsonFlag, VmName, pool_session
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
    as_json: JsonFlag = False,
) -> None:
    """Show or change a VM's settings."""
    changes, terminal = parse_settings("VM", settings or ()), Terminal(is_json=as_json)
    size = 0 if memory is None else parse_memory(memory)
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        change_settings(client, "VM", ref, changes)
        resized = _cancel_pending(client, terminal, ref) if cancel_pending else {}
        if size or vcpus:
            resized = resize_vm(client, terminal, ref, memory=size, vcpus=vcpus or 0)
        options = (autostart, quiesce, deletion_protection, prefer, only_on, needs)
        if not resized and all(x is None for x in options):
            show_settings(client, terminal, "VM", ref, changes)
            return
        name = client.call("VM.get_name_label", ref)
        result: dict[str, Any] = {"ref": ref, "name_label": name, **resized}
        for key, hosts in ((PREFERRED_HOSTS.key, prefer), (ALLOWED_HOSTS.key, only_on)):
            if hosts is not None:
                result[key] = _set_hosts(client, ref, key, hosts)
        if needs is not None:
            result[NEEDS.key] = _set_needs(client, ref, needs)
        if quiesce is not None:
            client.call("VM.set_quiesce", ref, quiesce)
            result["quiesce"] = quiesce
        if deletion_protection is not None:
            _set_deletion_protection(client, ref, is_on=deletion_protection)
            result["deletion_protection"] = deletion_protection
        if autostart is not None:
            client.set_other_config_key("VM", ref, AUTO_POWERON, "true" if autostart else "")
            is_new = autostart and enable_autostarts(client)
            result |= {"autostart": autostart, "pool_changed": is_new}
    terminal.print_json(result)
    _print_changes(terminal, result, prefer=prefer, only_on=only_on, needs=needs)


def _set_deletion_protection(client: PoolClient, vm: str, *, is_on: bool) -> None:
    """Block or allow the VM's `destroy`. An existing block keeps its reason."""
    if not is_on:
        client.call("VM.remove_from_blocked_operations", vm, "destroy")
    elif "destroy" not in client.call("VM.get_blocked_operations", vm):
        client.call("VM.add_to_blocked_operations", vm, "destroy", DELETION_PROTECTION)


def _cancel_pending(client: PoolClient, terminal: Terminal, vm: str) -> dict[str, Any]:
    """Withdraw a VM's pending changes, and return the result for JSON output."""
    client.call("VM.cancel_pending_changes", vm)
    terminal.print_text(f"{client.call('VM.get_name_label', vm)} has no pending changes.")
    return {"pending_changes": {}}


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
    if not name.strip():
        raise UsageError("the new name is empty: specify a name")
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        record = client.call("VM.get_record", ref)
        old_name, namesakes = record["name_label"], client.call("VM.get_by_name_label", name)
        disks = uninstalled_objects(client, ref)[ref]
        client.call("VM.set_name_label", ref, name)
        for vdi in disks:
            old_label = client.call("VDI.get_name_label", vdi)
            if (label := renamed_disk(old_label, old_name, name)) != old_label:
                client.call("VDI.set_name_label", vdi, label)
    terminal.print_json({"ref": ref, "uuid": record["uuid"], "name_label": name})
    terminal.print_text(f"{old_name} was renamed to {name}.")
    if set(namesakes) - {ref}:
        terminal.print_note(f"Another VM has the same name. Refer to this one as {record['uuid']}.")


def add_tag(
    context: typer.Context, vm: VmName, tags: TagArguments, *, as_json: JsonFlag = False
) -> None:
    """Add tags to a VM. Scopes, backup schedules and `vm list --tag` select VMs by tag."""
    if not all(tag.strip() for tag in tags):
        raise UsageError("a tag is empty: specify a name for each tag")
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        for tag in tags:
            client.call("VM.add_tags", ref, tag)
        _print_tags(client, Terminal(is_json=as_json), ref)


def remove_tag(
    context: typer.Context, vm: VmName, tags: TagArguments, *, as_json: JsonFlag = False
) -> None:
    """Remove tags from a VM."""
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        current = client.call("VM.get_tags", ref)
        # A misspelled tag would otherwise leave the VM in a scope unnoticed.
        if unknown := [tag for tag in tags if tag not in current]:
            raise NotFound(
                f"{vm} has no tag {unknown[0]!r}. Its tags: {', '.join(current) or 'none'}"
            )
        for tag in tags:
            client.call("VM.remove_tags", ref, tag)
        _print_tags(client, Terminal(is_json=as_json), ref)


def _print_tags(client: PoolClient, terminal: Terminal, vm: str) -> None:
    name, tags = client.call("VM.get_name_label", vm), client.call("VM.get_tags", vm)
    terminal.print_json({"ref": vm, "name_label": name, "tags": tags})
    terminal.print_text(f"Tags of {name}: {', '.join(tags) or 'none'}")


def _set_hosts(client: PoolClient, vm: str, key: str, names: str) -> list[str]:
    """Store the UUIDs of the named hosts under `key` in a VM's `other_config`, and return them.

    `names` is comma-separated; "" removes the key. If `key` is that of the preferred hosts, the
    VM's affinity is also set to the first host.
    """
    refs = [find(client, "host", name.strip()) for name in names.split(",") if name.strip()]
    uuids = [client.call("host.get_uuid", ref) for ref in refs]
    client.set_other_config_key("VM", vm, key, ",".join(uuids))
    if key == PREFERRED_HOSTS.key:
        client.call("VM.set_affinity", vm, refs[0] if refs else NULL)
    return uuids


def _set_needs(client: PoolClient, vm: str, names: str) -> list[str]:
    """Store the UUIDs of comma-separated VMs as the VM's dependencies, and return them.

    The previous dependencies are replaced, so "" removes all of them.
    """
    refs = [find(client, "VM", name.strip()) for name in names.split(",") if name.strip()]
    uuids = [client.call("VM.get_uuid", ref) for ref in refs]
    others = {k: v for k, v in client.call("VM.get_other_config", vm).items() if k != NEEDS.key}
    # Use a single call, so that the old dependencies remain if the new ones are rejected.
    client.call("VM.set_other_config", vm, others | ({NEEDS.key: ",".join(uuids)} if uuids else {}))
    return uuids


def enable_autostarts(client: PoolClient) -> bool:
    """Set the pool's `auto_poweron` key, which autostart requires. Return whether it changed."""
    ((pool, record),) = client.call("pool.get_all_records").items()
    is_new = bool(record["other_config"].get(AUTO_POWERON) != "true")
    if is_new:
        client.set_other_config_key("pool", pool, AUTO_POWERON, "true")
    return is_new
