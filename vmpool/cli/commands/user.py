"""`vmpool user`: manages users, LDAP groups, and their roles and scopes."""

import getpass
import sys
from datetime import datetime
from typing import Annotated, Any, Final

import typer

from shared.schedules.time_zones import format_time
from shared.xenapi.enums import SCOPED_ROLES, Role
from shared.xenapi.refs import role_ref
from shared.xenapi.tags import omitted_tags
from shared.xenapi.vm_keys import IN_GROUP, WITH_TAG
from vmpool.client.changes import Changes
from vmpool.client.errors import NotFound, UsageError
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.render import Terminal, is_interactive, read_input_line, table
from vmpool.client.pool_client import PoolClient
from vmpool.client.tables import read_tables

app = typer.Typer(no_args_is_help=True, help="Manage users, LDAP groups and their roles.")

UserName = Annotated[str, typer.Argument(metavar="USER", help="Login name.")]
ROLE_HELP: Final = (
    "Role, in order of increasing permissions: read-only, vm-operator, vm-admin, vm-power-admin, "
    "pool-operator or pool-admin. The role replicator is for a pool that replicates to this one."
)
RoleOption = Annotated[
    Role,
    typer.Option("--role", metavar="ROLE", help=ROLE_HELP),
]
ScopeOption = Annotated[
    list[str] | None,
    typer.Option(
        "--scope",
        metavar="SELECTOR",
        help="Limit the role to these VMs, and hide all others: tag:NAME, folder:/PATH or "
        "group:NAME (repeatable).",
    ),
]
# XenServer's key in a subject's other_config.
IS_GROUP: Final = "subject-is-group"
ROLE_NAMES: Final = {role_ref(role): role.value for role in Role}


