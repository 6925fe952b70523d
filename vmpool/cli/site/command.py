"""`vmpool site`: disaster recovery with replicas of VMs in another pool."""

import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from shared.alerts import catalog
from shared.tls.pem_files import read_pem_file
from shared.xenapi.tags import omitted_tags
from vmpool.backup.jobs.site import POLL_INTERVAL_S, run_due_site_jobs
from vmpool.backup.restore.verify import BOOT_TIMEOUT_S, BootCriteria
from vmpool.backup.site.failover import (
    RESPONSE_TIMEOUT_S,
    Failover,
    QueuedSwitchover,
    open_failover,
)
from vmpool.backup.site.start_order import run_in_start_order
from vmpool.backup.site.test_failover import boot_replica
from vmpool.client.alerts import AlertingBatch
from vmpool.client.api_records import VmRecord
from vmpool.client.batch import Batch
from vmpool.client.errors import ClientError, NotFound, Unreachable, UsageError, wrap_os_error
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, options_of, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.settings import GlobalOptions, resolve_target
from vmpool.client.tables import read_tables

app = typer.Typer(
    no_args_is_help=True,
    help="Manage disaster recovery between pools: site accounts, failover and test failover.",
)

VmNames = Annotated[
    list[str] | None, typer.Argument(metavar="[VM]...", help="Names or UUIDs of the replicas.")
]
TagsOption = Annotated[
    list[str] | None,
    typer.Option(
        "--tag", metavar="TAG", help="Select the replicas with exactly this tag (repeatable)."
    ),
]
RestorePointOption = Annotated[
    str,
    typer.Option(
        metavar="TIME",
        help="Use the latest replica whose timestamp starts with this prefix, such as "
        "2026-12-21T03.",
    ),
]
AllFlag = Annotated[bool, typer.Option("--all", help="Select all replicas.")]


@app.command()
def failover(
    context: typer.Context,
    vms: VmNames = None,
    *,
    tag: TagsOption = None,
    select_all: AllFlag = False,
    restore_point: RestorePointOption = "",
    is_lost: Annotated[
        bool,
        typer.Option(
            "--lost",
            help="Do not contact the primary site. Use this if that site is lost, or if the "
            "VMs there should be left as they are.",
        ),
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Fail over VMs from the primary site to this pool.

    By default, this is a switchover without data loss: the VMs are shut down and replicated first.
    With --lost, they start from their latest replicas.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client, ExitStack() as stack:
        attempts, started = AlertingBatch(client, terminal, catalog.VM_SITE_FAILOVER_FAILED), []
        replicas = select_replicas(attempts, terminal, vms or [], tag or [], select_all=select_all)
        sources: dict[str, Failover | QueuedSwitchover | ClientError] = {}

        def steps(ref: str, record: VmRecord) -> Iterator[None]:
            name, source = record["name_label"], record["held_replica"]["source"]
            if source not in sources:
                # An unreachable pool is tried only once, and only its own VMs fail.
                try:
                    session = open_failover(client, terminal, source, is_lost=is_lost)
                    sources[source] = stack.enter_context(session)
                except ClientError as error:
                    sources[source] = _through_pool(client, error)
            with attempts.item(name, record["uuid"]):
                if isinstance(connected := sources[source], ClientError):
                    raise connected
                progress = connected.steps(ref, restore_point)
                while (moment := next(progress)) is None:
                    yield
                terminal.print_note(f"{name} fails over to its replica as of {moment}")
                _start(client, terminal, ref, name)
                started.append(
                    {"uuid": record["uuid"], "name_label": name, "snapshot_time": moment}
                )
                terminal.print_text(f"{name} is running in this pool, with data as of {moment}")

        run_in_start_order(client, terminal, replicas, steps)
        terminal.print_json(started)
        attempts.finish("failover failed")


def _through_pool(client: PoolClient, error: ClientError) -> QueuedSwitchover | ClientError:
    """Use the job queue if a master may reach the pool that this client cannot; else the error."""
    if not isinstance(error, Unreachable) or client.target.machine:
        return error
    runs_jobs = client.call("pool.get_machines", *client.call("pool.get_all"))
    return QueuedSwitchover(client) if runs_jobs else error


def _start(client: PoolClient, terminal: Terminal, vm: str, name: str) -> None:
    if client.call("VM.get_power_state", vm) != "Running":
        run_command_task(client, terminal, "VM.start", vm, False, False, label=f"Starting {name}")


@app.command("test-failover")
def try_failover(
    context: typer.Context,
    vms: VmNames = None,
    *,
    tag: TagsOption = None,
    select_all: AllFlag = False,
    expect: Annotated[
        str,
        typer.Option(
            metavar="REGEX", help="Text console output that shows that the guest has booted."
        ),
    ] = "",
    port: Annotated[
        int,
        typer.Option(
            metavar="PORT",
            show_default=False,
            help="TCP port that the guest opens when it has booted.",
        ),
    ] = 0,
    timeout: Annotated[
        float, typer.Option(metavar="SECONDS", help="Maximum time for a guest to boot, in seconds.")
    ] = BOOT_TIMEOUT_S,
    restore_point: RestorePointOption = "",
    as_json: JsonFlag = False,
) -> None:
    """Run a test failover: boot clones of replicas in an isolated network.

    The result and the duration are recorded.
    """
    terminal = Terminal(is_json=as_json)
    criteria = BootCriteria(expected=expect, port=port, timeout_s=timeout)
    with pool_session(context) as client:
        attempts, booted = AlertingBatch(client, terminal, catalog.VM_TEST_FAILOVER_FAILED), []
        for ref, record in select_replicas(
            attempts, terminal, vms or [], tag or [], select_all=select_all
        ):
            with attempts.item(record["name_label"], record["uuid"]):
                booted.append(boot_replica(client, terminal, ref, criteria, restore_point))
        terminal.print_json(booted)
        attempts.finish("test failover failed")


@app.command()
def run_jobs(
    context: typer.Context,
    *,
    once: Annotated[
        bool, typer.Option("--once", help="Run the jobs that are due, and exit.")
    ] = False,
) -> None:
    """Run replication and failover jobs, one at a time.

    This is needed only in pools without the machine service (vmpool-machine).
    """
    target = resolve_target(options_of(context))
    run_due_site_jobs(target, retries_failed=once)
    while not once:
        time.sleep(POLL_INTERVAL_S)
        run_due_site_jobs(target, retries_failed=False)


ServerOption = Annotated[
    str | None,
    typer.Option(
        metavar="URLS", help="Masters of the other pool, as https://ADDRESS,https://ADDRESS."
    ),
]
KnownAsOption = Annotated[
    str | None,
    typer.Option("--as", metavar="NAME", help="Name that the other pool uses for this pool."),
]
PasswordFileOption = Annotated[
    str | None,
    typer.Option(
        metavar="FILE", help="File with an API token from `vmpool token create` in the other pool."
    ),
]
CaFileOption = Annotated[
    str | None,
    typer.Option(
        metavar="FILE", help="CA certificate of the other pool. An empty value removes it."
    ),
]


@app.command()
def add(
    context: typer.Context,
    name: Annotated[str, typer.Argument(metavar="SITE", help="Name to use for the other pool.")],
    *,
    server: ServerOption = None,
    known_as: KnownAsOption = None,
    password_file: PasswordFileOption = None,
    user: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help="User name in the other pool. Default for a new account: token."
        ),
    ] = None,
    ca_file: CaFileOption = None,
    as_json: JsonFlag = False,
) -> None:
    """Add or update the account that this pool uses to replicate VMs to another pool.

    For an existing account, settings that you omit keep their values.
    """
    with pool_session(context) as client:
        old = client.call("pool.get_site_account", name)
        if not old and not (server and known_as and password_file):
            raise UsageError(
                f"{name} is a new pool, so --server, --as and --password-file are required"
            )
        if "" in {server, known_as, password_file, user}:
            raise UsageError("--server, --as, --password-file and --user cannot be empty")
        options = GlobalOptions(
            server=server or old["server"],
            user=user or old.get("user", "token"),
            password="" if password_file else old["password"],
            password_file=password_file or "",
            ca_file=ca_file or "",
        )
        with wrap_os_error(f"{ca_file} cannot be read"):
            authority = read_pem_file(Path(ca_file)) if ca_file else ""
        authority = old.get("authority", "") if ca_file is None else authority
        remote = replace(resolve_target(options), authority=authority)
        with open_client(remote, response_timeout_s=RESPONSE_TIMEOUT_S):
            pass
        account = {
            "server": ",".join(remote.servers),
            "user": remote.user,
            "password": remote.password,
            "known_as": known_as or old["known_as"],
            "authority": authority,
        }
        client.call("pool.set_site_account", name, account)
    terminal = Terminal(is_json=as_json)
    terminal.print_json({"name": name, "server": account["server"], "user": account["user"]})
    terminal.print_text(f"VMs can now be replicated to {name}.")


