"""Runs a minimal Ceph cluster, with a monitor, a manager and an in-memory OSD, to test RBD.

The cluster starts in about ten seconds and uses 150 MiB. It requires root, and Ceph's programs. They
are either installed, or `deploy/setup.sh --for-ceph` has unpacked them into the virtual environment.
The manager has no modules, and only collects the statistics for capacities and quotas.

`python -m deploy.lab.ceph DIRECTORY ADDRESS` starts a cluster and prints its connection settings.
With `--down`, it stops the cluster.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import time
import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from deploy.lab.preflight import LabFailed, LabUnavailable
from shared.process.programs import run_program

PROGRAMS: Final = ("ceph", "ceph-mon", "ceph-mgr", "ceph-osd", "monmaptool", "rbd")
UNPACKED_PROGRAMS: Final = Path(sys.prefix, "ceph/usr/bin")
POOL: Final = "vmpool"
USER: Final = "vmpool"
PORT: Final = 6789
_COMMAND_TIMEOUT_S: Final = 30.0
_STARTUP_TIMEOUT_S: Final = 40.0
_POLL_INTERVAL_S: Final = 0.2
_CONF: Final = """\
[global]
fsid = {fsid}
mon host = v2:{address}:3300,v1:{address}:6789
mon initial members = a
auth allow insecure global id reclaim = false
keyring = {directory}/keyring
run dir = {directory}/run
admin socket = {directory}/run/$name.$pid.asok
pid file = {directory}/run/$name.pid
log file = {directory}/$name.log
mon data = {directory}/mon
osd data = {directory}/osd
mon data avail warn = 1
mon data avail crit = 1
mon allow pool size one = true
public addr = {address}
cluster addr = {address}
osd pool default size = 1
osd pool default min size = 1
# An OSD that was stopped for longer than its read lease can hold requests forever after it
# continues. The only OSD needs no lease, so let it last 100 times the heartbeat grace of 20 s.
osd pool default read lease ratio = 100
osd crush chooseleaf type = 0
osd objectstore = memstore
osd client watch timeout = {watch_timeout_s}
memstore device bytes = {size}
osd class dir = {libraries}/rados-classes
erasure code dir = {libraries}/ceph/erasure-code
plugin dir = {libraries}/ceph
mgr data = {directory}/mgr
mgr module path = {directory}/mgr
mgr initial modules =
mgr stats period = 1
mgr tick period = 1
"""


def use_unpacked_ceph() -> None:
    """Let this process and its later children find Ceph's unpacked programs, if there are any."""
    paths = os.get_exec_path()
    if UNPACKED_PROGRAMS.is_dir() and str(UNPACKED_PROGRAMS) not in paths:
        os.environ["PATH"] = os.pathsep.join([str(UNPACKED_PROGRAMS), *paths])


def ceph_unavailable_reason() -> str | None:
    """Return the reason why Ceph cannot run on this machine, or None if it can."""
    if os.geteuid() != 0:
        return "Ceph requires root"
    missing = [x for x in PROGRAMS if not (shutil.which(x) or (UNPACKED_PROGRAMS / x).exists())]
    return f"{missing[0]} was not found: run deploy/setup.sh --for-ceph" if missing else None


