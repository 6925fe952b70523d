"""A reader who types the commands of the guides on lab machines.

The commands come from the Markdown (tests/support/guides.py). Only the values that differ between
sites are replaced, such as host names, addresses and dates. A `Step` adds the actions that a guide
describes in prose, such as switching a machine on, and the checks of a command's result.
"""

import re
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import pytest

from tests.e2e.lab.pools import START_S_MAX, client_of, live
from tests.support.guides import Command
from tests.support.image_mirror import serving_mirror
from tests.support.installer import boot_sector
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.debian_guest import GuestNetwork, guest_network
from tests.support.lab.debian_image import debian_image
from tests.support.lab.machines import clean_machines
from tests.support.lab.terminal import run_in_terminal
from tests.support.nfs import fake_nfs_mount_on
from tests.support.pool import until

GUIDE_MARKS: Final = [
    *BOOTED,
    pytest.mark.skipif(shutil.which("dnsmasq") is None, reason="needs dnsmasq"),
    pytest.mark.skipif(shutil.which("ssh") is None, reason="needs ssh"),
]
# systemd-nspawn --keep-unit leaves a reboot to its caller, and exits with this code.
EXIT_REBOOT: Final = 133
BOOT_TIMEOUT_S: Final = 900.0
# The lab's values for the guides' examples. Its emulated CPUs may exceed the default timeout.
SITE_VALUES: Final = {
    **{f"host{number}": f"n{number}" for number in (1, 2, 3)},
    "--start --wait": f"--start --wait --timeout {BOOT_TIMEOUT_S:.0f}",
}
ASSIGNMENT: Final = re.compile(r"(export )?\w+=")


class GuideMachine(BootedMachine):
    """A machine with the packages that the guides ask for. `nas:/PATH` is its /srv/PATH."""

    packages = (
        *BootedMachine.packages,
        *("sudo", "gpg", "restic", "bubblewrap", "python3-guestfs", "linux-image-cloud-amd64"),
    )

    def prepare(self) -> None:
        super().prepare()
        fake_nfs_mount_on(self)
        with (self.directory / "etc/hosts").open("a") as hosts:
            others = (x for x in range(1, 5) if f"n{x}" != self.name)
            hosts.writelines(f"{self.network.address(x)} n{x}\n" for x in others)

    @property
    def exit_code(self) -> int | None:
        """The exit code of the container, or None if it is running or has never booted."""
        return self._container.poll() if self._container else None


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """The context of a guide's command.

    Attributes:
        on: The name of the machine on which it is typed, if that is not the reader's usual one.
        before: Does what the guide tells the reader to do first, or what it assumes.
        values: Returns the site's value for each of the command's examples and placeholders.
        after: Receives the output, checks the result, and does what the guide says next.
    """

    on: str = ""
    before: Callable[[Reader], object] = lambda _: None
    values: Callable[[Reader], Mapping[str, str]] = lambda _: {}
    after: Callable[[Reader, str], object] = lambda *_: None


# The steps of a guide, by the beginning of their command.
Steps = Mapping[str, Step]


