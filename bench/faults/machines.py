"""Simulates the machines of an installed pool on one Linux system.

Each machine has its own network namespace, small disk, boot ID and wall clock. The disk is a tmpfs,
which is filled and freed by changing its size. This module may be used only inside the sandbox.
"""

import os
import subprocess
import sys
import uuid
from pathlib import Path
from typing import Final

from bench.faults import clock
from deploy.lab import network as wires
from deploy.lab.hosts import Lab, LabConfig
from deploy.lab.network import LabNetwork
from tests.support.cluster import HOST, Loopback
from vmpool.machine.config.machine_files import PKI

NAME: Final = "faults"
# A nats-server uses at most three quarters of its disk. Only used space takes memory.
DISK_SIZE: Final = "4g"
FILL_ATTEMPTS_MAX: Final = 20
# The duration of migrations of simulated guests.
MIGRATE_S: Final = 1
# The TCP ports on which each kind of process listens.
_PORTS_BY_KIND: Final = {
    "master": "443",
    "nats": "4222, 6222",
    "host": "7463, 7465, 16514, 49152-49215",
}
# Each machine needs its own boot ID. Otherwise the masters would detect each other's death locally.
_WITH_BOOT_ID: Final = 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"'


class Machines(Loopback):
    """The simulated machines, which are named after their hosts ("host1").

    If `lab_hosts` is not 0, the machines are lab hosts with libvirt and QEMU. The parameter `part`
    of the methods is the name of any process on the machine, such as "master1" or "nats1".
    """

    def __init__(self, data: Path, names: list[str], *, lab_hosts: int = 0) -> None:
        self.data = data
        self.network = LabNetwork(NAME)
        self.lab: Lab | None = None
        (data / "boot").mkdir(parents=True)
        (data / "clock").mkdir()
        # Mount the disks before the lab starts, because its hosts see only earlier mounts.
        for name in names:
            (data / name).mkdir()
            _run("mount", "-t", "tmpfs", "-o", f"size={DISK_SIZE}", "none", str(data / name))
            self.renew_boot_id(name)
            self.set_clock(name, 0.0)
        if lab_hosts:
            self.lab = Lab.up(LabConfig(data=data / "lab", hosts=lab_hosts, name=NAME))
            return
        wires.connect_bridge(self.network, data)
        for name in names:
            wires.connect_host(self.network, number_of(name))

    def address(self, machine: str) -> str:
        return self.network.address(number_of(machine))

    def port(self, usual: int) -> int:
        return usual

    def argv(self, machine: str, argv: list[str]) -> list[str]:
        if "host_agent" in argv:
            program = argv[argv.index("host_agent") :]
            argv = [sys.executable, clock.__file__, str(self._clock_file(machine)), *program]
        boot_id = str(self._boot_id_file(machine))
        inner = ["unshare", "--mount", "sh", "-c", _WITH_BOOT_ID, boot_id, *argv]
        if self.lab is not None:
            host = self.lab.hosts[number_of(machine) - 1]
            self.lab.install_certificates(host, self.data / machine / PKI)
            return self.lab.argv_in(host, inner)
        return ["nsenter", f"--net={self._netns(machine)}", "--", *inner]

    def host_settings(self, machine: str, data: Path) -> dict[str, object]:
        if self.lab is None:
            uri = f"simulated:{data / 'fabric'}?host={machine}&migrate_s={MIGRATE_S}"
            return {"hypervisor_uri": uri}
        return {"watchdog_device": "", "console_directory": str(self.lab.shared / "consoles")}

    def renew_boot_id(self, part: str) -> None:
        """Give the machine a new boot ID, as a reboot does."""
        # Written in place, because the file is mounted.
        self._boot_id_file(part).write_text(f"{uuid.uuid4()}\n")

    def _boot_id_file(self, part: str) -> Path:
        return self.data / "boot" / machine_of(part)

    def set_clock(self, part: str, ahead_s: float) -> None:
        """Set the wall clock of the machine's agent to `ahead_s` seconds ahead of real time."""
        self._clock_file(part).write_text(str(ahead_s))

    def _clock_file(self, part: str) -> Path:
        return self.data / "clock" / machine_of(part)

    # --- the network

    def block_traffic(
        self, part: str, kind: str, *, receives: bool = False, sends: bool = False
    ) -> None:
        """Drop the machine's traffic with other machines, using nftables.

        Args:
            part: a process on the machine.
            kind: "master", "nats" or "host" to block only those ports; "" blocks all traffic.
            receives: whether incoming packets still pass.
            sends: whether outgoing packets still pass.
        """
        ends = (
            [f"tcp {end} {{ {_PORTS_BY_KIND[kind]} }}" for end in ("sport", "dport")]
            if kind
            else [""]
        )
        chains = []
        if not receives:
            rules = "; ".join(f'iifname != "lo" {end} drop' for end in ends)
            chains.append(f"chain i {{ type filter hook input priority 0; {rules}; }}")
        if not sends:
            rules = "; ".join(f'oifname != "lo" {end} drop' for end in ends)
            chains.append(f"chain o {{ type filter hook output priority 0; {rules}; }}")
        self._nft(part, "\n".join(["table inet cut {", *chains, "}"]))

    def unblock_traffic(self, part: str) -> None:
        """Remove the packet filter that `block_traffic` installed."""
        self._nft(part, "delete table inet cut")

    def _nft(self, part: str, script: str) -> None:
        _run("nsenter", f"--net={self._netns(part)}", "nft", script)

    def _netns(self, part: str) -> Path:
        return self.network.netns_path(number_of(part))

    # --- the disk

    def fill_disk(self, part: str) -> None:
        """Shrink the machine's disk to its used space, so that further writes fail."""
        for attempt in range(FILL_ATTEMPTS_MAX):
            found = os.statvfs(self.data / machine_of(part))
            used = (found.f_blocks - found.f_bfree + attempt) * found.f_frsize
            try:
                self._resize(part, str(used))
            except AssertionError:
                continue  # the used space has grown meanwhile
            return
        raise AssertionError(f"cannot fill the disk of {part}: its used space keeps growing")

    def free_disk(self, part: str) -> None:
        """Restore the original size of the machine's disk."""
        self._resize(part, DISK_SIZE)

    def _resize(self, part: str, size: str) -> None:
        _run("mount", "-o", f"remount,size={size}", str(self.data / machine_of(part)))

    def close(self) -> None:
        """Stop the lab, if there is one. All other resources end with the sandbox."""
        if self.lab is not None:
            self.lab.down()


def machine_of(part: str) -> str:
    """Return the name of the machine that runs a process: "host2" for "nats2"."""
    return f"{HOST}{number_of(part)}"


def number_of(part: str) -> int:
    """Return the number in a process or machine name: 2 for "nats2".

    The number is also the last byte of the machine's IP address.
    """
    return int(part.lstrip("abcdefghijklmnopqrstuvwxyz"))


def _run(*argv: str) -> None:
    done = subprocess.run(argv, check=False, capture_output=True, text=True, timeout=30)
    assert done.returncode == 0, f"{' '.join(argv)}: {done.stderr}"
