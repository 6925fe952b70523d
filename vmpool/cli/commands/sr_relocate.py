"""`vmpool sr relocate`: gives an SR a new server address or path."""

from typing import Annotated

import typer

from shared.storage.drivers.ceph import KEY_SECRET, MONITORS, POOL
from shared.storage.drivers.directory import LOCATION
from shared.storage.luns import CHAP_SECRET, PORTAL_LIST, TARGET, TARGET_IQN
from vmpool.cli.commands.sr import SrName
from vmpool.cli.commands.sr_create import read_secrets
from vmpool.client.confirmation import confirm
from vmpool.client.errors import UsageError
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, YesFlag, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.sr_connections import STALE_COPY_WARNING, relocate_sr


def relocate(
    context: typer.Context,
    sr: SrName,
    location: Annotated[
        str,
        typer.Argument(
            metavar="LOCATION",
            help="SERVER:/PATH, a directory, or iSCSI portals or Ceph monitors as HOST[:PORT],...",
        ),
    ],
    *,
    target: Annotated[str, typer.Option(metavar="IQN", help="New name of the iSCSI target.")] = "",
    ceph_pool: Annotated[str, typer.Option(metavar="POOL", help="New name of the Ceph pool.")] = "",
    allow_missing: Annotated[
        bool, typer.Option("--allow-missing", help="Accept missing or incomplete images.")
    ] = False,
    allow_older: Annotated[
        bool,
        typer.Option(
            "--allow-older", help="Use an older copy, which `sr accept-rollback` unblocks."
        ),
    ] = False,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Give an SR a new server address or path on all hosts. No data is copied.

    Shut down or suspend its VMs first. A CHAP password or Ceph key is read from standard input.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "SR", sr)
        pbds = client.call("SR.get_PBDs", ref)
        old = client.call("PBD.get_device_config", pbds[0]) if pbds else {}
        names = {key: value for key, value in ((TARGET_IQN, target), (POOL, ceph_pool)) if value}
        if not names.keys() <= old.keys():
            raise UsageError("--target needs an iSCSI SR, and --ceph-pool needs a Ceph SR")
        confirm(STALE_COPY_WARNING, is_confirmed=yes)
        config = {LOCATION: location}
        if address := next((key for key in (TARGET, MONITORS) if key in old), None):
            kept = {
                key: old[key] for key in old if key not in {CHAP_SECRET, KEY_SECRET, PORTAL_LIST}
            }
            config = kept | names | {address: location} | read_secrets(old)
        relocate_sr(
            client,
            terminal,
            ref,
            config=config,
            allow_missing=allow_missing,
            allow_older=allow_older,
        )
