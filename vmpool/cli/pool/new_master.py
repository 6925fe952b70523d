"""The steps of `vmpool pool restore` and `recover` in which one master replaces the others."""

import socket
import tarfile
import time
from typing import TYPE_CHECKING, Final

import typer

from vmpool.cli.pool.bridge import offer_bridge
from vmpool.cli.pool.removal import declare_dead
from vmpool.cli.pool.restore_report import Entries, await_report
from vmpool.client.confirmation import confirm
from vmpool.client.errors import ClientError, OperationError
from vmpool.client.options import pool_session
from vmpool.client.output.render import Terminal
from vmpool.machine.system.privileges import as_root

if TYPE_CHECKING:
    from vmpool.machine.config.plan import Plan

LEADER_TIMEOUT_S: Final = 120.0
RETRY_DELAY_S: Final = 1.0


def install_master(
    archive: tarfile.TarFile, *, name: str, address: str, bridge: bool | None, is_confirmed: bool
) -> Plan:
    """Ask for confirmation, and install this machine as the only master of a backup's pool.

    Returns:
        The plan without the former masters.
    """
    from vmpool.machine.config.machine_files import Identity
    from vmpool.machine.config.plan import Machine
    from vmpool.machine.joining.membership import create_pool
    from vmpool.machine.joining.restored_pool import read_saved_pool, without_masters
    from vmpool.machine.system.addresses import ROUTE_PROBE_ADDRESS, address_towards
    from vmpool.machine.system.services import has_systemd

    with as_root():
        saved, identity = read_saved_pool(archive), Identity.new()
        machine = Machine(
            name=name or socket.gethostname(),
            address=address or address_towards(ROUTE_PROBE_ADDRESS),
            host_key=identity.host.public,
            master_key=identity.master.public,
        )
        confirm(
            f"This machine replaces the masters {', '.join(x.name for x in saved.plan.master_machines)}"
            ", which are removed from the pool. They must be permanently powered off, with their "
            "guests. Otherwise VMs may run twice (split brain).",
            is_confirmed=is_confirmed,
        )
        plan = without_masters(saved.plan)
        create_pool(plan, machine, identity, settings=saved.settings, files=saved.files)
    offer_bridge(machine.address, is_wanted=bridge)
    if not has_systemd():
        raise OperationError(
            "this machine is now a master, but has no systemd: keep `vmpool pool run` running, and "
            "repeat this command"
        )
    return plan


def finish_replacement(context: typer.Context, terminal: Terminal, plan: Plan) -> Entries | None:
    """Remove the masters that `plan` lists as replaced, and print and return the report.

    This does not wait for the other hosts, which may be lost too.
    """
    _remove_former_masters(context, terminal, {x.uuid for x in plan.machines if x.replaced_at_s})
    entries = await_report(context, terminal, timeout_s=0.0)
    if plan.masters > 1:
        terminal.print_text("The next two machines that join become masters: `vmpool pool token`.")
    return entries


def _remove_former_masters(context: typer.Context, terminal: Terminal, former: set[str]) -> None:
    """Remove the hosts with these UUIDs from the restored pool, once it has a leader."""
    deadline = time.monotonic() + LEADER_TIMEOUT_S
    terminal.print_text("Removing the former masters.", "dim")
    while True:
        try:
            with pool_session(context) as client:
                hosts = client.call("host.get_all_records")
                lost = {ref: x["name_label"] for ref, x in hosts.items() if x["uuid"] in former}
                for ref, name in lost.items():
                    declare_dead(client, ref, name, "replaced as a master, and confirmed to be off")
                for ref in lost:
                    client.call("host.destroy", ref)
        except ClientError as error:
            if time.monotonic() > deadline:
                raise OperationError(
                    f"the pool is restored, but its former masters were not removed: {error}. Run "
                    f"`vmpool host declare-dead` and `vmpool host forget` for {', '.join(former)}"
                ) from error
            time.sleep(RETRY_DELAY_S)
        else:
            return
