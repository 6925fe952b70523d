"""`vmpool pool proxy`: shows or sets the pool's outbound HTTP proxy."""

from typing import Annotated

import typer

from vmpool.client.errors import UsageError
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.render import Terminal, read_secret


def proxy(
    context: typer.Context,
    url: Annotated[
        str | None, typer.Argument(metavar="URL", help="Address of the proxy: http://HOST:PORT.")
    ] = None,
    *,
    user: Annotated[
        str | None,
        typer.Option(
            "--as",
            metavar="NAME",
            help='User name for the proxy, or "" for none. The password is read from a prompt or '
            "from standard input.",
        ),
    ] = None,
    exceptions: Annotated[
        str | None,
        typer.Option(
            metavar="LIST",
            help="Comma-separated domains, IP addresses and networks to contact directly.",
        ),
    ] = None,
    off: Annotated[bool, typer.Option("--off", help="Remove the proxy.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Show or set the proxy for HTTP and HTTPS requests that leave the pool.

    URL imports, webhooks, OpenID Connect, backups to S3 and updates use it. Omitted options keep
    their values.
    """
    given = {"url": url, "user": user, "exceptions": exceptions}
    changes = {key: value for key, value in given.items() if value is not None}
    if off and changes:
        raise UsageError("--off cannot be combined with a URL, --as or --exceptions")
    with pool_session(context) as client:
        (pool,) = client.call("pool.get_all")
        if user:
            changes["password"] = read_password(user)
        if changes or off:
            client.call("pool.set_http_proxy", pool, changes or {"url": ""})
        setting = client.call("pool.get_http_proxy", pool)
    terminal = Terminal(is_json=as_json)
    terminal.print_json({key: setting.get(key, "") for key in given})
    if not setting:
        terminal.print_text("The pool has no HTTP proxy.")
        return
    for label, key in (("HTTP proxy", "url"), ("User", "user"), ("Exceptions", "exceptions")):
        terminal.print_text(f"{label}: {setting[key] or 'none'}")


def read_password(user: str) -> str:
    """Read a proxy password. An empty one is refused, because the pool would keep the old one."""
    if password := read_secret(f"Proxy password of {user}: "):
        return password
    raise UsageError(f"the proxy password of {user} is empty: type it, or pipe it to the command")
