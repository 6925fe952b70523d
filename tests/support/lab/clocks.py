"""Machines whose clocks are wrong, and jump.

All machines of a lab share a kernel, whose wall clock has no namespaces. So clock.c stands between vmpool's programs and
libc: Python and OpenSSL see the machine's own time. nats-server does not, as it asks the kernel. libfaketime would do that,
too, but Python cannot sleep with its release in Debian 12.
"""

import subprocess
from pathlib import Path
from typing import Final

from tests.support.lab.booted import BootedMachine

AHEAD: Final = "etc/clock-is-ahead"
LOADED: Final = "LD_PRELOAD=/srv/clock.so"


def build_clock_library(library: Path, offset_file: Path) -> None:
    """Compile a library for LD_PRELOAD that adds the seconds in `offset_file` to the wall clock."""
    source, define = Path(__file__).with_name("clock.c"), f'-DOFFSET_FILE="{offset_file}"'
    subprocess.run(["cc", "-shared", "-fPIC", "-O2", define, "-o", library, source], check=True)


class MachineWithClock(BootedMachine):
    """A machine with a wall clock of its own."""

    def set_clock(self, ahead_s: int) -> None:
        """Let its clock be so much ahead from now on: for the programs that run, it jumps."""
        (self.folder / AHEAD).write_text(f"{ahead_s}\n")

    def prepare(self) -> None:
        """Make its clock, which is right."""
        super().prepare()
        build_clock_library(self.shared / "clock.so", Path("/", AHEAD))
        settings = self.folder / "etc/systemd/system/vmpool-.service.d/clock.conf"
        settings.parent.mkdir(parents=True, exist_ok=True)
        settings.write_text(f"[Service]\nEnvironment={LOADED}\n")

    def argv(self, *command: str) -> list[str]:
        """The command line that runs a command on this machine, by its clock."""
        return super().argv("env", LOADED, *command)
