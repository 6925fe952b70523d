"""`vmpool pool storage`: switches the pool to other shared storage for new disks."""

from typing import TYPE_CHECKING, Annotated, Any

import typer

from shared.storage.drivers.directory import LOCATION, share_config
from shared.storage.sr_types import FILE, ISO, NFS
from vmpool.cli.pool.options import AllowLocalDiskFlag
from vmpool.client.confirmation import confirm
from vmpool.client.errors import OperationError
from vmpool.client.options import JsonFlag, YesFlag, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.output.tasks import run_command_task
from vmpool.client.output.views import lost_hosts
from vmpool.client.pool_client import PoolClient
from vmpool.client.sr_connections import STALE_COPY_WARNING, relocate_sr
from vmpool.machine.system.privileges import as_root

if TYPE_CHECKING:
    from vmpool.machine.config.plan import Plan


def storage(
    context: typer.Context,
    location: Annotated[
        str,
        typer.Argument(
            metavar="SERVER:/PATH|DIR",
            help="An NFS share, which each machine mounts automatically, or a directory that "
            "is already mounted on all machines.",
        ),
    ],
    *,
    allow_local_disk: AllowLocalDiskFlag = False,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Change the shared storage for the disks of new VMs. Run this on a master.

    Existing disks are not moved. If the location already holds one of the pool's SRs, that SR is
    relocated as with `vmpool sr relocate`.
    """
    from vmpool.machine.joining.membership import change_storage, prepare_storage_change
    from vmpool.machine.system.storage import read_sr_uuid

    with as_root():
        plan = prepare_storage_change(location, allow_local=allow_local_disk)
        sr_uuid = read_sr_uuid(location)
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        if moved := _confirm_relocation(client, plan, sr_uuid, yes=yes):
            config = {LOCATION: plan.share or f"{plan.shared_directory}/storage"}
            relocate_sr(client, terminal, moved, config=config)
            return
        disks = _ensure_sr(client, terminal, plan, "storage", location)
        _ensure_sr(client, terminal, plan, "iso", f"ISOs in {location}")
        (pool,) = client.call("pool.get_all")
        client.call("pool.set_default_SR", pool, disks)
        name = client.call("SR.get_name_label", disks)
    with as_root():
        change_storage(location)
    terminal.print_text(
        f"{name} is now the default SR for new disks on all hosts. `vmpool status` shows any host "
        "that cannot use it."
    )
    terminal.print_text(
        "Existing disks were not moved. To move one while its VM runs, use `vmpool vdi migrate "
        f"DISK --sr '{name}'`."
    )
    terminal.print_json({"ref": disks, "name_label": name})


def _confirm_relocation(client: PoolClient, plan: Plan, sr_uuid: str, *, yes: bool) -> str:
    """Return the SR with this UUID if the pool knows it elsewhere, or else "".

    Raises:
        OperationError: The relocation was not confirmed.
    """
    for ref, sr in client.call("SR.get_all_records").items():
        if sr["uuid"] != sr_uuid or not sr["PBDs"]:
            continue
        old = client.call("PBD.get_device_config", sr["PBDs"][0])
        if old.get(LOCATION) == f"{plan.shared_directory}/storage":
            continue
        warning = f"This storage holds {sr['name_label']}, which will be relocated."
        confirm(f"{warning} {STALE_COPY_WARNING}", is_confirmed=yes)
        return str(ref)
    return ""


def _ensure_sr(
    client: PoolClient, terminal: Terminal, plan: Plan, subdirectory: str, name: str
) -> str:
    """Return the SR in a subdirectory of the shared storage, creating it if necessary.

    A new SR is shared and has the name `name`. It is an ISO library for the subdirectory "iso", and
    otherwise an NFS SR if the plan has a share, or else a file SR. A live host creates it,
    preferably one that responds.

    Raises:
        OperationError: The SR has to be created, but no host is live.
    """
    location = f"{plan.shared_directory}/{subdirectory}"
    for pbd in client.call("PBD.get_all_records").values():
        if pbd["device_config"].get(LOCATION) == location:
            return str(pbd["SR"])
    hosts = client.call("host.get_all_records")
    lost = lost_hosts(hosts, client.call("host_metrics.get_all_records"))
    live = [host for host in hosts if host not in lost]
    host = min(live, key=lambda host: bool(hosts[host].get("conditions")), default=None)
    if host is None:
        raise OperationError("no host is live: repeat the command when one is")
    config = share_config(plan.share, location) if plan.share else {LOCATION: location}
    kinds = (ISO, "iso") if subdirectory == "iso" else (NFS if plan.share else FILE, "user")
    arguments: tuple[Any, ...] = (config, "0", name, "", *kinds, True, {})
    result = run_command_task(
        client, terminal, "SR.create", host, *arguments, label=f"Creating {name}"
    )
    assert result is not None
    return result.value
