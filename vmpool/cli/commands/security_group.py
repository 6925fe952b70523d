"""`vmpool security-group`: manages the rules that allow traffic of NICs."""

import shlex
from collections import Counter
from typing import Annotated

import typer
from rich.text import Text

from shared.network.security_rules import ALLOW_OUTGOING, EXAMPLE
from vmpool.cli.vm.hotplug import selected_nics
from vmpool.client.api import api
from vmpool.client.changes import Changes
from vmpool.client.errors import UsageError
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, VmName, pool_session
from vmpool.client.output.render import Terminal, table
from vmpool.client.pool_client import PoolClient
from vmpool.client.tables import read_tables

app = typer.Typer(
    no_args_is_help=True, help="Manage security groups, which close the ports of VMs."
)

GroupName = Annotated[str, typer.Argument(metavar="SECURITY_GROUP", help="Name or UUID.")]
_RULE_HELP = f"in|out PROTOCOL [PORTS] [from|to PREFIXES], such as '{EXAMPLE}'."
RuleWords = Annotated[list[str], typer.Argument(metavar="RULE", help=_RULE_HELP)]
NicOption = Annotated[
    str,
    typer.Option(metavar="NIC", help="Device number, MAC address or network. Default: all NICs."),
]


@app.command("list")
def list_groups(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """List the security groups."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        groups = api(client).security_group.get_all_records()
        found = read_tables(client, {"vif": ["VM", "security_groups"], "vm": ["is_a_snapshot"]})
    vifs = (x for x in found["vif"].values() if not found["vm"][x["VM"]]["is_a_snapshot"])
    counts = Counter(name for vif in vifs for name in vif["security_groups"])
    terminal.print_json([{"ref": ref, **record} for ref, record in groups.items()])
    if not terminal.is_json:
        listing = table("NAME", "RULES", "NICS", "DESCRIPTION", right=("RULES", "NICS"))
        for group in sorted(groups.values(), key=lambda x: x["name_label"]):
            name, rules = group["name_label"], str(len(group["rules"]))
            listing.add_row(Text(name), rules, str(counts[name]), Text(group["name_description"]))
        terminal.out.print(listing)


@app.command()
def create(
    context: typer.Context,
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the group.")],
    *,
    allow: Annotated[
        list[str] | None, typer.Option(metavar="RULE", help=f"{_RULE_HELP} Repeatable.")
    ] = None,
    description: Annotated[str, typer.Option(metavar="TEXT", help="A note.")] = "",
    as_json: JsonFlag = False,
) -> None:
    """Create a security group. It allows all outgoing traffic, unless a rule is an outgoing one."""
    terminal, rules = Terminal(is_json=as_json), allow or []
    if not any(rule.lower().split()[:1] == ["out"] for rule in rules):
        rules = [ALLOW_OUTGOING, *rules]
    with pool_session(context) as client:
        record = {"name_label": name.strip(), "name_description": description, "rules": rules}
        _print_group(client, terminal, client.call("security_group.create", record))
    terminal.print_text(
        f"Assign it with `vmpool security-group add-vm {shlex.quote(name.strip())} VM`."
    )


@app.command()
def show(context: typer.Context, group: GroupName, *, as_json: JsonFlag = False) -> None:
    """Show a group's rules, and the VMs and networks that have it."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "security_group", group)
        record = api(client).security_group.get_record(ref)
        fields = {
            "vm": ["name_label", "VIFs"],
            "network": ["name_label", "default_security_groups"],
        }
        vifs, found = {*api(client).security_group.get_VIFs(ref)}, read_tables(client, fields)
    name = record["name_label"]
    vms = sorted(x["name_label"] for x in found["vm"].values() if vifs.intersection(x["VIFs"]))
    networks = sorted(
        x["name_label"] for x in found["network"].values() if name in x["default_security_groups"]
    )
    terminal.print_json({"ref": ref, **record, "VMs": vms, "networks": networks})
    terminal.print_text(_describe(name, record["rules"]))
    terminal.print_text(f"VMs: {', '.join(vms) or 'none'}")
    terminal.print_text(f"Default in the networks: {', '.join(networks) or 'none'}")


def _print_group(client: PoolClient, terminal: Terminal, ref: str) -> None:
    record = api(client).security_group.get_record(ref)
    terminal.print_json({"ref": ref, **record})
    terminal.print_text(_describe(record["name_label"], record["rules"]))


def _describe(name: str, rules: list[str]) -> str:
    return "\n  ".join([f"{name} allows:", *rules]) if rules else f"{name} allows nothing."


@app.command("add-rule")
def add_rule(
    context: typer.Context, group: GroupName, rule: RuleWords, *, as_json: JsonFlag = False
) -> None:
    """Allow more traffic, also for running VMs."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        groups, ref = api(client).security_group, find(client, "security_group", group)
        before = groups.get_rules(ref)
        groups.add_rules(ref, " ".join(rule))
        _print_group(client, terminal, ref)
        terminal.note_if_unchanged(before, groups.get_rules(ref))


@app.command("remove-rule")
def remove_rule(
    context: typer.Context, group: GroupName, rule: RuleWords, *, as_json: JsonFlag = False
) -> None:
    """Remove a rule. The connections that only this rule has allowed end."""
    with pool_session(context) as client:
        api(client).security_group.remove_rules(
            ref := find(client, "security_group", group), " ".join(rule)
        )
        _print_group(client, Terminal(is_json=as_json), ref)


@app.command("add-vm")
def add_vm(
    context: typer.Context,
    group: GroupName,
    vm: VmName,
    *,
    nic: NicOption = "",
    as_json: JsonFlag = False,
) -> None:
    """Give the NICs of a running or halted VM a group. They then pass only what their groups allow."""
    _assign(context, group, vm, nic, is_added=True, as_json=as_json)


@app.command("remove-vm")
def remove_vm(
    context: typer.Context,
    group: GroupName,
    vm: VmName,
    *,
    nic: NicOption = "",
    as_json: JsonFlag = False,
) -> None:
    """Take a group from the NICs of a VM. A NIC without groups passes all traffic."""
    _assign(context, group, vm, nic, is_added=False, as_json=as_json)


def _assign(
    context: typer.Context, group: str, vm: str, nic: str, *, is_added: bool, as_json: bool
) -> None:
    terminal, changes = Terminal(is_json=as_json), Changes()
    with pool_session(context) as client:
        record, vifs = selected_nics(client, vm, nic)
        # A NIC from another pool can have the name of a group that is missing here.
        is_listed = any(group in vif["security_groups"] for vif in vifs)
        name = group if is_listed else _name_of(client, group)
        unchanged = {x["ref"] for x in vifs if (name in x["security_groups"]) == is_added}
        for vif in vifs:
            old = vif["security_groups"]
            vif["security_groups"] = sorted({*old, name} if is_added else {*old} - {name})
            if vif["ref"] not in unchanged:
                changes.expect("VIF", vif["ref"], "security_groups", old)
                changes.add("VIF.set_security_groups", vif["ref"], vif["security_groups"])
        changes.apply(client)
    terminal.print_json([{"ref": x["ref"], "security_groups": x["security_groups"]} for x in vifs])
    for vif in vifs:
        groups = ", ".join(vif["security_groups"]) or "no group, and passes all traffic"
        state = f"has {groups}"
        if vif["ref"] in unchanged:
            state = f"already has {name}" if is_added else f"did not have {name}. It {state}"
        terminal.print_text(f"NIC {vif['device']} of {record['name_label']} {state}.")


def _name_of(client: PoolClient, group: str) -> str:
    return api(client).security_group.get_name_label(find(client, "security_group", group))


@app.command("set-default")
def set_default(
    context: typer.Context,
    network: Annotated[str, typer.Argument(metavar="NETWORK", help="Name or UUID of the network.")],
    groups: Annotated[
        list[str] | None, typer.Argument(metavar="SECURITY_GROUP", help="Names or UUIDs.")
    ] = None,
    *,
    none: Annotated[bool, typer.Option("--none", help="Give new NICs no group.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Set the groups of NICs that are added to a network or moved into it. Its NICs keep theirs."""
    if none == bool(groups):
        raise UsageError("specify either groups or --none")
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref, names = find(client, "network", network), [_name_of(client, x) for x in groups or ()]
        before = api(client).network.get_default_security_groups(ref)
        api(client).network.set_default_security_groups(ref, names)
    terminal.print_json({"ref": ref, "default_security_groups": names})
    terminal.print_text(f"New NICs in {network} get {', '.join(names) or 'no group'}.")
    terminal.note_if_unchanged({*before}, {*names})


@app.command()
def destroy(context: typer.Context, group: GroupName, *, as_json: JsonFlag = False) -> None:
    """Delete a group that no VM or network has."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        api(client).security_group.destroy(ref := find(client, "security_group", group))
    terminal.print_json({"ref": ref, "destroyed": True})
    terminal.print_text(f"Deleted security group {group}.")
