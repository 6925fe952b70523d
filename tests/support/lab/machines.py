"""Lab machines for processes that write to /etc and /var. Requires root.

Each machine has its own network namespace and address, and private copies of these directories.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from deploy.lab import network as wires
from deploy.lab.network import LabNetwork
from shared.process.programs import die_with_parent
from tests.support.blocking_calls import detector
from tests.support.failure_logs import (
    LOG_LINES,
    register_logs,
    release_logs,
    tails_of,
)
from tests.support.lab.networks import own_network
from tests.support.pool import kill_processes_naming

SERVICES: Final = ("nats", "master", "agent", "machine")
PRIVATE_DIRECTORIES: Final = ("etc", "var/lib", "var/log")
# The state of the test machine's systemd and NetworkManager does not apply to a lab machine's
# network.
HIDDEN_DIRECTORIES: Final = ("run/systemd", "run/NetworkManager", "run/network")
# $1 is the machine's directory, and the other arguments are a command. /sys is mounted again
# because it shows the interfaces of the network namespace that mounted it.
INSIDE: Final = "; ".join(
    (
        "mount -t sysfs sysfs /sys",
        *(f'mount --bind "$1/{name}" /{name}' for name in PRIVATE_DIRECTORIES),
        *(f"[ ! -d /{name} ] || mount -t tmpfs tmpfs /{name}" for name in HIDDEN_DIRECTORIES),
        'shift; exec "$@"',
    )
)
# The longest command is `pool update`, which takes two minutes per machine beside other pools.
COMMAND_TIMEOUT_S: Final = 1_200.0


class CleanMachine:
    """A machine that is not yet in a pool, and runs vmpool from this virtual environment."""

    program = f"{sys.prefix}/bin/vmpool"
    # Additional environment variables for the processes that `start` runs.
    environment: Mapping[str, str] = {}

    def __init__(self, directory: Path, network: LabNetwork, number: int) -> None:
        self.name = f"n{number}"
        self.directory = directory / self.name
        self.address = network.address(number)
        self.fabric = directory / "fabric"
        self._netns = network.netns_path(number)
        self._cable = network.cable(number)
        self.network = network
        self._started: list[subprocess.Popen[bytes]] = []
        self.prepare()

    def prepare(self) -> None:
        """Create the machine's private directories."""
        for name in PRIVATE_DIRECTORIES:
            (self.directory / name).mkdir(parents=True)
        subprocess.run(["cp", "-a", "/etc/.", str(self.directory / "etc")], check=True)
        subprocess.run(["rm", "-rf", str(self.directory / "etc/vmpool")], check=True)

    def argv(self, *command: str) -> list[str]:
        """Return the command line that runs a command on this machine."""
        return ["nsenter", f"--net={self._netns}", *self.inside(*command)]

    def inside(self, *command: str) -> list[str]:
        """Return the command line that runs a command with the machine's private directories.

        Unlike `argv`, it does not enter the machine's network namespace.
        """
        return ["unshare", "--mount", "sh", "-ec", INSIDE, "sh", str(self.directory), *command]

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run `vmpool`, and return the result without checking its exit code."""
        return _run(self.argv(self.program, *arguments))

    def vmpool(self, *arguments: str) -> str:
        """Run `vmpool`, assert that it succeeds, and return its output."""
        return self.command(self.program, *arguments)

    def command(self, *command: str) -> str:
        """Run a command, assert that it succeeds, and return its output."""
        done = _run(self.argv(*command))
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def start(self, *arguments: str) -> None:
        """Start `vmpool` in the background, with a simulated hypervisor."""
        uri = f"simulated:{self.fabric}?host={self.name}&networks=real"
        paths = (str(Path(detector.__file__).parent), os.environ.get("PYTHONPATH"))
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, paths))}
        with (self.directory / "output").open("ab") as output:
            process = subprocess.Popen(
                self.argv(self.program, *arguments),
                env={**environment, **self.environment, "VMPOOL_AGENT_HYPERVISOR_URI": uri},
                stdout=output,
                stderr=output,
                preexec_fn=die_with_parent,
            )
        self._started.append(process)

    def add_interfaces(self, *names: str) -> None:
        """Add NICs with these names, connected to the same network."""
        for name in names:
            cable = f"{self._cable}{name[-1]}"
            peer = ("type", "veth", "peer", "name", name, "netns", self._netns.name)
            subprocess.run(["ip", "link", "add", cable, *peer], check=True)
            bridge = ("master", self.network.bridge, "up")
            subprocess.run(["ip", "link", "set", cable, *bridge], check=True)
            self.command("ip", "link", "set", name, "up")

    def set_cable(self, *, is_plugged: bool) -> None:
        """Plug in or unplug the machine's network cable."""
        state = "up" if is_plugged else "down"
        subprocess.run(["ip", "link", "set", self._cable, state], check=True)

    def set_port(self, *, is_forwarding: bool) -> None:
        """Unblock or block the machine's switch port. The link stays up."""
        state = "3" if is_forwarding else "0"  # BR_STATE_FORWARDING, BR_STATE_DISABLED
        subprocess.run(["bridge", "link", "set", "dev", self._cable, "state", state], check=True)

    def pids(self, pattern: str = "") -> list[int]:
        """Return the IDs of the machine's processes whose command line contains `pattern`.

        Arguments in a command line are separated by NUL characters.
        """
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # The process has exited.
                if self._runs(process) and pattern.encode() in (process / "cmdline").read_bytes():
                    found.append(int(process.name))
        return sorted(found)

    def _runs(self, process: Path) -> bool:
        """Return whether the process with this directory in /proc belongs to the machine."""
        return (process / "ns/net").samefile(self._netns)

    def in_network(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a program of the test machine in this machine's network namespace.

        Debian 12's `nft` crashes on the sets of Debian 13's, so run an installed machine's own.
        """
        return _run(["nsenter", f"--net={self._netns}", *command])

    def bytes_sent(self) -> int:
        """Return the number of bytes that the machine has sent on its first NIC."""
        return int(Path(f"/sys/class/net/{self._cable}/statistics/rx_bytes").read_text())

    def bytes_received(self) -> int:
        """Return the number of bytes that the machine has received on its first NIC."""
        return int(Path(f"/sys/class/net/{self._cable}/statistics/tx_bytes").read_text())

    def mounts(self) -> str:
        """Return /proc/mounts of the most recently started process."""
        return Path(f"/proc/{self._started[-1].pid}/mounts").read_text()

    def logs(self) -> str:
        """Return the end of each service's log, from its file or from the journal."""
        logs = self.directory / "var/log"
        text = tails_of([self.directory / "output", *sorted(logs.glob("vmpool/*.log"))])
        if (logs / "journal").exists() and shutil.which("journalctl"):
            read = ["journalctl", f"--directory={logs}/journal", f"--lines={LOG_LINES}"]
            text += "".join(_run([*read, f"--unit=vmpool-{x}"]).stdout for x in SERVICES)
        return text

    def stop(self) -> None:
        """Kill the processes that `start` has launched, to simulate a power failure."""
        for process in self._started:
            process.kill()
            process.wait()

    def shut_down(self) -> None:
        """Stop all started processes with SIGTERM, as systemd does."""
        for process in self._started:
            process.terminate()
            process.wait(COMMAND_TIMEOUT_S)

    def remove(self) -> None:
        """Undo the changes that `prepare` has made outside the machine's directory."""


def _run(argv: list[str]) -> subprocess.CompletedProcess[str]:
    # Avoid the current directory, where `make run` may have left a pool's data.
    return subprocess.run(
        argv, capture_output=True, text=True, check=False, timeout=COMMAND_TIMEOUT_S, cwd="/"
    )


@contextmanager
def clean_machines[M: "CleanMachine"](
    directory: Path,
    name: str,
    count: int,
    make: Callable[[Path, LabNetwork, int], M],
) -> Iterator[list[M]]:
    """Yield `count` machines on a new lab network, and remove them afterwards.

    Args:
        name: The prefix of the network's name.
        make: The machine class, or another factory.
    """
    network = own_network(name)
    wires.assert_subnet_free(network)
    wires.connect_bridge(network, directory)
    machines = []
    try:
        for number in range(1, count + 1):
            wires.connect_host(network, number)
            machines.append(make(directory, network, number))
            register_logs(machines[-1].directory, machines[-1].logs)
        yield machines
    finally:
        for machine in machines:
            release_logs(machine.logs)
        for machine in machines:
            machine.stop()
        kill_processes_naming(directory)
        for machine in machines:
            machine.remove()
        for number in range(1, count + 1):
            wires.disconnect_host(network, number)
        wires.disconnect_bridge(network)
