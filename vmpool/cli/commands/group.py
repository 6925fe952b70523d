"""`vmpool group`: manages the affinity and anti-affinity groups of VMs."""

import shlex
from collections import Counter
from dataclasses import dataclass
from typing import Annotated, Any, Final

import typer
from rich.text import Text

from vmpool.client.changes import Changes
from vmpool.client.errors import ApiError, UsageError
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, VmName, pool_session
from vmpool.client.output.advice import explain
from vmpool.client.output.render import Terminal, table
from vmpool.client.pool_client import PoolClient

app = typer.Typer(
    no_args_is_help=True,
    help="Manage VM groups, which keep VMs on different hosts or on the same host.",
)

GroupName = Annotated[str, typer.Argument(metavar="GROUP", help="Name, UUID or reference.")]
RESIDENT_STATES: Final = ("Running", "Paused")


@dataclass(frozen=True, slots=True)
class Member:
    """A VM in a group, with the name of its host. The field names are JSON output keys.

    `why` explains why the VM shares its host despite anti-affinity, and is "" otherwise.
    """

    name: str
    ref: str
    host: str
    why: str


@app.command("list")
def list_groups(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """List the groups."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        groups = client.call("VM_group.get_all_records")
    rows = [{"ref": ref, **record} for ref, record in groups.items()]
    if terminal.is_json:
        terminal.print_json(rows)
        return
    listing = table("NAME", "PLACEMENT", "VMS", right=("VMS",))
    for row in sorted(rows, key=lambda row: str(row["name_label"])):
        listing.add_row(row["name_label"], row["placement"], str(len(row["VMs"])))
    terminal.out.print(listing)


@app.command()
def create(
    context: typer.Context,
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the group.")],
    *,
    together: Annotated[
        bool, typer.Option("--together", help="Keep the VMs on the same host instead (affinity).")
    ] = False,
    strict: Annotated[
        bool,
        typer.Option(
            "--strict",
            help="Make the rule mandatory: a VM does not start if it would violate the rule.",
        ),
    ] = False,
    normal: Annotated[bool, typer.Option("--normal", help="Apply no placement rule.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Create a VM group. By default, its VMs prefer different hosts (anti-affinity)."""
    if normal and (together or strict):
        raise UsageError("--normal cannot be combined with --together or --strict")
    terminal = Terminal(is_json=as_json)
    rule = f"{'strict_' if strict else ''}{'affinity' if together else 'anti_affinity'}"
    placement = "normal" if normal else rule
    with pool_session(context) as client:
        ref = client.call("VM_group.create", {"name_label": name, "placement": placement})
    terminal.print_json({"ref": ref, "name_label": name, "placement": placement})
    terminal.print_text(
        f"Created group {name}. Add VMs with `vmpool group add-vm {shlex.quote(name)} VM`."
    )


@app.command()
def show(context: typer.Context, group: GroupName, *, as_json: JsonFlag = False) -> None:
    """Show the hosts of a group's VMs, and why any of them share a host."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VM_group", group)
        record = client.call("VM_group.get_record", ref)
        members = _members(client, record)
    if terminal.is_json:
        terminal.print_json({"ref": ref, **record, "members": members})
        return
    terminal.print_text(f"{record['name_label']}: placement {record['placement']}")
    listing = table("VM", "HOST", "REASON FOR SHARING")
    for member in members:
        listing.add_row(member.name, member.host, Text(member.why, style="yellow"))
    terminal.out.print(listing)


def _members(client: PoolClient, record: dict[str, Any]) -> list[Member]:
    vms = {ref: client.call("VM.get_record", ref) for ref in record["VMs"]}
    names = {ref: host["name_label"] for ref, host in _hosts(client).items()}
    vms_by_host = Counter(
        vm["resident_on"] for vm in vms.values() if vm["power_state"] in RESIDENT_STATES
    )
    is_spread = record["placement"].endswith("anti_affinity")
    members = []
    for ref, vm in vms.items():
        host = vm["resident_on"]
        is_shared = is_spread and vms_by_host[host] > 1
        why = _explain_shared_host(client, ref, vms_by_host, names) if is_shared else ""
        members.append(Member(vm["name_label"], ref, names.get(host, ""), why))
    return sorted(members, key=lambda member: member.name)


def _hosts(client: PoolClient) -> dict[str, Any]:
    hosts: dict[str, Any] = client.call("host.get_all_records")
    return hosts


def _explain_shared_host(
    client: PoolClient, vm: str, vms_by_host: Counter[str], names: dict[str, str]
) -> str:
    """Return a text that explains why a VM shares its host despite anti-affinity.

    For each host without a member of the group, the text says why the VM cannot run there, or
    suggests a migration. If there is no such host, it says that there are more VMs than hosts.
    `vms_by_host` counts the group's running and paused members per host reference, and `names` has
    the hosts' names.
    """
    reasons = []
    for host, name in names.items():
        if vms_by_host[host]:
            continue
        try:
            client.call("VM.assert_can_boot_here", vm, host)
        except ApiError as error:
            error.names = names
            reasons.append(f"{name}: {explain(error)}")
        else:
            reasons.append(
                f"it has not been migrated yet: run `vmpool vm migrate VM --to {shlex.quote(name)}`"
            )
    return "; ".join(reasons) or "there are more VMs than hosts"


@app.command()
def add_vm(
    context: typer.Context, group: GroupName, vm: VmName, *, as_json: JsonFlag = False
) -> None:
    """Add a VM to a group. It remains in its other groups."""
    _change_membership(context, vm, group, is_added=True, as_json=as_json)


@app.command()
def remove_vm(
    context: typer.Context,
    vm: VmName,
    *,
    group: Annotated[
        str, typer.Option("--from", metavar="GROUP", help="Remove the VM only from this group.")
    ] = "",
    as_json: JsonFlag = False,
) -> None:
    """Remove a VM from its groups."""
    _change_membership(context, vm, group, is_added=False, as_json=as_json)


def _change_membership(
    context: typer.Context, vm: str, group: str, *, is_added: bool, as_json: bool
) -> None:
    """Add a VM to a group or remove it, and print the VM's resulting groups.

    Removal with `group` "" applies to all its groups.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        named = [find(client, "VM_group", group)] if group else []
        current, changes = client.call("VM.get_groups", ref), Changes()
        remaining = [x for x in current if x not in named and (group or is_added)]
        groups = remaining + named if is_added else remaining
        changes.expect("VM", ref, "groups", current)
        changes.add("VM.set_groups", ref, groups)
        changes.apply(client)
        name = client.call("VM.get_name_label", ref)
        names = [client.call("VM_group.get_name_label", group) for group in groups]
    terminal.print_json({"ref": ref, "groups": groups})
    terminal.print_text(f"{name} is in {', '.join(names) or 'no group'}.")


@app.command()
def destroy(context: typer.Context, group: GroupName, *, as_json: JsonFlag = False) -> None:
    """Delete a group. Its VMs are not deleted."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VM_group", group)
        client.call("VM_group.destroy", ref)
    terminal.print_json({"ref": ref, "destroyed": True})
    terminal.print_text(f"Deleted group {group}. Its VMs were not deleted.")
