"""`vmpool token`: manages API tokens, each of which has a role and an expiry date."""

import math
import secrets
from datetime import UTC, datetime, timedelta
from typing import Annotated

import typer

from shared.schedules.time_zones import format_time
from shared.xenapi.enums import Role
from shared.xenapi.refs import role_ref
from vmpool.cli.commands.user import (
    RoleOption,
    ScopeOption,
    find_subject,
    resolve_scope,
    show_subjects,
    warn_of_unused_tags,
)
from vmpool.client.errors import UsageError
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.output.sizes import parse_deadline

app = typer.Typer(
    no_args_is_help=True,
    help="Manage API tokens, which are expiring credentials for scripts and tools.",
)


@app.command("list")
def list_tokens(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """List the tokens. Their secrets are not shown."""
    show_subjects(context, Terminal(is_json=as_json), is_token=True)


@app.command()
def create(
    context: typer.Context,
    name: Annotated[
        str,
        typer.Argument(metavar="NAME", help="Name of the token, which appears in the audit log."),
    ] = "",
    *,
    role: RoleOption,
    scope: ScopeOption = None,
    expires: Annotated[
        str,
        typer.Option(
            metavar="TIME", help="Expiry: a duration such as 90d, 12h or 30m, or an ISO 8601 time."
        ),
    ] = "90d",
    keep_at_least: Annotated[
        str,
        typer.Option(
            metavar="TIME",
            help="For the replicator role: minimum retention of each replica that the token "
            "creates in this pool, such as 14d or 12h.",
        ),
    ] = "",
    as_json: JsonFlag = False,
) -> None:
    """Create a token and print it.

    The token cannot be shown again, because the pool stores only its hash.
    """
    terminal, now = Terminal(is_json=as_json), datetime.now(UTC)
    if keep_at_least and role is not Role.REPLICATOR:
        raise UsageError("--keep-at-least requires --role replicator")
    retention = parse_deadline(keep_at_least, now) - now if keep_at_least else timedelta()
    name = name or f"token-{secrets.token_hex(3)}"
    end = parse_deadline(expires, now)
    with pool_session(context) as client:
        wire_end = end.strftime("%Y%m%dT%H:%M:%SZ")
        selectors = resolve_scope(client, scope or [])
        warn_of_unused_tags(client, terminal, scope)
        hours = [str(math.ceil(retention / timedelta(hours=1)))] if retention else []
        token = client.call(
            "subject.create_token", name, role_ref(role), wire_end, selectors, *hours
        )
    if terminal.is_json:
        terminal.print_json(
            {"name": name, "role": role, "expires": end.isoformat(), "token": token}
        )
        return
    print(token)
    terminal.print_note(
        f"{name} has the role {role} until {format_time(end)}. The token cannot be shown again."
    )


@app.command()
def revoke(
    context: typer.Context,
    name: Annotated[str, typer.Argument(metavar="TOKEN", help="Name of the token.")],
    *,
    as_json: JsonFlag = False,
) -> None:
    """Revoke a token, and end all its sessions."""
    with pool_session(context) as client:
        client.call("subject.destroy", find_subject(client, name, is_token=True)[0])
    terminal = Terminal(is_json=as_json)
    terminal.print_json({"name": name, "revoked": True})
    terminal.print_text(f"{name} is revoked.")
