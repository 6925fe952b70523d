"""`vmpool consumer`: manages the read-only credentials of programs that follow the pool's events."""

import json
import shlex
import shutil
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from shared.process.files import write_atomically
from shared.tls.pem_files import read_pem_file
from vmpool.client.errors import NotFound, UsageError, wrap_os_error
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.render import Terminal, details_table, table
from vmpool.client.pool_client import PoolClient
from vmpool.client.settings import CONFIG_FILE

TOKEN_FILE: Final = "token"  # noqa: S105 - a file name
CA_FILE: Final = "ca.pem"
# The machines poll every 2 s, and the change passes two of them. A new account needs two reloads.
DELAY_NOTE: Final = "The nats-servers apply this change within about 10 seconds."

app = typer.Typer(
    no_args_is_help=True,
    help="Manage event consumers: programs that follow the pool's events, on NATS or the API.",
)


@app.command("list")
def list_consumers(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """List the event consumers. Their secrets are not shown."""
    with pool_session(context) as client:
        consumers = _fetch_consumers(client)
    terminal = Terminal(is_json=as_json)
    rows = [{"name": name, "uuid": uuid} for name, (_, uuid) in sorted(consumers.items())]
    if terminal.is_json:
        terminal.print_json(rows)
        return
    listing = table("NAME", "UUID")
    for row in rows:
        listing.add_row(*row.values())
    terminal.out.print(listing)


@app.command()
def create(
    context: typer.Context,
    name: Annotated[
        str, typer.Argument(metavar="NAME", help="Name of the consumer in the audit log.")
    ],
    *,
    directory: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="New directory for the credentials. Default: ./NAME."),
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Create read-only credentials for a consumer, and write them to a directory.

    The directory has the addresses (vmpool.json), the CA certificate (ca.pem) and the secret
    (token), for both NATS and the API. It can be copied to another machine.
    """
    if directory is None and name != Path(name).name:
        raise UsageError(f"{name[:100]!r} cannot be the name of a directory: use --directory")
    terminal, directory = Terminal(is_json=as_json), directory or Path(name)
    with pool_session(context) as client, ExitStack() as undo:
        with wrap_os_error(f"cannot create {directory} (choose another --directory)"):
            directory.mkdir(mode=0o700, parents=True)
        undo.callback(shutil.rmtree, directory, ignore_errors=True)
        login = client.call("subject.create_consumer", name)
        undo.callback(_revoke, client, name)
        with wrap_os_error(f"cannot write the credentials to {directory}"):
            config = _write_files(client, directory, name, login)
        undo.pop_all()
    if terminal.is_json:
        terminal.print_json({"name": name, "directory": str(directory), **config})
        return
    nats = config["nats"]
    details = {
        "API": config["server"],
        "NATS servers": ",".join(nats["servers"]),
        "NATS user": nats["user"],
        "stream": nats["stream"],
        "subjects": nats["subject"],
        "token and NATS password": str(directory / TOKEN_FILE),
        "CA certificate": str(directory / CA_FILE),
        "settings": str(directory / CONFIG_FILE),
    }
    terminal.out.print(details_table(details.items()))
    command = shlex.join(("vmpool", "--data", str(directory), "events", "--follow"))
    terminal.print_note(f"{DELAY_NOTE} Try: {command}")


@app.command()
def revoke(
    context: typer.Context,
    name: Annotated[str, typer.Argument(metavar="CONSUMER", help="Name of the consumer.")],
    *,
    as_json: JsonFlag = False,
) -> None:
    """Revoke a consumer's credentials, and close its API sessions and NATS connections."""
    with pool_session(context) as client:
        _revoke(client, name)
    terminal = Terminal(is_json=as_json)
    if terminal.is_json:
        terminal.print_json({"name": name, "revoked": True})
        return
    terminal.print_text(f"{name} is revoked.")
    terminal.print_note(DELAY_NOTE)


def _revoke(client: PoolClient, name: str) -> None:
    consumers = _fetch_consumers(client)
    if name not in consumers:
        raise NotFound(f"there is no consumer {name!r}: see `vmpool consumer list`")
    client.call("subject.destroy", consumers[name][0])


def _fetch_consumers(client: PoolClient) -> dict[str, tuple[str, str]]:
    """Return the reference and the UUID of each consumer, by name."""
    return {
        record["subject_identifier"]: (ref, record["uuid"])
        for ref, record in client.call("subject.get_all_records").items()
        if record["is_consumer"]
    }


def _write_files(
    client: PoolClient, directory: Path, name: str, login: dict[str, str]
) -> dict[str, Any]:
    """Write a result of `subject.create_consumer` as a data directory; return its vmpool.json."""
    target = client.target
    api_ca = (
        read_pem_file(Path(target.ca_file))
        if target.ca_file
        else client.call("pool.get_ca_certificates")
    )
    # The API may have a certificate of a public CA, whose renewals only the system's store covers.
    is_https = target.servers[0].startswith("https:")
    uses_system_store = is_https and not (target.ca_file or target.is_insecure)
    # The address that this command uses may be the only one that works from here.
    used = [client.server] if is_https and not target.machine else []
    servers = login["servers"].split(",")
    config = {
        "server": ",".join([*(each for each in used if each not in servers), *servers]),
        "user": name,
        "password_file": TOKEN_FILE,
        **({} if uses_system_store else {"ca_file": CA_FILE}),
        "nats": {
            "servers": login["nats_servers"].split(","),
            **{key: login[f"nats_{key}"] for key in ("user", "stream", "subject")},
        },
    }
    files = {
        TOKEN_FILE: login["token"],
        CA_FILE: "\n".join(dict.fromkeys((login["nats_ca"], api_ca))),
        CONFIG_FILE: f"{json.dumps(config, indent=2)}\n",
    }
    for file, text in files.items():
        write_atomically(directory / file, text.encode(), mode=0o600)
    return config
