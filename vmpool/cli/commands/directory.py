"""`vmpool directory`: configures authentication through LDAP or Active Directory."""

from pathlib import Path
from typing import Annotated

import typer

from shared.tls.pem_files import read_pem_file
from vmpool.client.errors import wrap_os_error
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.render import Terminal, read_secret

app = typer.Typer(
    no_args_is_help=True, help="Configure authentication through LDAP or Active Directory."
)
UrlOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="URL",
        help="Server URL: ldaps://HOST, or ldap://HOST for StartTLS. Repeat the option for "
        "failover.",
    ),
]
BindUserOption = Annotated[
    str,
    typer.Option(
        metavar="NAME",
        help="Account that performs the searches. Its password is prompted for, or read "
        "from standard input.",
    ),
]
CaCertificateOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help="CA certificate of the LDAP server (PEM). Default: the masters' system CAs.",
    ),
]
UserDnOption = Annotated[
    str,
    typer.Option(
        metavar="DN", help="Template for a user's DN, with {} for the name. Replaces the search."
    ),
]
UserFilterOption = Annotated[
    str, typer.Option(metavar="FILTER", help="User search filter, with {} for the user's name.")
]
GroupFilterOption = Annotated[
    str, typer.Option(metavar="FILTER", help="Group search filter, with {} for the user's DN.")
]
GroupAttributeOption = Annotated[
    str, typer.Option(metavar="NAME", help="Attribute that contains a group's name.")
]


@app.command()
def enable(
    context: typer.Context,
    *,
    url: UrlOption = None,
    domain: Annotated[
        str, typer.Option(metavar="DOMAIN", help="DNS name of an Active Directory domain.")
    ] = "",
    base: Annotated[str, typer.Option(metavar="DN", help="Base DN for user searches.")] = "",
    bind_user: BindUserOption = "",
    ca_certificate: CaCertificateOption = None,
    user_dn: UserDnOption = "",
    user_filter: UserFilterOption = "",
    group_base: Annotated[str, typer.Option(metavar="DN", help="Base DN for group searches.")] = "",
    group_filter: GroupFilterOption = "",
    group_attribute: GroupAttributeOption = "",
    as_json: JsonFlag = False,
) -> None:
    """Configure the LDAP directory for all masters, replacing any earlier settings.

    The leader tests the settings before it stores them.
    """
    with wrap_os_error(f"--ca-certificate {ca_certificate} cannot be read"):
        certificate = read_pem_file(ca_certificate) if ca_certificate else ""
    config = {
        "url": " ".join(url or ()),
        "base": base,
        "user": bind_user,
        "ca-certificate": certificate,
        "user-dn": user_dn,
        "user-filter": user_filter,
        "group-base": group_base,
        "group-filter": group_filter,
        "group-attribute": group_attribute,
    }
    with pool_session(context) as client:
        config["pass"] = read_secret(f"Directory password of {bind_user}: ") if bind_user else ""
        pool = client.call("pool.get_all")[0]
        client.call("pool.enable_external_auth", pool, config, domain, "AD" if domain else "LDAP")
    terminal = Terminal(is_json=as_json)
    terminal.print_json({"enabled": True})
    terminal.print_text(
        "The LDAP directory is enabled. Assign roles to its groups with `vmpool user add-group`."
    )


@app.command()
def disable(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """Remove the pool's LDAP directory, and end the sessions of its users."""
    with pool_session(context) as client:
        client.call("pool.disable_external_auth", client.call("pool.get_all")[0], {})
    terminal = Terminal(is_json=as_json)
    terminal.print_json({"enabled": False})
    terminal.print_text(
        "The pool's LDAP directory was removed. An ldap_url in master.toml still applies."
    )


@app.command()
def show(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """Show the settings of the pool's LDAP directory."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        # XenAPI has these fields on hosts, and they are the same on all.
        hosts = client.call("host.get_all")
        host = client.call("host.get_record", hosts[0]) if hosts else {}
    settings = {
        "type": host["external_auth_type"],
        "name": host["external_auth_service_name"],
        **host["external_auth_configuration"],
    }
    if terminal.is_json:
        terminal.print_json(settings)
    elif not settings["type"]:
        terminal.print_text(
            "No directory is configured."
            if hosts
            else "The settings cannot be shown, because the pool has no hosts."
        )
    else:
        for key, value in settings.items():
            terminal.print_text(f"{key}: {value}")
