"""The machine that runs natively: the pool's master, the NFS server and the iSCSI target.

It is a container with its own mount, network and PID namespaces, which also contains the servers'
QEMU processes and BMCs. It outlives the process that starts it. Killing its first process ends all
the others, and removes its mounts and its network.
"""

import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

from deploy.lab.preflight import LabFailed
from deploy.package.rootfs import run
from tests.support.pool import until
from tests.support.servers.images import service_layers, write_files

COMMAND_TIMEOUT_S: Final = 600.0
PATH: Final = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
# The pool's directory and the directory of the servers' kernel, as this machine sees them.
POOL: Final = Path("/pool")
IMAGE: Final = Path("/image")
TARGET_IQN: Final = "iqn.2026-12.example.servers:store"
LUN_SIZE: Final = "4G"
# $1 is the pool's directory, $2 has the layers, and $3 is the image's directory. The shell remains
# as PID 1, because it must reap orphans.
INIT: Final = f"""
cd "$1/native"
mount -t overlay overlay -o "lowerdir=$2,upperdir=changes,workdir=work" root
cd root
mkdir -p .outside .{POOL} .{IMAGE}
mount -t proc proc proc; mount -t sysfs sysfs sys; mount --rbind /dev dev; mount -t tmpfs run run
mount --bind "$1" .{POOL}; mount --bind "$1/srv" srv; mount --bind "$3" .{IMAGE}
pivot_root . .outside
umount --lazy /.outside
hostname master
touch /run/ready
while true; do sleep 3600 & wait; done
"""
GANESHA: Final = """\
NFS_CORE_PARAM {
    Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; Enable_UDP = false;
    allow_set_io_flusher_fail = true;
}
NFSV4 { Graceless = true; Only_Numeric_Owners = true; }
# The tests also write to the exported directory directly.
MDCACHE { Dir_Chunk = 0; }
EXPORT {
    Export_Id = 1; Path = /srv/vms; Pseudo = /vms; Access_Type = RW; Squash = No_Root_Squash;
    SecType = sys; Attr_Expiration_Time = 0; FSAL { Name = VFS; }
}
"""
START_STORAGE: Final = f"""
mkdir -p /srv/vms /run/ganesha /var/lib/nfs/ganesha
ganesha.nfsd -L /var/log/ganesha.log -p /run/ganesha/pid
rm -f /srv/lun
truncate --size={LUN_SIZE} /srv/lun
tgtd
for _ in $(seq 50); do tgtadm --op show --mode system && break; sleep 0.1; done
tgtadm --op new --mode target --tid 1 --targetname {TARGET_IQN}
tgtadm --op new --mode logicalunit --tid 1 --lun 1 --backing-store /srv/lun
tgtadm --op bind --mode target --tid 1 --initiator-address ALL
"""
# A lease must outlast the stalls of an emulated server.
START_MASTER: Final = """
VMPOOL_MASTER_HEARTBEAT_S=10 VMPOOL_MASTER_AUTHORITY_S=40 \
    setsid vmpool pool run >>/var/log/vmpool-machine.log 2>&1 &
echo $! >/run/master.pid
"""
STOP_MASTER: Final = """
pkill --pidfile /run/master.pid || true
while pgrep --full '^[^ ]*/opt/vmpool/' >/dev/null; do sleep 0.2; done
"""
# `vmpool pool init` cannot create a pool whose first machine runs no guests.
CREATE_POOL: Final = """\
import sys
from vmpool.machine.config.machine_files import Identity
from vmpool.machine.config.plan import Machine, new_plan
from vmpool.machine.joining.membership import create_pool
from vmpool.machine.system.storage import set_up_shared_storage

address, identity = sys.argv[1], Identity.new()
keys = {"host_key": identity.host.public, "master_key": identity.master.public}
plan = set_up_shared_storage(new_plan("servers", 1), f"{address}:/vms", allow_local=False)
create_pool(plan, Machine(name="master", address=address, is_host=False, **keys), identity)
"""
FILES: Final = {
    "etc/ganesha/ganesha.conf": GANESHA,
    "etc/resolv.conf": "",
    # The test machine's kernel need not have an NFS client.
    "usr/sbin/mount.nfs": '#!/bin/sh\nexec mount --bind "/srv/${1#*:}" "$2"\n',
    "usr/local/lib/create_pool.py": CREATE_POOL,
}


