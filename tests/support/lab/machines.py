"""Machines for programs that write to /etc and /var: each has an address, and these folders, for itself. Needs root."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, TypeVar

from deploy.lab import network as wires
from deploy.lab.network import LabNetwork
from shared.process.programs import die_with_parent
from tests.support.lab.networks import own_network
from tests.support.pool import kill_processes_naming

OWN: Final = ("etc", "var/lib", "var/log")
# What this machine's own systemd and NetworkManager say there is not about the other's network.
NOT_THERE: Final = ("run/systemd", "run/NetworkManager", "run/network")
# $1 is the machine's folder, the rest a command. /sys shows the interfaces of whoever mounts it.
INSIDE: Final = "; ".join(
    (
        "mount -t sysfs sysfs /sys",
        *(f'mount --bind "$1/{name}" /{name}' for name in OWN),
        *(f"[ ! -d /{name} ] || mount -t tmpfs tmpfs /{name}" for name in NOT_THERE),
        'shift; exec "$@"',
    )
)
COMMAND_S_MAX: Final = 400.0

M = TypeVar("M", bound="CleanMachine")


class CleanMachine:
    """A machine that is in no pool, with the programs of this project's environment."""

    program = f"{sys.prefix}/bin/vmpool"
    # Additional environment variables for the processes that `start` runs.
    environment: Mapping[str, str] = {}

    def __init__(self, folder: Path, network: LabNetwork, number: int) -> None:
        self.name = f"n{number}"
        self.folder = folder / self.name
        self.address = network.address(number)
        self.fabric = folder / "fabric"
        self._netns = network.netns_path(number)
        self._cable = network.cable(number)
        self.network = network
        self._started: list[subprocess.Popen[bytes]] = []
        self.prepare()

    def prepare(self) -> None:
        """Make its folders."""
        for name in OWN:
            (self.folder / name).mkdir(parents=True)
        subprocess.run(["cp", "-a", "/etc/.", str(self.folder / "etc")], check=True)
        subprocess.run(["rm", "-rf", str(self.folder / "etc/vmpool")], check=True)

    def argv(self, *command: str) -> list[str]:
        """The command line that runs a command on this machine."""
        return ["nsenter", f"--net={self._netns}", *self.inside(*command)]

    def inside(self, *command: str) -> list[str]:
        """The command line that runs a command with the machine's folders."""
        return ["unshare", "--mount", "sh", "-ec", INSIDE, "sh", str(self.folder), *command]

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run `vmpool` to its end."""
        return _finished(self.argv(self.program, *arguments))

    def vmpool(self, *arguments: str) -> str:
        """Run `vmpool` to its end, which must be a good one; give what it prints."""
        return self.command(self.program, *arguments)

    def command(self, *command: str) -> str:
        """Run a command to its end, which must be a good one; give what it prints."""
        done = _finished(self.argv(*command))
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def start(self, *arguments: str) -> None:
        """Keep `vmpool` running, with simulated guests."""
        uri = f"simulated:{self.fabric}?host={self.name}&networks=real"
        with (self.folder / "output").open("ab") as output:
            process = subprocess.Popen(
                self.argv(self.program, *arguments),
                env={**os.environ, **self.environment, "VMPOOL_AGENT_HYPERVISOR_URI": uri},
                stdout=output,
                stderr=output,
                preexec_fn=die_with_parent,
            )
        self._started.append(process)

    def add_interfaces(self, *names: str) -> None:
        """Give it more interfaces on the same network."""
        for name in names:
            cable = f"{self._cable}{name[-1]}"
            peer = ("type", "veth", "peer", "name", name, "netns", self._netns.name)
            subprocess.run(["ip", "link", "add", cable, *peer], check=True)
            bridge = ("master", self.network.bridge, "up")
            subprocess.run(["ip", "link", "set", cable, *bridge], check=True)
            self.command("ip", "link", "set", name, "up")

    def wire(self, *, is_plugged: bool) -> None:
        """Plug in its network cable, or pull it."""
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
        namespace, found = self._netns.stat(), []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # The process has exited.
                is_here = os.path.samestat((process / "ns/net").stat(), namespace)
                if is_here and pattern.encode() in (process / "cmdline").read_bytes():
                    found.append(int(process.name))
        return sorted(found)

    def in_network(self, *command: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run a program of the test machine in this machine's network namespace."""
        argv = ["nsenter", f"--net={self._netns}", *command]
        return subprocess.run(
            argv, input=stdin, capture_output=True, text=True, check=False, timeout=COMMAND_S_MAX
        )

    def bytes_sent(self) -> int:
        """Return how much it has sent to others."""
        return int(Path(f"/sys/class/net/{self._cable}/statistics/rx_bytes").read_text())

    def bytes_received(self) -> int:
        """Return how much others have sent to it."""
        return int(Path(f"/sys/class/net/{self._cable}/statistics/tx_bytes").read_text())

    def mounts(self) -> str:
        """Return what is mounted for the programs that run, as /proc/mounts has it."""
        return Path(f"/proc/{self._started[-1].pid}/mounts").read_text()

    def stop(self) -> None:
        """Kill everything that was started, as a power cut does."""
        for process in self._started:
            process.kill()
            process.wait()

    def shut_down(self) -> None:
        """End everything that was started, as systemd does."""
        for process in self._started:
            process.terminate()
            process.wait(COMMAND_S_MAX)

    def remove(self) -> None:
        """Undo what `prepare` has changed outside of the folder."""


def _finished(argv: list[str]) -> subprocess.CompletedProcess[str]:
    # Not in this folder, where a pool of `make run` may have left its data.
    return subprocess.run(
        argv, capture_output=True, text=True, check=False, timeout=COMMAND_S_MAX, cwd="/"
    )


@contextmanager
def clean_machines(
    folder: Path,
    name: str,
    count: int,
    make: Callable[[Path, LabNetwork, int], M],
) -> Iterator[list[M]]:
    """Machines on one network, for the block."""
    network = own_network(name)
    wires.refuse_taken_subnet(network)
    wires.connect_bridge(network, folder)
    machines = []
    try:
        for number in range(1, count + 1):
            wires.connect_host(network, number)
            machines.append(make(folder, network, number))
        yield machines
    finally:
        for machine in machines:
            machine.stop()
        kill_processes_naming(folder)
        for machine in machines:
            machine.remove()
        for number in range(1, count + 1):
            wires.disconnect_host(network, number)
        wires.disconnect_bridge(network)