@dataclass
class Reader:
    """An administrator with root access to all machines.

    Attributes:
        machines: The machines by name.
        usual: The machine on which the reader types, which must become a master.
        values: The site's values that apply to all commands.
        assignments: The commands so far that have set shell variables.
    """

    machines: dict[str, GuideMachine]
    usual: GuideMachine
    network: GuestNetwork
    package: Path
    values: dict[str, str] = field(default_factory=lambda: dict(SITE_VALUES))
    assignments: list[str] = field(default_factory=list)

    def follow(self, command: Command, steps: Steps) -> None:
        """Run a command of a guide with its step, and assert that it succeeds."""
        step = next((x for start, x in steps.items() if command.text.startswith(start)), Step())
        step.before(self)
        text, values = command.text, {**self.values, **step.values(self)}
        for example in sorted(values, key=len, reverse=True):
            text = re.sub(rf"(?<!\w){re.escape(example)}(?!\w)", values[example], text)
        output = self.type(text, on=step.on)
        if ASSIGNMENT.match(text):
            self.assignments.append(text)
        step.after(self, output)

    def type(self, command: str, *, on: str = "") -> str:
        """Run a command in a terminal, assert that it succeeds, and return its output."""
        machine, started_at = self.machines[on] if on else self.usual, time.monotonic()
        sys.stderr.write(f"\n{machine.name}# {command}\n")
        script = "\n".join([*self.assignments, command])
        output = run_in_terminal(machine, script, while_waiting=self._complete_reboots)
        sys.stderr.write(f"{output}({time.monotonic() - started_at:.0f} s)\n")
        return output

    def call(self, method: str, *parameters: Any) -> Any:
        """Call an API method."""
        with client_of([self.usual]) as client:
            return client.call(method, *parameters)

    def vm(self, name: str) -> Any:
        """Return the record of the only VM with this name."""
        (vm,) = self.call("VM.get_by_name_label", name)
        return self.call("VM.get_record", vm)

    def host_of(self, name: str) -> str:
        """Return the name of the host on which a VM runs."""
        return str(self.call("host.get_name_label", self.vm(name)["resident_on"]))

    def address_of(self, name: str) -> str:
        """Wait for the DHCP lease of a VM with one NIC, and return its IPv4 address."""
        mac = self.call("VIF.get_MAC", *self.vm(name)["VIFs"]).lower()
        what = f"{name} has a lease"
        return until(lambda: self.network.leases(mac)[0], what=what, timeout_s=BOOT_TIMEOUT_S)

    def run_inside(self, name: str, script: str) -> str:
        """Wait until a Debian guest accepts SSH logins, and return the output of a root script."""
        address = self.address_of(name)
        until(
            lambda: not self.network.run(address, "true").returncode,
            what=f"{name} accepts SSH logins",
            timeout_s=BOOT_TIMEOUT_S,
            interval_min_s=2,
        )
        done = self.network.run(address, script)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def create_small_vm(self, name: str) -> None:
        """Create a halted VM with a disk and a NIC, whose guest only prints a login prompt."""
        image = self.usual.shared / "small.raw"
        image.write_bytes(boot_sector(b"login: ").ljust(1 << 20, b"\0"))
        self.usual.vmpool("vm", "import", "/srv/small.raw", "--name", name, "--memory", "64MiB")

    def wait_for_hosts(self, count: int) -> None:
        """Wait until this many hosts are live."""
        what = f"{count} hosts are live"
        until(lambda: live([self.usual]) == count, what=what, timeout_s=START_S_MAX)

    def _complete_reboots(self) -> None:
        for machine in self.machines.values():
            if machine.exit_code == EXIT_REBOOT:
                machine.boot()


@contextmanager
def reader_of_new_machines(
    directory: Path, package: Path, *, name: str, count: int, usual: str
) -> Iterator[Reader]:
    """Yield a reader with `count` machines that are off, on a network with DHCP for guests.

    Root on the machine `usual` has an SSH key, with which it can log in to all machines. The
    image catalog names a local mirror, which has `debian_image` as debian-13.
    """
    with clean_machines(directory, name, count, GuideMachine) as created:
        machines = {machine.name: machine for machine in created}
        with (
            guest_network(directory, created[0].network) as network,
            serving_mirror(directory / "mirror", created[0].network.gateway) as mirror,
        ):
            for machine in created:
                (machine.directory / "etc/vmpool").mkdir()
                (machine.directory / "etc/vmpool/images.toml").write_text(mirror.catalog())
                (keys := machine.directory / "root/.ssh").mkdir(mode=0o700, exist_ok=True)
                shutil.copy(f"{network.key}.pub", keys / "authorized_keys")
                (keys / "config").write_text("Host n?\nStrictHostKeyChecking accept-new\n")
            for suffix in ("", ".pub"):
                key = machines[usual].directory / f"root/.ssh/id_ed25519{suffix}"
                shutil.copy(f"{network.key}{suffix}", key)
            mirror.publish("debian-13", debian_image().read_bytes())
            yield Reader(machines, machines[usual], network, package)