def run_script(argv: list[str], *, stdin: bytes = b"", timeout_s: float = COMMAND_TIMEOUT_S) -> str:
    """Run a command whose last argument is a script, and return its standard output.

    Raises:
        LabFailed: the script failed.
    """
    done = subprocess.run(argv, input=stdin, capture_output=True, check=False, timeout=timeout_s)
    output, errors = (text.decode(errors="replace") for text in (done.stdout, done.stderr))
    if done.returncode:
        raise LabFailed(
            f"{argv[-1]}: exit code {done.returncode}: {output[-4000:]}{errors[-4000:]}"
        )
    return output


class NativeMachine:
    """The native machine of the pool in `directory`. `number` selects the pool's subnet."""

    def __init__(self, directory: Path, number: int) -> None:
        self.directory = directory
        self.subnet = f"10.78.{number}"
        self.address = f"{self.subnet}.1"
        # The machine's files that differ from the cached layers. They can be read at any time.
        self.changes = directory / "native/changes"
        self._cable = f"vmservers{number}"
        self._pid_file = directory / "native/pid"

    @property
    def pid(self) -> int:
        """The ID of the machine's first process, or 0 if the machine is not running."""
        with suppress(OSError, ValueError):
            pid = int(self._pid_file.read_text())
            if self.directory.samefile(f"/proc/{pid}/root{POOL}"):
                return pid
        return 0

    def start(self, image: Path) -> None:
        """Start the container and its storage services, and connect the test machine to it."""
        for name in ("native/root", "native/changes", "native/work", "srv"):
            (self.directory / name).mkdir(parents=True, exist_ok=True)
        write_files(self.changes, FILES)
        layers = ":".join(map(str, service_layers()))
        # /proc is still the test machine's, so it has the process's ID as seen from outside.
        script = f'read -r pid _ </proc/self/stat; echo "$pid" >"{self._pid_file}"{INIT}'
        argv = ["setsid", "--fork", "unshare", "--mount", "--net", "--uts", "--pid", "--fork"]
        argv += ["sh", "-ec", script, "sh", str(self.directory), layers, str(image)]
        with (self.directory / "native/init.log").open("wb") as log:
            subprocess.run(argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=True)
        until(
            lambda: Path(f"/proc/{self.pid}/root/run/ready").exists(),
            what=f"the container has started (see {log.name})",
        )
        run(
            "ip",
            "link",
            "add",
            self._cable,
            "up",
            "type",
            "veth",
            "peer",
            "outside",
            "netns",
            str(self.pid),
        )
        run("ip", "address", "add", f"{self.subnet}.254/24", "dev", self._cable)
        self.run(f"""
            ip link set lo up
            ip link add lan up address 52:54:00:78:00:fe type bridge
            ip link add spare up type bridge
            ip link set outside up master lan
            ip address add {self.address}/24 dev lan
            exec >>/var/log/storage.log 2>&1
            {START_STORAGE}""")

    def stop(self) -> None:
        """Kill all processes of the container, including the servers."""
        if pid := self.pid:
            # The kernel would delete the cable too late for an immediate restart.
            subprocess.run(["ip", "link", "delete", self._cable], check=False)
            os.kill(pid, signal.SIGKILL)
            until(
                lambda: not Path(f"/proc/{pid}/ns/pid").exists(), what="the container has stopped"
            )

    def run(self, script: str, *, stdin: bytes = b"") -> str:
        """Run a shell script on this machine, and return its standard output."""
        enter = ["nsenter", f"--target={self.pid}", "--mount", "--net", "--uts", "--pid"]
        environment = ["env", "--ignore-environment", PATH, "LANG=C.UTF-8"]
        return run_script([*enter, *environment, "sh", "-ec", script], stdin=stdin)

    def create_pool(self) -> None:
        """Create a pool with this machine as its only master, and an NFS share as its storage."""
        self.run(f"/opt/vmpool/.venv/bin/python /usr/local/lib/create_pool.py {self.address}")

    def restart_master(self) -> None:
        """Start the machine service, which runs the master. Stop it first if it is running."""
        self.run(STOP_MASTER + START_MASTER)