@dataclass(frozen=True, slots=True)
class Ceph:
    """A running Ceph cluster, whose files are in `directory`."""

    directory: Path
    address: str

    @classmethod
    def up(
        cls,
        directory: Path,
        address: str = "127.0.0.1",
        *,
        size: int = 1 << 30,
        watch_timeout_s: int = 10,
    ) -> Self:
        """Start a cluster in an empty directory, with an RBD pool and a user for it.

        Args:
            size: the capacity of the in-memory OSD in bytes.
            watch_timeout_s: the time after which a silent client is dropped. Ceph's default is 30.

        Raises:
            LabUnavailable: this machine cannot run Ceph.
            LabFailed: the cluster did not start.
        """
        if reason := ceph_unavailable_reason():
            raise LabUnavailable(reason)
        use_unpacked_ceph()
        ceph, fsid = cls(directory.resolve(), address), str(uuid.uuid4())
        for part in ("mon", "mgr", "osd", "run"):
            (ceph.directory / part).mkdir(parents=True)
        text = _CONF.format(
            fsid=fsid,
            address=address,
            directory=ceph.directory,
            size=size,
            watch_timeout_s=watch_timeout_s,
            libraries=_library_directory(),
        )
        ceph.conf.write_text(text)
        try:
            ceph._start_monitor(fsid)
            _run("ceph-mgr", "-c", ceph.conf, "-i", "a")
            ceph._start_osd()
            ceph._create_pool()
        except BaseException:
            ceph.down()
            raise
        return ceph

    @property
    def conf(self) -> Path:
        """The configuration file for Ceph's tools."""
        return self.directory / "ceph.conf"

    @property
    def key(self) -> str:
        """The key of the RBD user, in base64."""
        return self.run_tool("auth", "get-key", f"client.{USER}").strip()

    def run_tool(self, *arguments: str) -> str:
        """Run a command of the `ceph` tool and return its output."""
        return _run("ceph", "-c", self.conf, "--connect-timeout", "20", *arguments)

    def down(self) -> None:
        """Kill the cluster's daemons. All stored data is lost."""
        for pid_file in (self.directory / "run").glob("*.pid"):
            pid = int(pid_file.read_text() or 0)
            if pid and f"{self.conf}" in _read_command_line(pid):
                os.kill(pid, signal.SIGKILL)
            pid_file.unlink()

    def _start_monitor(self, fsid: str) -> None:
        keyring, monmap = self.directory / "keyring", self.directory / "monmap"
        admin_caps = [x for name in ("mon", "mgr", "osd") for x in ("--cap", name, "allow *")]
        for name, caps in (
            ("mon.", ("--cap", "mon", "allow *")),
            ("client.admin", admin_caps),
            ("mgr.a", admin_caps),
            ("osd.0", admin_caps),
        ):
            create = () if keyring.exists() else ("--create-keyring",)
            _run("ceph-authtool", *create, keyring, "--gen-key", "-n", name, *caps)
        addresses = f"[v2:{self.address}:3300,v1:{self.address}:{PORT}]"
        _run("monmaptool", "--create", "--addv", "a", addresses, "--fsid", fsid, monmap)
        monitor = ("ceph-mon", "-c", self.conf, "-i", "a")
        _run(*monitor, "--mkfs", "--monmap", monmap, "--keyring", keyring)
        _run(*monitor)

    def _start_osd(self) -> None:
        osd_uuid = str(uuid.uuid4())
        self.run_tool("osd", "new", osd_uuid)
        osd = ("ceph-osd", "-c", self.conf, "-i", "0")
        _run(*osd, "--mkfs", "--osd-uuid", osd_uuid)
        self.run_tool("osd", "crush", "add", "osd.0", "1.0", "root=default", "host=here")
        _run(*osd)

    def _create_pool(self) -> None:
        self.run_tool("osd", "pool", "create", POOL, "8")
        self.run_tool("osd", "pool", "application", "enable", POOL, "rbd")
        caps = ("mon", "profile rbd", "osd", f"profile rbd pool={POOL}")
        self.run_tool("auth", "get-or-create", f"client.{USER}", *caps)
        deadline = time.monotonic() + _STARTUP_TIMEOUT_S
        while not json.loads(self.run_tool("df", "--format=json"))["stats"]["total_bytes"]:
            if time.monotonic() > deadline:
                raise LabFailed(f"Ceph reports no capacity: see the logs in {self.directory}")
            time.sleep(_POLL_INTERVAL_S)


def _library_directory() -> Path:
    """Return the directory with the plugins of the OSD program that is in the search path."""
    prefix = Path(shutil.which("ceph-osd") or "").resolve().parents[1]
    if (classes := next(prefix.glob("lib/*/rados-classes"), None)) is None:
        raise LabUnavailable(f"Ceph's object classes were not found below {prefix}/lib")
    return classes.parent


def _read_command_line(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode()
    except FileNotFoundError:
        return ""


def _run(*arguments: str | Path) -> str:
    """Run a command and return its standard output, or raise LabFailed if it fails."""
    done = run_program(arguments, timeout_s=_COMMAND_TIMEOUT_S, stdin=subprocess.DEVNULL)
    if done.returncode != 0:
        raise LabFailed(
            f"{' '.join(str(argument) for argument in arguments[:3])}…: {done.stderr.strip()[-500:]}"
        )
    return done.stdout


def main() -> None:
    """Start or stop a cluster."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("address", nargs="?", default="127.0.0.1")
    parser.add_argument("--down", action="store_true")
    arguments = parser.parse_args()
    if arguments.down:
        Ceph(arguments.directory.resolve(), arguments.address).down()
        return
    ceph = Ceph.up(arguments.directory, arguments.address)
    print(f"device_config: hosts={ceph.address} pool={POOL} user={USER}; key: {ceph.key}")


if __name__ == "__main__":
    main()
