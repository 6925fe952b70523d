"""Connects the hosts to an SR that is new, or has a new location."""

import shlex
import time
from typing import Any, Final

from vmpool.client.errors import ApiError, OperationError
from vmpool.client.output.advice import explain
from vmpool.client.output.render import Terminal
from vmpool.client.output.tasks import run_command_task
from vmpool.client.output.views import lost_hosts
from vmpool.client.pool_client import PoolClient
from vmpool.client.tasks import follow_task, start_task

STALE_COPY_WARNING: Final = (
    "The pool refuses a stale copy at the new location, but cannot tell whether a copy is complete. "
    "If the data was copied, the last copy must have begun after the VMs had stopped, and have ended."
)
# A host that is not a master learns of new shared storage within a minute, and restarts its agent.
PLUG_TIMEOUT_S: Final = 120.0
PLUG_POLL_INTERVAL_S: Final = 0.5
# The wait for the other hosts, which connect in the background after SR.create.
CONNECT_TIMEOUT_S: Final = 120.0
CONNECT_POLL_INTERVAL_S: Final = 0.2


def relocate_sr(
    client: PoolClient,
    terminal: Terminal,
    sr: str,
    *,
    config: dict[str, str],
    allow_missing: bool = False,
    allow_older: bool = False,
) -> None:
    """Call SR.relocate, wait until the live hosts have plugged the SR, and print the result.

    Raises:
        OperationError: the SR has its new location, but a live host cannot use it.
    """
    name = client.call("SR.get_name_label", sr)
    label = f"Relocating {name}"
    # A leader with 0.3.0 lacks the last parameter.
    flags = (allow_missing, True) if allow_older else (allow_missing,)
    run_command_task(client, terminal, "SR.relocate", sr, config, *flags, label=label)
    terminal.print_text(f"{name} has its new location. Waiting for the hosts to connect.")
    deadline = time.monotonic() + PLUG_TIMEOUT_S
    while not _is_plugged(client, sr) and time.monotonic() < deadline:
        time.sleep(PLUG_POLL_INTERVAL_S)
    if failures := connect_hosts(client, terminal, sr):
        reasons = "; ".join(f"{host}: {reason}" for host, reason in failures.items())
        raise OperationError(f"{name} was relocated, but not all hosts can use it yet: {reasons}")
    terminal.print_json({"ref": sr, "name_label": name})
    terminal.print_text(f"All live hosts use {name} at its new location.", "green")
    if allow_older and (loss := client.call("SR.get_data_loss", sr)):
        terminal.print_note(
            f"{loss} Its disks are blocked until you run `vmpool sr accept-rollback {shlex.quote(name)}`."
        )


def _is_plugged(client: PoolClient, sr: str) -> bool:
    hosts = live_hosts(client)
    pbds = client.call("PBD.get_all_records_where", f'field "SR" = "{sr}"').values()
    return all(pbd["currently_attached"] for pbd in pbds if pbd["host"] in hosts)


def connect_hosts(client: PoolClient, terminal: Terminal, sr: str) -> dict[str, str]:
    """Connect the live hosts to an SR, and return the errors by the names of the hosts."""
    deadline = time.monotonic() + CONNECT_TIMEOUT_S
    while "plug" in client.call("SR.get_current_operations", sr).values():
        if time.monotonic() > deadline:
            break
        time.sleep(CONNECT_POLL_INTERVAL_S)
    hosts, failures = live_hosts(client), {}
    pbds = client.call("PBD.get_all_records_where", f'field "SR" = "{sr}"')
    tasks = {
        hosts[pbd["host"]]["name_label"]: start_task(client, "PBD.plug", ref)
        for ref, pbd in pbds.items()
        if pbd["host"] in hosts and not pbd["currently_attached"]
    }
    for name, task in tasks.items():
        try:
            follow_task(client, terminal, "PBD.plug", task, label=f"Connecting {name}")
        except ApiError as error:
            failures[name] = explain(error)
    return failures


def live_hosts(client: PoolClient) -> dict[str, dict[str, Any]]:
    """Return the records of the live hosts, by reference."""
    hosts = client.call("host.get_all_records")
    lost = lost_hosts(hosts, client.call("host_metrics.get_all_records"))
    return {ref: host for ref, host in hosts.items() if ref not in lost}
