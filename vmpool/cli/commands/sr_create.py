"""`vmpool sr create` and `set-password`: add a SAN, an NFS server or a Ceph cluster to the pool."""

from dataclasses import dataclass, replace
from typing import Annotated, Any

import typer
from rich.table import Table
from rich.text import Text

from shared.storage.drivers.ceph import KEY, MONITORS, POOL, USER
from shared.storage.drivers.directory import LOCATION
from shared.storage.luns import (
    CHAP_PASSWORD,
    CHAP_USER,
    CLEAR_KEYS,
    ERASE,
    SCSI_ID,
    TARGET,
    TARGET_IQN,
)
from shared.storage.sr_types import LVM_HBA, LVM_ISCSI, NFS, RBD
from shared.xenapi.lun_uses import LunUse
from vmpool.cli.commands.sr import SrName
from vmpool.client.errors import ApiError, OperationError, UsageError
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.advice import explain
from vmpool.client.output.render import Terminal, read_secret, table
from vmpool.client.output.sizes import format_size
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import PoolClient
from vmpool.client.sr_connections import connect_hosts, live_hosts

Record = dict[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Request:
    """The SR to add, and the host through which it is added."""

    name: str
    type: str
    config: dict[str, str]
    host: str = ""


def _option(metavar: str, text: str) -> Any:
    return typer.Option(metavar=metavar, help=text, show_default=False)


def create(
    context: typer.Context,
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the SR.")],
    *,
    iscsi: Annotated[str, _option("PORTALS", "iSCSI portals, as HOST[:PORT],...")] = "",
    hba: Annotated[bool, typer.Option("--hba", help="Use a Fibre Channel or SAS LUN.")] = False,
    nfs: Annotated[str, _option("SERVER:/PATH", "Use an NFS share.")] = "",
    ceph: Annotated[str, _option("MONITORS", "Ceph monitors, as HOST[:PORT],...")] = "",
    ceph_pool: Annotated[str, _option("POOL", "The Ceph pool.")] = "",
    ceph_user: Annotated[str, _option("NAME", "Ceph user. Reads the key from stdin.")] = "",
    target: Annotated[str, _option("IQN", "iSCSI target, or * for all targets.")] = "",
    lun: Annotated[str, _option("SCSI_ID", "The LUN. Without it, the LUNs are listed.")] = "",
    chap_user: Annotated[str, _option("NAME", "CHAP user. Reads the password from stdin.")] = "",
    erase: Annotated[str, _option("SCSI_ID", "Use this LUN, and destroy the data on it.")] = "",
    attach: Annotated[bool, typer.Option("--attach", help="Attach an existing SR.")] = False,
    clear_keys: Annotated[
        bool, typer.Option("--clear-keys", help="With --attach: fence the SR's previous pool.")
    ] = False,
    host: Annotated[str, _option("HOST", "The host that inspects the storage.")] = "",
    as_json: JsonFlag = False,
) -> None:
    """Create a shared SR on a SAN, an NFS share or a Ceph pool, and connect all hosts.

    Before you attach an existing SR, make sure that no other pool uses it.
    """
    terminal = Terminal(is_json=as_json)
    config = {LOCATION: nfs, TARGET: iscsi, TARGET_IQN: target, SCSI_ID: lun or erase}
    config |= {CHAP_USER: chap_user, ERASE: erase, CLEAR_KEYS: "true" if clear_keys else ""}
    config |= {MONITORS: ceph, POOL: ceph_pool, USER: ceph_user.removeprefix("client.")}
    request = _request(name, {key: x for key, x in config.items() if x}, hba=hba, attach=attach)
    with pool_session(context) as client:
        request = replace(
            request,
            config=request.config | read_secrets(request.config),
            host=find(client, "host", host) if host else _any_host(client),
        )
        found: Record = {"configuration": request.config, "extra_info": {}}
        if not ceph:  # SR.create itself refuses a Ceph pool that holds an SR.
            found = _probe(client, terminal, request, needs_lun=not nfs)
        request = replace(request, config=found["configuration"])
        sr = (_attach if attach else _create)(client, terminal, request, found)
        failures = connect_hosts(client, terminal, sr)
        uuid = client.call("SR.get_uuid", sr)
    terminal.print_json({"ref": sr, "uuid": uuid, "failed_hosts": failures})
    terminal.print_text(f"{'Attached' if attach else 'Created'} the SR {name}.", "green")
    for host_name, reason in failures.items():
        terminal.print_note(f"{host_name} cannot use {name}: {reason}", "yellow")


def _request(name: str, config: dict[str, str], *, hba: bool, attach: bool) -> _Request:
    """Return the request for the given options, or raise UsageError if they conflict."""
    keys = config.keys()
    types = {LVM_ISCSI: TARGET in keys, LVM_HBA: hba, NFS: LOCATION in keys, RBD: MONITORS in keys}
    chosen = [each for each, is_chosen in types.items() if is_chosen]
    if len(chosen) != 1:
        raise UsageError("give one of --iscsi, --hba, --nfs and --ceph")
    if (keys & {TARGET_IQN, CHAP_USER} and TARGET not in keys) or (
        keys & {LOCATION, MONITORS} and keys & {SCSI_ID, CLEAR_KEYS}
    ):
        raise UsageError(
            "--target and --chap-user need --iscsi; the options for LUNs exclude --nfs and --ceph"
        )
    if keys & {MONITORS, POOL, USER} and (attach or not keys >= {MONITORS, POOL}):
        raise UsageError("give --ceph and --ceph-pool together, and without --attach")
    if (attach and ERASE in keys) or (CLEAR_KEYS in keys and not attach):
        raise UsageError("--erase excludes --attach, and --clear-keys needs it")
    return _Request(name=name, type=chosen[0], config=config)


def set_password(context: typer.Context, sr: SrName, *, as_json: JsonFlag = False) -> None:
    """Enter an SR's CHAP password or Ceph key again, for example after a pool restore.

    The password is prompted for, or read from standard input. It is not tested. Hosts stay
    connected, and their VMs keep running.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "SR", sr)
        pbds = client.call("SR.get_PBDs", ref)
        configs = {pbd: client.call("PBD.get_device_config", pbd) for pbd in pbds}
        secrets = read_secrets(next(iter(configs.values()), {}))
        if not secrets:
            raise UsageError(f"{sr} has neither a CHAP user nor a Ceph user, so it has no password")
        if not all(secrets.values()):
            raise UsageError("the password is empty, so nothing was changed")
        # One call serves all hosts, unless their settings differ.
        for config, pbd in {frozenset(x.items()): pbd for pbd, x in configs.items()}.items():
            client.call("PBD.set_device_config", pbd, dict(config) | secrets, True)
    terminal.print_json({"ref": ref})
    terminal.print_text(f"The password of {sr} is stored. `vmpool sr plug` connects missing hosts.")


def read_secrets(config: dict[str, str]) -> dict[str, str]:
    """Return the entry with the password or key of the user in `config`, if it has one."""
    if CHAP_USER in config:
        return {CHAP_PASSWORD: read_secret(f"CHAP password of {config[CHAP_USER]}: ")}
    if USER in config:
        return {KEY: read_secret(f"Ceph key of client.{config[USER]}: ").strip()}
    return {}


def _any_host(client: PoolClient) -> str:
    """Return a live host, preferably one that responds and supports shared LUNs."""
    hosts = live_hosts(client)
    if not hosts:
        raise OperationError("the pool has no live host: check `vmpool status`")
    return min(hosts, key=lambda x: (bool(hosts[x]["conditions"]), not hosts[x]["multipathing"]))


def _probe(client: PoolClient, terminal: Terminal, request: _Request, *, needs_lun: bool) -> Record:
    """Return the probe result for the requested storage. A portal's only target is chosen.

    Raises:
        UsageError: The user must choose a target or a LUN, which have been listed.
    """

    def probe(config: dict[str, str]) -> list[Record]:
        return list(client.call("SR.probe_ext", request.host, config, request.type, {}))

    results = probe(request.config)
    if len(results) == 1 and not results[0]["complete"]:
        results = probe(results[0]["configuration"])
    if not results:
        raise OperationError(
            "the SAN offers no LUN to this host: allow the hosts' initiators on the SAN "
            "(`vmpool host-list params=name-label,iscsi-iqn` shows their iSCSI names)"
        )
    if results[0]["complete"] and (SCSI_ID in request.config or not needs_lun):
        return results[0]
    terminal.print_json(results)
    if not terminal.is_json:
        terminal.out.print((_lun_table if results[0]["complete"] else _target_table)(results))
    choice = "a LUN with --lun SCSI_ID" if results[0]["complete"] else "a target with --target IQN"
    raise UsageError(f"choose {choice}")


def _target_table(results: list[Record]) -> Table:
    listing = table("TARGET", "PORTALS")
    for result in results:
        iqn, portals = result["configuration"][TARGET_IQN], result["extra_info"]["portals"]
        listing.add_row(Text(iqn), Text(portals))
    return listing


def _lun_table(results: list[Record]) -> Table:
    listing = table("SCSI ID", "LUN", "SIZE", "VENDOR", "CONTENT", right=("LUN", "SIZE"))
    for lun in (result["extra_info"] for result in results):
        cells = (lun[SCSI_ID], lun["LUNid"], format_size(int(lun["size"])), lun["vendor"])
        style = "dim" if lun["use"] == LunUse.NONE else ""
        listing.add_row(*map(Text, (*cells, lun["content"])), style=style)
    return listing


def _create(client: PoolClient, terminal: Terminal, request: _Request, found: Record) -> str:
    """Create the SR, and return its reference. The pool refuses a LUN that must not be used."""
    lun, use = found["extra_info"], found["extra_info"].get("use", LunUse.ATTACH)
    if ERASE not in request.config and use == LunUse.ATTACH and found.get("sr"):
        raise OperationError("this storage already holds an SR: to use its disks, add --attach")
    if ERASE not in request.config and use == LunUse.ERASE:
        raise OperationError(
            f"the LUN holds {lun['content']}: to destroy this data, add --erase {lun[SCSI_ID]}"
        )
    arguments = (request.host, request.config, "0", request.name, "", request.type, "user", True)
    label = f"Creating {request.name}"
    result = run_command_task(client, terminal, "SR.create", *arguments, {}, label=label)
    assert result is not None
    if lun.get("persistent_reservations") == "false":
        terminal.print_note(
            "The LUN has no persistent reservations, so only a fence agent or an operator can "
            "fence a failed host from it. See docs/how-to/storage.md#san-iscsi-or-fibre-channel.",
            "yellow",
        )
    return result.value


def _attach(client: PoolClient, terminal: Terminal, request: _Request, found: Record) -> str:
    """Add the existing SR to the pool, and return its reference."""
    if not found.get("sr"):
        raise OperationError("this storage holds no SR that the pool can attach")
    uuid, name = found["sr"]["uuid"], request.name
    arguments = (request.host, request.config, uuid, name, request.type, True)
    try:
        run_command_task(client, terminal, "SR.reattach", *arguments, label=f"Attaching {name}")
    except ApiError as error:
        if CLEAR_KEYS in explain(error):
            raise OperationError(
                "the LUN has the reservation keys of another pool or cluster: make sure that its "
                "hosts no longer use the LUN, and add --clear-keys"
            ) from error
        raise
    return str(client.call("SR.get_by_uuid", uuid))
