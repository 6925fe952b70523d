"""`vmpool pool update`: starts a rolling update, and shows its progress."""

import time
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import Annotated

import typer

from pool_master.core.hosts.update_order import oldest_version
from shared.limits.ranges import PARALLEL_UPDATES_MAX, UPDATE_BYTES_MAX
from shared.xenapi.paths import UPDATE_PATH
from shared.xenapi.wording import format_size
from vmpool.client.errors import Interrupted, OperationError
from vmpool.client.options import JsonFlag, OvercommitFlag, YesFlag, options_of
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.progress import Meter
from vmpool.client.retry import POLL_INTERVAL_S, retry_until_success
from vmpool.client.settings import Target, resolve_target
from vmpool.client.transfers import upload
from vmpool.machine.jobs.rolling_update import READY_TIMEOUT_S, fetch_machines

ParallelOption = Annotated[
    int,
    typer.Option(
        metavar="N",
        min=1,
        max=PARALLEL_UPDATES_MAX,
        help="Update up to N hosts without a master concurrently, within the failover plan.",
    ),
]


def update(
    context: typer.Context,
    packages: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="[PACKAGE]...",
            help="Packages of the new version: one vmpool_VERSION+….deb for each Debian "
            "release and CPU architecture in the pool. Default: the newest version in "
            "the repository from which this machine installed vmpool.",
            exists=True,
            dir_okay=False,
        ),
    ] = None,
    *,
    in_place: Annotated[
        bool,
        typer.Option(
            "--in-place",
            help="Do not migrate VMs. They keep running while the services restart. This is "
            "automatic with local disks, and if one or two hosts cannot be evacuated.",
        ),
    ] = False,
    allow_overcommit: OvercommitFlag = False,
    parallel: ParallelOption = 1,
    yes: YesFlag = False,
    is_cancel: Annotated[
        bool,
        typer.Option(
            "--end",
            help="Cancel the running update. Machines that are already updated keep the new "
            "version. A host that is installing finishes, and stays disabled.",
        ),
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Perform a rolling update of all machines.

    Each machine in turn is evacuated and updated, and its VMs then return. The update stops at the
    first error.
    """
    target, terminal = resolve_target(options_of(context)), Terminal(is_json=as_json)
    if is_cancel:
        _end_update(target, terminal)
    else:
        settings = {
            "in_place": in_place,
            "allow_overcommit": allow_overcommit,
            "parallel": parallel,
        }
        if packages:
            _upload_and_follow(target, terminal, packages, settings)
        else:
            _update_from_repository(target, terminal, settings, is_confirmed=yes)


def _end_update(target: Target, terminal: Terminal) -> None:
    with open_client(target) as client:
        client.call("pool.set_software_update", *client.call("pool.get_all"), {})
        evacuated = [x.name for x in fetch_machines(client) if x.is_evacuated]
    terminal.print_json({"cancelled": True})
    for name in evacuated:
        terminal.print_text(
            f"If {name} is installing the update, it stays disabled. Run `vmpool host enable "
            f"{name}` when `systemctl status vmpool-update` there shows that this has ended."
        )


def _update_from_repository(
    target: Target, terminal: Terminal, settings: dict[str, int], *, is_confirmed: bool
) -> None:
    """Update the pool to the package repository's newest version, and show the progress.

    The changelog is printed first, and the user is asked unless `is_confirmed`. If there is no
    newer version, only a message is printed. `settings` has the options `in_place`,
    `allow_overcommit` and `parallel`.
    """
    from vmpool.client.http_proxy import fetch_proxy
    from vmpool.machine.jobs.repository import (
        newer_version,
        open_repository,
        read_changelog,
        systems_of,
    )

    with open_client(target) as client:
        machines, proxy = fetch_machines(client), fetch_proxy(client)
    with open_repository(proxy=proxy) as offered:
        newest, oldest = newer_version(offered, machines), oldest_version(machines)
        if not newest:
            terminal.print_json({"versions": [oldest], "updated": False})
            terminal.print_text(
                f"All machines have {oldest}, and the repository has no newer version."
            )
            return
        packages = [offered.package(system) for system in systems_of(machines)]
        terminal.print_text(read_changelog(packages[0], oldest))
        if not is_confirmed:
            pace = "one" if settings["parallel"] == 1 else f"up to {settings['parallel']}"
            typer.confirm(
                f"Update all machines to {newest}, {pace} at a time?", abort=True, err=True
            )
        _upload_and_follow(target, terminal, packages, settings)


def _upload_and_follow(
    target: Target, terminal: Terminal, packages: list[Path], settings: dict[str, int]
) -> None:
    """Upload the packages, which starts the update, and show its progress until it ends.

    The machines' versions are printed at the end. `settings` has the options `in_place`,
    `allow_overcommit` and `parallel`. Polling is retried for up to `READY_TIMEOUT_S`, because the
    masters restart.

    Raises:
        OperationError: The update stopped because of a problem.
        Interrupted: The user pressed Ctrl-C after the upload. The update continues.
    """
    if sum(package.stat().st_size for package in packages) > UPDATE_BYTES_MAX:
        limit = format_size(UPDATE_BYTES_MAX)
        raise OperationError(f"the packages are larger than the limit of {limit}")
    content = [package.read_bytes() for package in packages]
    query = {
        "name": "/".join(package.name for package in packages),
        "bytes": "/".join(str(len(each)) for each in content),
        **{key: str(value).lower() for key, value in settings.items()},
    }
    body = b"".join(content)
    with open_client(target) as client, terminal.track_transfer("Sending packages") as on_progress:
        upload(client, UPDATE_PATH, BytesIO(body), on_progress, size=len(body), **query)
    try:
        with terminal.track_task("Updating all machines") as meter:
            while update := retry_until_success(
                target, partial(_poll_update, meter), timeout_s=READY_TIMEOUT_S
            ):
                if problem := update.get("error"):
                    raise OperationError(
                        f"the update stopped: {problem}. Fix the problem, then repeat the command "
                        "to continue"
                    )
                time.sleep(POLL_INTERVAL_S)
    except KeyboardInterrupt:
        raise Interrupted(
            "the update continues in the background: follow it in the web UI, or cancel it with "
            "`vmpool pool update --end`"
        ) from None
    with open_client(target) as client:
        versions = sorted(
            {version for machine in fetch_machines(client) for version in machine.versions}
        )
    terminal.print_json({"versions": versions, "updated": True})
    terminal.print_text(f"The update has ended: machines have {' and '.join(versions)}.", "green")
    terminal.print_text("Run `vmpool validate` to test the pool with the new version.")


def _poll_update(meter: Meter, client: PoolClient) -> dict[str, str]:
    """Return the pool's `software_update` field, which is empty once the update has ended.

    Until then, the share of updated machines and the current step are reported to `meter`.
    """
    (pool,) = client.call("pool.get_all_records").values()
    update = dict(pool["software_update"])
    if "version" not in update:  # A check for package updates may have followed.
        return {}
    done = [machine.is_at_version(update["version"]) for machine in fetch_machines(client)]
    meter(sum(done) / len(done), update.get("step", ""))
    return update