def select_replicas(
    attempts: AlertingBatch,
    terminal: Terminal,
    names: list[str],
    tags: list[str],
    *,
    select_all: bool,
) -> list[tuple[str, VmRecord]]:
    """Return the reference and record of each replica that the arguments select.

    A replica of another pool's VM is selected if it is in `names`, has one of `tags`, or
    `select_all` is set. A name is invalid if it does not identify such a replica. If there are
    several selectors, an invalid name is only printed and recorded as a failure in `attempts`.
    Nested tags only cause a warning, because a failover shuts VMs down
    (docs/design/backups.md#schedules).

    Raises:
        UsageError: No selector was given.
        NotFound: No replica matches, or the only selector is an invalid name.
    """
    if not (names or tags or select_all):
        raise UsageError("specify VM names, --tag or --all")
    client = attempts.client
    batch = Batch(client, terminal, len(names) + len(tags) + select_all, attempts.failed)
    names_by_ref = {}
    for name in names:
        with batch.item(name):
            names_by_ref[find(client, "VM", name)] = name
    found, omitted = [], set[str]()
    fields = ["name_label", "held_replica", "is_a_snapshot", "tags"]
    for ref, record in read_tables(client, {"vm": fields})["vm"].items():
        is_replica = "source" in record["held_replica"] and not record["is_a_snapshot"]
        if ref in names_by_ref and not is_replica:
            with batch.item(names_by_ref[ref]):
                raise NotFound(f"{record['name_label']} is not a replica of another pool's VM")
        elif is_replica and (ref in names_by_ref or select_all or {*tags} & {*record["tags"]}):
            found.append((ref, client.call("VM.get_record", ref)))
        elif is_replica:
            omitted.update(omitted_tags(record["tags"], tags))
    if omitted:
        terminal.print_note(
            f"Warning: replicas with the nested tags {', '.join(sorted(omitted))} are not selected. "
            "To select them, name each of these tags with --tag.",
            "yellow",
        )
    if not found:
        raise NotFound("no matching replicas found")
    return found
