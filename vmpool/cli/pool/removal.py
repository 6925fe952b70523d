"""`vmpool host remove`: permanently removes a running or dead machine from the pool."""

import time
from collections.abc import Mapping
from typing import Annotated

import typer

from vmpool.client.confirmation import confirm
from vmpool.client.errors import ApiError, NotFound, OperationError, UsageError
from vmpool.client.local_disks import fetch_losses, ids_of, list_copies, list_losses
from vmpool.client.options import JsonFlag, YesFlag, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import PoolClient
from vmpool.client.retry import LEASE_WAIT_TIMEOUT_S, POLL_INTERVAL_S


def remove(
    context: typer.Context,
    host: Annotated[str, typer.Argument(metavar="HOST", help="Name or UUID of the machine.")],
    *,
    dead: Annotated[
        str,
        typer.Option(
            metavar="REASON",
            help="Declare that the machine is permanently powered off, and state how you "
            "verified that. Its VMs become Halted, and can be started elsewhere.",
        ),
    ] = "",
    abandon_disks: Annotated[
        bool,
        typer.Option(
            "--abandon-disks",
            help="Move only the running VMs. The pool loses everything else on the machine's "
            "local storage.",
        ),
    ] = False,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Permanently remove a machine: evacuate its VMs, revoke its keys, and forget the host.

    VMs, templates and disks on its local storage move to other hosts. The command first shows the
    amount and everything that the pool would lose, and asks for confirmation.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        machines = client.call("pool.get_machines", *client.call("pool.get_all"))
        found = client.call("host.get_all_records").items()
        uuid, name = find_machine(machines, {x["uuid"]: x["name_label"] for _, x in found}, host)
        is_master = name in client.call("pool.get_masters")
        ref = next((ref for ref, record in found if record["uuid"] == uuid), "")
        is_down = bool(dead or not ref or not _is_live(client, ref))
        move_disks = "none" if is_down else "running" if abandon_disks else "all"
        if (warning := machines[uuid].get("warning")) and not machines[uuid].get("needed"):
            terminal.print_note(warning, "yellow")
        arguments = _confirm_removal(client, ref, move_disks, is_confirmed=yes) if ref else ()
        if ref and dead:
            declare_dead(client, ref, name, dead)
        request = ("pool.eject", *arguments) if ref else ("pool.eject_machine", uuid)
        run_command_task(client, terminal, *request, label=f"Removing {name}")
    terminal.print_text(f"{name} is no longer in the pool.")
    terminal.print_text("To finish, run `apt-get purge vmpool` on that machine.")
    terminal.print_json({"uuid": uuid, "name": name, "was_master": is_master})


def _is_live(client: PoolClient, host: str) -> bool:
    return bool(client.call("host_metrics.get_live", client.call("host.get_metrics", host)))


def _confirm_removal(
    client: PoolClient, host: str, move_disks: str, *, is_confirmed: bool
) -> tuple[str, str, list[str]]:
    """Ask for confirmation if disks would move or be lost, and return the arguments of pool.eject."""
    losses = fetch_losses(client, "pool.eject", host, move_disks)
    copies = client.call("host.preview_evacuation", host, move_disks)
    if parts := [x for x in (list_copies(client, copies), list_losses(losses)) if x]:
        confirm(" ".join(parts), is_confirmed=is_confirmed)
    return host, move_disks, ids_of(losses)


def find_machine(
    machines: Mapping[str, Mapping[str, str]], labels: Mapping[str, str], wanted: str
) -> tuple[str, str]:
    """Return the UUID and the name of the machine with this name, name label or UUID.

    Args:
        machines: The result of `pool.get_machines`. A machine's name is fixed when it joins.
        labels: The name label of each host, by UUID. `vmpool host list` shows the labels.

    Raises:
        NotFound: No machine matches.
        UsageError: Several machines or hosts match.
    """
    matches = {uuid for uuid, machine in machines.items() if wanted in {uuid, machine["name"]}}
    matches |= {uuid for uuid, label in labels.items() if label == wanted}
    if wanted in machines:
        matches = {wanted}
    if len(matches) > 1:
        raise UsageError(
            f"several machines are named {wanted}: use one of the UUIDs "
            f"{', '.join(sorted(matches))}"
        )
    for uuid in matches & machines.keys():
        return uuid, machines[uuid]["name"]
    raise NotFound(
        f"the pool has no machine {wanted} that joined with a token; use `vmpool host forget` to "
        "remove other hosts"
    )


def declare_dead(client: PoolClient, host: str, name: str, reason: str) -> None:
    """Declare a host dead, retrying until its lease has expired.

    Raises:
        OperationError: The host still responds.
        ApiError: The host is still live after `LEASE_WAIT_TIMEOUT_S`, or the pool refuses for
            another reason.
    """
    deadline = time.monotonic() + LEASE_WAIT_TIMEOUT_S
    while True:
        try:
            client.call("host.declare_dead", host, reason)
        except ApiError as error:
            if error.code != "HOST_IS_LIVE" or time.monotonic() > deadline:
                raise
            if _host_responds(client, host):
                raise OperationError(
                    f"{name} is not powered off: it still responds. Omit --dead to evacuate its "
                    "VMs and then remove it"
                ) from error
            time.sleep(POLL_INTERVAL_S)
        else:
            return


def _host_responds(client: PoolClient, host: str) -> bool:
    try:
        client.call("host.get_server_certificate", host)
    except ApiError as error:
        if error.code != "CANNOT_CONTACT_HOST":
            raise
        return False
    return True
