"""A local pool with real guests that runs the code of a release first, and then this version."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

from shared.process import descriptors
from tests.golden.releases import recorded_releases
from tests.source_files import ROOT
from tests.support.pool import WAIT_TIMEOUT_S, Process, RunningPool, until
from vmpool.machine.config.machine_files import MASTER, NATS

VMPOOL: Final = Path(sys.executable).with_name("vmpool")
_ADD_DESCRIPTORS: Final = """
import os, signal
from shared.descriptors import memfd_create, pidfd_open, pidfd_send_signal
os.memfd_create, signal.pidfd_send_signal = memfd_create, pidfd_send_signal
os.pidfd_open = lambda pid, flags=0: pidfd_open(pid)
"""


class ReleasedPool(RunningPool):
    """A pool of one host. Its services and commands use the release's code until `update`."""

    def __init__(self, directory: Path, version: str) -> None:
        super().__init__(directory / "pool", hosts=1, hypervisor="embed")
        self._code = {"PYTHONPATH": str(export_release(version, directory / "code"))}

    def update(self) -> None:
        """Restart the pool with the code of this version."""
        assert self.stop() == 0
        self._code = {}
        self.start()

    def cli(self, *words: object) -> str:
        """Run a command that must succeed, and return its output."""
        done = subprocess.run(
            [VMPOOL, "--data", self.data, *map(str, words)],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            env=os.environ | self._code,
            cwd=self.data,
            timeout=WAIT_TIMEOUT_S,
            check=False,
        )
        assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
        return done.stdout

    def back_up(self, file: Path) -> None:
        """Write a pool backup."""
        self.cli("pool", "backup", file, "--config", self.data / "master" / MASTER)

    def restore(self, file: Path) -> None:
        """Delete the master's data, and restart the pool from a pool backup."""
        assert self.stop() == 0
        master, log = self.data / "master", self.data / "logs/restore.log"
        for name in ("master", "nats"):
            shutil.rmtree(directory := master / "var/lib/vmpool" / name)
            directory.mkdir(mode=0o700)
        argv = (VMPOOL.with_name("nats-server"), "--config", master / NATS)
        with log.open("w") as output, subprocess.Popen(argv, stderr=output) as server:
            try:
                until(lambda: "Server is ready" in log.read_text(), what="nats-server is ready")
                self.cli("pool", "restore", file, "--yes", "--config", master / MASTER)
            finally:
                server.terminate()
        self.start()

    def _spawn(self, words: list[str], environment: dict[str, str]) -> Process:
        with (self.data / "up.log").open("ab") as log:
            return subprocess.Popen(
                [VMPOOL, *words],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment | self._code,
                cwd=self.data,
            )


def export_release(version: str, directory: Path) -> Path:
    """Write a release's code from the Git history to a new directory for PYTHONPATH."""
    (metadata := directory / f"vmpool-{version}.dist-info").mkdir(parents=True)
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: vmpool\nVersion: {version}\n")
    argv = ["git", "archive", recorded_releases()[version].commit]
    archive = subprocess.check_output(argv, cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
    # The releases ran on Debian's Python, whose `os` and `signal` have these functions.
    shutil.copy(descriptors.__file__, directory / "shared/descriptors.py")
    with (directory / "shared/__init__.py").open("a") as file:
        file.write(_ADD_DESCRIPTORS)
    for path in (directory / "host_agent").rglob("watchdog_guests.py"):
        path.write_text(f"{path.read_text()}import shared\n")
    return directory