@app.command("list")
def list_users(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """List the users, except those in the master's password file."""
    show_subjects(context, Terminal(is_json=as_json), is_token=False)


@app.command()
def create(
    context: typer.Context,
    name: UserName,
    *,
    role: RoleOption,
    scope: ScopeOption = None,
    external: Annotated[
        bool,
        typer.Option(
            "--external",
            help="The user authenticates through the LDAP directory or the identity provider, and has "
            "no local password.",
        ),
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Create a user.

    The password is prompted for, or read from standard input if that is not a terminal.
    """
    terminal = Terminal(is_json=as_json)
    password = None if external else _read_new_password(name)
    with pool_session(context) as client:
        ref = _create_subject(client, name, role, scope or [], password=password)
        warn_of_unused_tags(client, terminal, scope)
        _print_subject(client, terminal, ref, f"{name} may log in as {role}{_scope_suffix(scope)}.")


@app.command("add-group")
def add_group(
    context: typer.Context,
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the LDAP group.")],
    *,
    role: RoleOption,
    scope: ScopeOption = None,
    as_json: JsonFlag = False,
) -> None:
    """Assign a role to all members of an LDAP group."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = _create_subject(client, name, role, scope or [], is_group=True)
        warn_of_unused_tags(client, terminal, scope)
        _print_subject(
            client, terminal, ref, f"Members of {name} may log in as {role}{_scope_suffix(scope)}."
        )


@app.command("set")
def set_role(
    context: typer.Context,
    name: UserName,
    *,
    role: Annotated[Role | None, typer.Option("--role", metavar="ROLE", help=ROLE_HELP)] = None,
    scope: ScopeOption = None,
    whole_pool: Annotated[
        bool,
        typer.Option(
            "--whole-pool", help="Remove the scope, so that the role applies to the whole pool."
        ),
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Change a user's role or scope.

    The user's sessions end, and new sessions have the new permissions.
    """
    terminal = Terminal(is_json=as_json)
    if (scope and whole_pool) or not (role or scope or whole_pool):
        raise UsageError("specify --role, or either --scope or --whole-pool, or both")
    if scope and role and role not in SCOPED_ROLES:
        raise UsageError(f"the role {role} cannot be limited to a scope")
    with pool_session(context) as client:
        ref, record = find_subject(client, name)
        selectors, wanted = resolve_scope(client, scope or []), role and role_ref(role)
        if role and role not in SCOPED_ROLES and record["scope"] and not whole_pool:
            raise UsageError(f"the role {role} cannot be limited to a scope: add --whole-pool")
        changes = Changes()
        changes.expect("subject", ref, "roles", record["roles"])
        for old in record["roles"]:
            if wanted not in {None, old}:
                changes.add("subject.remove_from_roles", ref, old)
        if scope or whole_pool:
            changes.add("subject.set_scope", ref, selectors)
        if wanted and wanted not in record["roles"]:
            changes.add("subject.add_to_roles", ref, wanted)
        changes.apply(client)
        warn_of_unused_tags(client, terminal, scope)
        row = _subject_row(client, client.call("subject.get_record", ref))
        _print_subject(
            client, terminal, ref, f"{name} is {row['role']}{_scope_suffix(row['scope'])} now."
        )


@app.command()
def destroy(context: typer.Context, name: UserName, *, as_json: JsonFlag = False) -> None:
    """Delete a user, and end the user's sessions."""
    with pool_session(context) as client:
        client.call("subject.destroy", find_subject(client, name)[0])
    terminal = Terminal(is_json=as_json)
    terminal.print_json({"name": name, "destroyed": True})
    terminal.print_text(f"{name} may no longer log in.")


@app.command()
def passwd(
    context: typer.Context,
    name: Annotated[
        str,
        typer.Argument(metavar="USER", help="User whose password to change. Default: yourself."),
    ] = "",
    *,
    as_json: JsonFlag = False,
) -> None:
    """Change a password.

    The new password is prompted for, or read from standard input if that is not a terminal.
    """
    with pool_session(context) as client:
        if name:
            ref = find_subject(client, name)[0]
            client.call("subject.set_password", ref, _read_new_password(name))
        else:
            client.call_with_password("session.change_password", _read_new_password("yourself"))
    terminal = Terminal(is_json=as_json)
    terminal.print_json({"changed": True})
    terminal.print_text("The password was changed, and the user's other sessions have ended.")


def _create_subject(
    client: PoolClient,
    name: str,
    role: Role,
    scope: list[str],
    *,
    password: str | None = None,
    is_group: bool = False,
) -> str:
    """Create a user or group with a role and a scope, and return the subject's reference.

    If `password` is None, no local password is set.
    """
    selectors, changes = resolve_scope(client, scope), Changes()
    if password is not None:
        return str(client.call("subject.create_user", name, password, role_ref(role), selectors))
    record = {"subject_identifier": name, "other_config": {IS_GROUP: str(is_group).lower()}}
    new = changes.add("subject.create", record)
    changes.add("subject.set_scope", new, selectors)
    changes.add("subject.add_to_roles", new, role_ref(role))
    changes.apply(client)
    return find_subject(client, name)[0]


def resolve_scope(client: PoolClient, scope: list[str]) -> list[str]:
    """Return scope selectors with the names of VM groups replaced by their UUIDs.

    Raises:
        NotFound: A group selector matches no group, or several.
    """
    groups, selectors = _group_selectors(client, scope), []
    for given in scope:
        found = [by_uuid for by_uuid, by_name in groups.items() if given in {by_uuid, by_name}]
        if given.startswith(IN_GROUP) and len(found) != 1:
            raise NotFound(f"{len(found)} VM groups are named {given.removeprefix(IN_GROUP)!r}")
        selectors.append(found[0] if found else given)
    return selectors


def warn_of_unused_tags(client: PoolClient, terminal: Terminal, scope: list[str] | None) -> None:
    """Print a warning for each tag in a scope that no VM has, and for omitted nested tags."""
    tags = [each.removeprefix(WITH_TAG) for each in scope or () if each.startswith(WITH_TAG)]
    if not tags:
        return
    records = read_tables(client, {"vm": ("tags", "is_a_snapshot")})["vm"].values()
    vms = [vm for vm in records if not vm["is_a_snapshot"]]
    used = {tag for vm in vms for tag in vm["tags"]}
    if omitted := sorted({tag for vm in vms for tag in omitted_tags(vm["tags"], tags)}):
        terminal.print_note(
            f"Warning: the scope does not include the nested tags {', '.join(omitted)}. To include "
            "their VMs, add each of these tags to the scope.",
            "yellow",
        )
    for tag in (tag for tag in tags if tag not in used):
        terminal.print_note(
            f"Warning: no VM has the tag {tag!r}, so it gives access to no VM yet. Check the "
            "spelling, including upper and lower case, or add the tag to a VM.",
            "yellow",
        )


def _group_selectors(client: PoolClient, scope: list[str]) -> dict[str, str]:
    """Map "group:UUID" to "group:NAME" for all VM groups, if the scope refers to any group."""
    if not any(each.startswith(IN_GROUP) for each in scope):
        return {}
    records = client.call("VM_group.get_all_records").values()
    return {IN_GROUP + x["uuid"]: IN_GROUP + x["name_label"] for x in records}


def _scope_suffix(scope: list[str] | None) -> str:
    return f" for {', '.join(scope)}" if scope else ""


def _read_new_password(name: str) -> str:
    if not is_interactive():
        return read_input_line()
    password = getpass.getpass(f"New password for {name}: ", stream=sys.stderr)
    if getpass.getpass("Repeat the password: ", stream=sys.stderr) != password:
        raise UsageError("the passwords do not match")
    return password


def _print_subject(client: PoolClient, terminal: Terminal, ref: str, text: str) -> None:
    """Print the subject's row with --json, and otherwise the text."""
    if terminal.is_json:
        terminal.print_json(_subject_row(client, client.call("subject.get_record", ref)))
    else:
        terminal.print_text(text)


def find_subject(
    client: PoolClient, name: str, *, is_token: bool = False
) -> tuple[str, dict[str, Any]]:
    """Return the reference and record of the named user or group, or token if `is_token`.

    Raises:
        NotFound: No such subject exists.
    """
    for ref, record in client.call("subject.get_all_records").items():
        if record["subject_identifier"] == name and record["is_token"] == is_token:
            return ref, record
    raise NotFound(f"there is no {'token' if is_token else 'user'} {name!r}")


def show_subjects(context: typer.Context, terminal: Terminal, *, is_token: bool) -> None:
    """Log in, and print the tokens if `is_token` is set, or else the users and groups.

    The output is a table or JSON, sorted by name. Each row has the role and the scope, and a
    token's expiry or whether the subject is a user or a group.
    """
    with pool_session(context) as client:
        records = client.call("subject.get_all_records").values()
        rows = [
            _subject_row(client, record) for record in records if record["is_token"] == is_token
        ]
    rows.sort(key=lambda row: row["name"])
    if terminal.is_json:
        terminal.print_json(rows)
        return
    more = "expires" if is_token else "kind"
    listing = table("NAME", "ROLE", more.upper(), "SCOPE")
    for row in rows:
        listing.add_row(
            row["name"], row["role"], row[more], ", ".join(row["scope"]) or "whole pool"
        )
    terminal.out.print(listing)


def _subject_row(client: PoolClient, record: dict[str, Any]) -> dict[str, Any]:
    groups = _group_selectors(client, record["scope"])
    row = {
        "name": record["subject_identifier"],
        "role": ", ".join(ROLE_NAMES.get(ref, ref) for ref in record["roles"]),
        "scope": [groups.get(each, each) for each in record["scope"]],
        "uuid": record["uuid"],
    }
    if record["is_token"]:
        return {**row, "expires": _format_date(record["valid_until"])}
    return {**row, "kind": "group" if record["is_group"] else "user"}


def _format_date(wire: Any) -> str:
    """Format a XenAPI date such as 20240420T12:00:00Z for display."""
    return format_time(datetime.fromisoformat(str(wire)))
