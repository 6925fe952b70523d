"""`vmpool totp`: the second factor of local accounts."""

import sys
from typing import Annotated, Final

import typer

from vmpool.cli.commands.user import UserName, find_subject
from vmpool.client.errors import ApiError
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.render import Terminal, is_interactive, read_input_line, table
from vmpool.client.pool_client import PoolClient

app = typer.Typer(
    no_args_is_help=True, help="Manage two-factor authentication (TOTP) for local accounts."
)

CONFIRMATION_ATTEMPTS_MAX: Final = 3


@app.command()
def enrol(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """Set up or replace your own second factor.

    The confirmation code is read from standard input.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        secret = client.call_with_password("session.begin_totp_enrolment")
        if is_interactive():
            import segno

            segno.make(secret["uri"]).terminal(out=sys.stderr, compact=True)
        print("Add this account to your authenticator app.")
        if not as_json:  # With --json, text goes to standard error, which scripts often log.
            print(f"Secret: {secret['secret']}\nURI: {secret['uri']}", flush=True)
        terminal.print_json_line({"secret": secret["secret"], "uri": secret["uri"]})
        codes = _confirm_enrolment(client)
    if as_json:
        terminal.print_json_line({"recovery_codes": codes})
        return
    print("The second factor is enabled. Store these recovery codes safely; each works once:")
    print("\n".join(codes))


def _confirm_enrolment(client: PoolClient) -> list[str]:
    """Prompt for a code to confirm the enrolment, and return the recovery codes.

    An interactive user has `CONFIRMATION_ATTEMPTS_MAX` attempts, and a script has one. The
    `ApiError` of the last attempt propagates.
    """
    attempts = CONFIRMATION_ATTEMPTS_MAX if is_interactive() else 1
    while True:
        attempts -= 1
        print("Code from the app: ", end="", file=sys.stderr, flush=True)
        code = "".join(read_input_line().split())
        try:
            return list(client.call("session.confirm_totp_enrolment", code))
        except ApiError as error:
            if error.code != "INVALID_VALUE" or not attempts:
                raise
            print("The code is wrong. Try again.", file=sys.stderr)


@app.command()
def disable(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """Remove your own second factor, unless the pool requires one."""
    with pool_session(context) as client:
        client.call_with_password("session.disable_totp")
    terminal = Terminal(is_json=as_json)
    terminal.print_json({"enrolled": False})
    terminal.print_text("Your second factor is removed.")


@app.command()
def reset(context: typer.Context, name: UserName, *, as_json: JsonFlag = False) -> None:
    """Remove the second factor of a user who has lost it.

    Root on a master can always do this, also for the user root.
    """
    with pool_session(context) as client:
        if name in _password_file_users(client):
            client.call("pool.reset_password_file_totp", *client.call("pool.get_all"), name)
        else:
            client.call("subject.reset_totp", find_subject(client, name)[0])
    terminal = Terminal(is_json=as_json)
    terminal.print_json({"name": name, "enrolled": False})
    terminal.print_text(f"{name} has no second factor now, and can enrol again with the password.")


@app.command()
def require(
    context: typer.Context,
    *,
    off: Annotated[
        bool, typer.Option("--off", help="Make the second factor optional again.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Require a second factor for all local accounts that are not exempt.

    That includes root, except in `sudo vmpool` on a master.
    """
    with pool_session(context) as client:
        client.call("pool.set_totp_required", client.call("pool.get_all")[0], not off)
        _show_status(client, Terminal(is_json=as_json))


@app.command()
def exempt(
    context: typer.Context,
    name: UserName,
    *,
    off: Annotated[bool, typer.Option("--off", help="Remove the exemption.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Exempt a service account, such as Xen Orchestra's, from having to enrol."""
    with pool_session(context) as client:
        client.call("subject.set_is_service_account", find_subject(client, name)[0], not off)
    terminal = Terminal(is_json=as_json)
    terminal.print_json({"name": name, "exempt": not off})
    terminal.print_text(f"{name} is {'no longer' if off else 'now'} exempt from enrolment.")


@app.command()
def status(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """Show whether the pool requires a second factor, and which local accounts have one."""
    with pool_session(context) as client:
        _show_status(client, Terminal(is_json=as_json))


def _password_file_users(client: PoolClient) -> dict[str, bool]:
    """Return whether each user of the password file has a second factor.

    The result is empty for a user with only scoped roles, and for a past state of the pool.
    """
    try:
        return dict(client.call("pool.get_password_file_totp", *client.call("pool.get_all")))
    except ApiError as error:
        if error.code not in {"RBAC_PERMISSION_DENIED", "OPERATION_NOT_ALLOWED"}:
            raise
        return {}


def _show_status(client: PoolClient, terminal: Terminal) -> None:
    is_required = client.call("pool.get_totp_required", client.call("pool.get_all")[0])
    users = [
        {
            "name": x["subject_identifier"],
            "enrolled": x["has_totp"],
            "program": x["is_service_account"],
        }
        for x in client.call("subject.get_all_records").values()
        if x["has_password"]
    ]
    users += [
        {"name": name, "enrolled": is_enrolled, "program": False}
        for name, is_enrolled in _password_file_users(client).items()
    ]
    users.sort(key=lambda user: user["name"])
    if is_required and (names := [x["name"] for x in users if not (x["enrolled"] or x["program"])]):
        terminal.print_note(
            f"Not enrolled: {', '.join(names)}. Anyone who knows such an account's password can "
            "enrol it. Its owner should run `vmpool totp enrol` now."
        )
    if terminal.is_json:
        terminal.print_json({"required": is_required, "users": users})
        return
    terminal.print_text(f"A second factor is {'required' if is_required else 'optional'}.")
    rows = table("NAME", "ENROLLED", "EXEMPT")
    for user in users:
        rows.add_row(user["name"], *("yes" if user[x] else "no" for x in ("enrolled", "program")))
    terminal.out.print(rows)
