"""Installed lab machines whose dependencies can be broken, and the pool that they form.

The test machine's kernel may lack NFS, so each machine reaches the shared SR through its own FUSE
server. Stopping that server stalls the mount of one machine, and its death ends every wait.
"""

import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from typing import Final

from bench.faults.matrix.cells import FAULTY_HOST, HOSTS
from deploy.lab.guest import build_guest
from deploy.lab.hosts import default_cache
from deploy.package.rootfs import run
from shared.process.programs import die_with_parent
from shared.storage.drivers.directory import mount_point_of
from tests.e2e.lab.installed_pools import SHARE, become_a_pool
from tests.support.lab.booted import BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.nfs import fake_nfs_mount_on
from tests.support.pool import until

AGENT_DATA: Final = "/var/lib/vmpool/agent"
AGENT_UNIT: Final = "vmpool-agent.service"
SR_MOUNT: Final = mount_point_of(SHARE)
GUEST_KERNEL: Final = f"{SR_MOUNT}/kernel/guest"
# The guests' network is separate from the management network.
BRIDGE: Final = "br1"
UPLINK: Final = "eth1"
# All disks are in memory, so that other users of the real disk delay no check.
SYSTEM_DISKS_SIZE: Final = "4G"
EXPORT_SIZE: Final = "512M"
AGENT_DISK_SIZE: Final = "128M"
_FUSE_MOUNT: Final = "/mnt/nas"
_FUSE_OPTIONS: Final = ("-f", "--xattr-none", "-o", "attr_timeout=0,entry_timeout=0")
# $1 is the name of a loop device, and $2 its device number. An error must never panic the kernel.
_MOVE_AGENT_DATA: Final = f"""\
[ -b /dev/$1 ] || mknod /dev/$1 b ${{2%:*}} ${{2#*:}}
mkdir -p /mnt/disk
mount -o errors=remount-ro /dev/$1 /mnt/disk
rmdir /mnt/disk/lost+found
systemctl stop {AGENT_UNIT}
cp --archive {AGENT_DATA}/. /mnt/disk
! mountpoint --quiet {AGENT_DATA} || umount --lazy {AGENT_DATA}
mount --bind /mnt/disk {AGENT_DATA}
umount /mnt/disk
systemctl start {AGENT_UNIT}
"""
_disk_numbers: Final = count()


class MatrixMachine(BootedMachine):
    """A machine with its own file server, and a second NIC for guests.

    Attributes:
        file_server: The FUSE server through which this machine accesses `export`.
        agent_disk: The name of the loop device with the agent's data directory, if it has one.
    """

    file_server: subprocess.Popen[bytes]
    agent_disk = ""

    @property
    def export(self) -> Path:
        """The directory with the shared SR, as the test machine sees it."""
        return self.directory.with_name("export")

    @property
    def is_on(self) -> bool:
        """Whether the machine has power."""
        return self._container is not None and self._container.poll() is None

    def prepare(self) -> None:
        """Mount the root file system and the export."""
        super().prepare()
        mount = self.directory / _FUSE_MOUNT.lstrip("/")
        mount.mkdir()
        argv = ["bindfs", *_FUSE_OPTIONS, str(self.export), str(mount)]
        self.file_server = subprocess.Popen(argv, preexec_fn=die_with_parent)
        until(mount.is_mount, what="bindfs has started")

    def remove(self) -> None:
        """End the file server, and unmount everything."""
        self.file_server.kill()
        self.file_server.wait()
        super().remove()

    def install(self, package: Path) -> None:
        """Install the package, and create the guests' bridge."""
        super().install(package)
        fake_nfs_mount_on(self, _FUSE_MOUNT)
        self.add_interfaces(UPLINK)
        run("ip", "link", "set", self.uplink_cable, "nomaster")
        self.shell(f"ip link add {BRIDGE} up type bridge; ip link set {UPLINK} master {BRIDGE}")

    @property
    def uplink_cable(self) -> str:
        """The name of the test machine's end of UPLINK."""
        return f"{self._cable}{UPLINK[-1]}"

    @property
    def network_namespace(self) -> str:
        """The identity of the machine's network namespace, as /proc shows it."""
        return f"net:[{self._netns.stat().st_ino}]"

    def path(self, inside: str) -> Path:
        """Return the test machine's path for a path in this machine's mount namespace."""
        return Path(f"/proc/{self._init_pid()}/root{inside}")

    def shell(self, script: str, *arguments: str) -> str:
        """Run a shell script that stops at its first error, and return its output."""
        return self.command("sh", "-ec", script, "sh", *arguments)

    def replace_agent_disk(self) -> None:
        """Stop the agent, move its data to a new small file system, and start it again."""
        image = self.directory.with_name(f"agent{next(_disk_numbers)}.img")
        run("mkfs.ext4", "-q", "-m", "0", "-b", "4096", str(image), AGENT_DISK_SIZE)
        device = Path(run("losetup", "--find", "--show", str(image)).strip())
        try:
            number = Path("/sys/block", device.name, "dev").read_text().strip()
            self.shell(_MOVE_AGENT_DATA, device.name, number)
        finally:
            run("losetup", "--detach", str(device))  # This takes effect with the last unmount.
        self.agent_disk = device.name


@contextmanager
def matrix_machines(package: Path, name: str) -> Iterator[dict[str, MatrixMachine]]:
    """Yield a pool of three machines, each with a master, by the names in HOSTS.

    `name` is the prefix of the lab network's name.
    """
    folder = Path(tempfile.mkdtemp(prefix="vmpool-matrix-"))
    export = folder / "export"
    with ExitStack() as stack:
        stack.callback(folder.rmdir)
        for directory, size in ((folder, SYSTEM_DISKS_SIZE), (export, EXPORT_SIZE)):
            directory.mkdir(exist_ok=True)
            run("mount", "-t", "tmpfs", "-o", f"size={size},mode=755", "matrix", str(directory))
            stack.callback(run, "umount", "--lazy", str(directory))
        (share := export / SHARE.partition(":/")[2]).mkdir()
        machines = stack.enter_context(clean_machines(folder, name, len(HOSTS), MatrixMachine))
        become_a_pool(machines, lambda machine: machine.install(package), shared=(SHARE,))
        (share / "kernel").mkdir(exist_ok=True)
        shutil.copy(build_guest(default_cache()), share / "kernel/guest")
        by_name = dict(zip(HOSTS, machines, strict=True))
        by_name[FAULTY_HOST].replace_agent_disk()
        yield by_name
