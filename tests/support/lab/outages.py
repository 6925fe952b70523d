"""Transient network and machine faults for installed machines. Each lasts for a `with` block."""

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from tests.support.lab.machines import CleanMachine
from tests.support.pool import until

METRICS_PORT: Final = 22100
# Agents need this environment for `holds_lease`.
METRICS_ENVIRONMENT: Final[Mapping[str, str]] = {"VMPOOL_AGENT_METRICS_PORT": str(METRICS_PORT)}
# Bash starts much faster than Python, which matters because tests poll with it.
FETCH_METRICS: Final = (
    f"exec 3<>/dev/tcp/127.0.0.1/{METRICS_PORT};"
    r" printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3; cat <&3"
)
RECONNECT_TIMEOUT_S: Final = 180.0
# Longer than a lease, so that a lease from before the outage does not count as a renewal.
STABLE_S: Final = 5.0
DROP_RULES: Final = """
table inet packet_loss {{
    chain input {{
        type filter hook input priority 0
        iifname != lo {match} numgen random mod 100 < {percent} drop
    }}
}}
"""

Outage = Callable[[Sequence[CleanMachine]], AbstractContextManager[None]]


@contextmanager
def blocked_port(machines: Sequence[CleanMachine]) -> Iterator[None]:
    """Drop all frames at the machines' switch ports, as spanning tree does. The links stay up."""
    with ExitStack() as undo:
        for machine in machines:
            machine.set_port(is_forwarding=False)
            undo.callback(machine.set_port, is_forwarding=True)
        yield


@contextmanager
def link_down(machines: Sequence[CleanMachine]) -> Iterator[None]:
    """Take the machines' links down, as a switch does when it restarts."""
    with ExitStack() as undo:
        for machine in machines:
            machine.set_cable(is_plugged=False)
            undo.callback(machine.set_cable, is_plugged=True)
        yield


@contextmanager
def stall(machines: Sequence[CleanMachine]) -> Iterator[None]:
    """Stop all processes of the machines, including real guests. Their clocks keep running."""
    with ExitStack() as undo:
        for pid in [pid for machine in machines for pid in machine.pids()]:
            undo.callback(_send_signal, pid, signal.SIGCONT)
            _send_signal(pid, signal.SIGSTOP)
        yield


def _send_signal(pid: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, number)


@contextmanager
def packet_loss(
    machines: Sequence[CleanMachine], victim: CleanMachine, *, percent: int
) -> Iterator[None]:
    """Drop `percent` of the packets between `victim` and the other `machines`, in each direction."""
    # Drop the packets at the receiver, because the sender's TCP stack would be notified of a drop
    # by its own firewall.
    with ExitStack() as undo:
        for machine in machines:
            match = "" if machine is victim else f"ip saddr {victim.address}"
            machine.command("nft", DROP_RULES.format(match=match, percent=percent))
            undo.callback(machine.command, "nft", "delete table inet packet_loss")
        yield


@contextmanager
def own_file_system(directory: Path) -> Iterator[None]:
    """Create `directory` and mount a new file system on it, which `frozen_storage` can freeze."""
    image = directory.with_suffix(".img")
    directory.mkdir(parents=True)
    subprocess.run(["truncate", "--size=20G", image], check=True)
    subprocess.run(["mkfs.ext4", "-q", image], check=True)
    subprocess.run(["mount", "-o", "loop", image, directory], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


@contextmanager
def frozen_storage(directory: Path) -> Iterator[None]:
    """Block all writes to a file system, like a hard NFS mount whose server is unreachable."""
    assert directory.is_mount(), "this would freeze a file system of the test machine"
    subprocess.run(["fsfreeze", "--freeze", directory], check=True)
    try:
        yield
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", directory], check=True)


def holds_lease(machine: CleanMachine) -> bool:
    """Return whether the machine's agent reports a valid lease."""
    metrics = machine.in_network("timeout", "5", "bash", "-ec", FETCH_METRICS).stdout
    return "vmpool_agent_lease_valid 1.0" in metrics.splitlines()


def wait_for_leases(machines: Sequence[CleanMachine]) -> float:
    """Wait until all hosts have held leases for `STABLE_S`, and return the seconds until then.

    The result does not include `STABLE_S`.
    """
    began = last_missing = time.monotonic()

    def is_stable() -> bool:
        nonlocal last_missing
        if not all(holds_lease(machine) for machine in machines):
            last_missing = time.monotonic()
        return time.monotonic() - last_missing >= STABLE_S

    until(is_stable, what="all hosts hold leases", timeout_s=RECONNECT_TIMEOUT_S)
    return last_missing - began
