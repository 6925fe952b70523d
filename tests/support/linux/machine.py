"""Runs machines under User Mode Linux, for drivers that the running kernel may lack.

User Mode Linux is a kernel that runs as an ordinary process, so nothing is emulated. Its root is
the test machine's live file system, overlaid with additional packages. No write reaches the test
machine's files. Requires root.

`run_under_linux` runs one command. A `LinuxMachine` keeps running, has networks and a system disk,
and can lose power.
"""

import hashlib
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from shared.process.programs import die_with_parent
from tests.support.linux.cpio import (
    CpioEntry,
    character_device,
    directory,
    executable,
    symlink,
    write_archive,
)
from tests.support.linux.image import run, unpack
from tests.support.linux.network import Network, ip
from tests.support.pool import until

_INIT: Final = Path(__file__).with_name("machine-init")
# LVM relies on udev to create the device nodes of volumes.
_ALWAYS: Final = ("udev",)
# Memory is allocated only when it is used. It also holds the files that the command writes.
_MEMORY: Final = "6G"
_COMMAND_SERVER: Final = Path(__file__).with_name("command_server.py")
_COMMAND_PORT: Final = 2323
_SYSTEM_DISK_SIZE: Final = "8G"
_CONNECT_TIMEOUT_S: Final = 10.0
_BOOT_TIMEOUT_S: Final = 300.0
# Programs start ten times slower than on the test machine.
COMMAND_TIMEOUT_S: Final = 900.0
_START: Final = """\
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LC_ALL=C.UTF-8
mount -t tmpfs tmpfs /run
mkdir -p /dev/shm /dev/pts /run/lock && mount -t tmpfs tmpfs /dev/shm && mount -t devpts devpts /dev/pts
ln -s /proc/self/fd /dev/fd && ln -s fd/0 /dev/stdin && ln -s fd/1 /dev/stdout && ln -s fd/2 /dev/stderr
ip link set lo up
echo /usr/local/sbin/modprobe >/proc/sys/kernel/modprobe
/lib/systemd/systemd-udevd --daemon
(
{command}
)
echo "ended with $?"
busybox poweroff -f
"""


@dataclass(frozen=True, slots=True)
class CommandResult:
    """A command's output and exit code. The code is -1 if the command did not finish."""

    code: int
    output: str


def run_under_linux(
    command: str, *, cache: Path, packages: tuple[str, ...], timeout_s: float, cpu: int = 0
) -> CommandResult:
    """Run a shell command under User Mode Linux on one CPU, with additional Debian packages.

    Raises:
        LinuxUnavailable: A required package or tool is not available.
    """
    layer = package_layer(cache, packages)
    with tempfile.TemporaryDirectory(prefix="vmpool-linux-") as name:
        work = Path(name)
        argv = [*_on_one_cpu(cpu), *_prepare_kernel(layer, work, command, memory=_MEMORY)]
        console = work / "console"
        with console.open("wb") as output:
            running = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
            try:
                with suppress(subprocess.TimeoutExpired):
                    running.wait(timeout_s)
            finally:
                # Use SIGTERM, so that the kernel stops its processes, which are processes of the
                # test machine.
                running.terminate()
                running.wait()
        return result_of(console.read_text(errors="replace"))


def result_of(text: str) -> CommandResult:
    """Return the result of the command in an `initramfs`, given the console's output."""
    ended = re.search(r"^ended with (\d+)$", text, re.M)
    return CommandResult(int(ended[1]) if ended else -1, text)


class LinuxMachine:
    """A machine on all networks of `private_networks`, inside which it must be created and used.

    Its root file system keeps flushed writes across a power failure. `shared` is a directory of
    the test machine that it can write to, at the same path. `disks` are files that it sees as
    /dev/ubdb, /dev/ubdc and so on.
    """

    def __init__(
        self,
        directory: Path,
        name: str,
        number: int,
        *,
        layer: Path,
        disks: tuple[Path, ...] = (),
        memory: str = "2G",
    ) -> None:
        self.name = name
        self.number = number
        self.directory = directory / name
        self.shared = directory / "shared"
        self._layer = layer
        self._memory = memory
        self._disks = (self.directory / "system.img", *disks)
        self._kernel: subprocess.Popen[bytes] | None = None
        for made in (self.directory, self.shared):
            made.mkdir(parents=True, exist_ok=True)
        run(["truncate", f"--size={_SYSTEM_DISK_SIZE}", str(self._disks[0])])
        run(["mkfs.ext4", "-q", str(self._disks[0])])
        for network in Network:
            cable = self._cable(network)
            ip(f"tuntap add {cable} mode tap", f"link set {cable} master {network.bridge} up")

    @property
    def is_on(self) -> bool:
        """Whether the machine's kernel runs."""
        return self._kernel is not None and self._kernel.poll() is None

    def address(self, network: Network = Network.MANAGEMENT) -> str:
        """Return the machine's address on a network."""
        return network.address(self.number)

    def power_on(self) -> None:
        """Start to boot. `wait_until_up` waits for the end of the boot."""
        assert self._kernel is None, f"{self.name} is already on"
        argv = _prepare_kernel(self._layer, self.directory, self._script(), memory=self._memory)
        argv += [f"ubd{number}={disk}" for number, disk in enumerate(self._disks)]
        for network in Network:
            mac = f"52:54:00:00:{network:02x}:{self.number:02x}"
            # Without gro=1, large transfers stall.
            options = f"transport=tap,ifname={self._cable(network)},depth=128,gro=1,mac={mac}"
            argv.append(f"vec{network}:{options}")
        with (self.directory / "console").open("ab") as output:
            # Each process of the machine is a process of the test machine. In a PID namespace,
            # they all end with the kernel.
            self._kernel = subprocess.Popen(
                [*_on_one_cpu(self.number), "unshare", "--pid", "--kill-child", *argv],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                preexec_fn=die_with_parent,
                start_new_session=True,
            )

    def wait_until_up(self) -> None:
        """Wait until the machine runs commands."""

        def is_up() -> bool:
            console = (self.directory / "console").read_text(errors="replace")
            assert self.is_on, f"{self.name} is off: {console}"
            with suppress(OSError):
                return self.run("true").code == 0
            return False

        until(is_up, what=f"{self.name} has booted", timeout_s=_BOOT_TIMEOUT_S)

    def power_off(self) -> None:
        """Cut the power, if it is on. The machine's peers are not notified."""
        if self._kernel is None:
            return
        pid = self._kernel.pid
        with suppress(FileNotFoundError, ProcessLookupError):
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                os.kill(int(child), signal.SIGKILL)
                # unshare exits only after all processes, and so after they have closed the disks.
                self._kernel.wait(COMMAND_TIMEOUT_S)
        self._kernel.kill()
        self._kernel.wait()
        self._kernel = None

    def set_connected(self, *networks: Network, is_connected: bool) -> None:
        """Unblock or block the machine's switch ports on these networks. Its links stay up."""
        for network in networks:
            master = f"master {network.bridge}" if is_connected else "nomaster"
            ip(f"link set {self._cable(network)} {master}")

    def run(self, script: str, *, timeout_s: float = COMMAND_TIMEOUT_S) -> CommandResult:
        """Run a bash script on the machine, without checking its exit code.

        Raises:
            OSError: The machine is off, or the script has not ended within `timeout_s`.
        """
        server = (self.address(Network.CONTROL), _COMMAND_PORT)
        with socket.create_connection(server, _CONNECT_TIMEOUT_S) as connection:
            connection.settimeout(timeout_s)
            connection.sendall(script.encode())
            connection.shutdown(socket.SHUT_WR)
            with connection.makefile("rb") as response:
                output, _, code = response.read().decode(errors="replace").rpartition("\n")
        return CommandResult(int(code or -1), output)

    def check(self, script: str, *, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
        """Run a bash script that stops at its first error, assert success, and return its output."""
        result = self.run(f"set -e\n{script}", timeout_s=timeout_s)
        assert result.code == 0, f"{self.name}: {script}\n{result.output}"
        return result.output

    def _cable(self, network: Network) -> str:
        return f"m{self.number}n{network}"

    def _script(self) -> str:
        """Return the script that configures the machine at each boot, and then serves commands."""
        server = f"{_COMMAND_SERVER} {self.address(Network.CONTROL)} {_COMMAND_PORT}"
        links = (
            f"link set vec{x} up\naddress add {self.address(x)}/24 dev vec{x}" for x in Network
        )
        return "\n".join(
            (
                f"echo {self.name} >/proc/sys/kernel/hostname",
                *("ip -batch - <<END", *links, "END"),
                f"busybox mount -t hostfs -o {self.shared} shared {self.shared}",
                f"{sys.executable} -I -S {server}",
            )
        )


def _on_one_cpu(number: int) -> tuple[str, ...]:
    """Return a command prefix that runs a kernel and all its processes on one CPU.

    Each system call switches to the kernel's process and back, which is slow between CPUs.
    """
    cpus = sorted(os.sched_getaffinity(0))
    return ("taskset", "--cpu-list", str(cpus[number % len(cpus)]))


def _prepare_kernel(layer: Path, work: Path, command: str, *, memory: str) -> list[str]:
    """Write an initramfs that runs `command` into `work`, and return the kernel's command line."""
    with (work / "initrd").open("wb") as output:
        write_archive(output, initramfs(layer, command))
    return [
        *(str(layer / "usr/bin/linux.uml"), f"mem={memory}", f"initrd={work}/initrd"),
        *("con=null", "con0=null,fd:1", "quiet", f"uml_dir={work}", f"packages={layer}"),
        "security=apparmor",  # As in Debian's kernels. It confines nothing until profiles are loaded.
    ]


def package_layer(
    cache: Path, packages: tuple[str, ...], kernel: tuple[str, ...] = ("user-mode-linux",)
) -> Path:
    """Return the cached directory with the kernel, its modules and the packages.

    It is built on first use.
    """
    simulated = ["apt-get", "install", "--simulate", "--no-install-recommends", *_ALWAYS, *packages]
    missing = re.findall(r"^Inst (\S+)", run(simulated), flags=re.MULTILINE)
    names = (*kernel, "busybox-static", *missing)
    layer = cache.resolve() / f"packages-{hashlib.sha256(repr(names).encode()).hexdigest()[:12]}"
    if not layer.exists():
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".packages-", dir=cache) as name:
            work = Path(name)
            draft = work / "layer"
            draft.mkdir(mode=0o755)
            unpack(names, work, draft)
            _finish_layer(draft)
            with suppress(OSError):  # another process has built it concurrently
                draft.rename(layer)
    return layer


def _finish_layer(layer: Path) -> None:
    """Move /bin, /lib and /sbin below /usr (merged /usr), and index the kernel modules."""
    for old in (layer / name for name in ("bin", "lib", "sbin")):
        if old.exists():
            subprocess.run(["cp", "-a", f"{old}/.", str(layer / "usr" / old.name)], check=True)
            shutil.rmtree(old)
    with suppress(FileNotFoundError):
        (layer / "usr/lib/uml/modules").rename(layer / "usr/lib/modules")
    (modules,) = (layer / "usr/lib/modules").iterdir()
    (layer / "lib").symlink_to("usr/lib")
    argv = [str(layer / "usr/bin/busybox"), "depmod", "-b", str(layer), modules.name]
    subprocess.run(argv, check=True, capture_output=True)
    (layer / "lib").unlink()
    # This precedes the test machine's modprobe in PATH, which needs a different index format.
    (layer / "usr/local/sbin").mkdir(parents=True)
    (layer / "usr/local/sbin/modprobe").symlink_to("/usr/bin/busybox")


def initramfs(layer: Path, command: str) -> list[CpioEntry]:
    """Return the files with which a kernel mounts its root and runs `command`."""
    directories = ("bin", "dev", "disk", "machine", "packages", "proc", "root", "sys")
    return [
        *(directory(path) for path in directories),
        character_device("dev/console", (5, 1)),
        executable("bin/busybox", (layer / "usr/bin/busybox").read_bytes()),
        symlink("bin/sh", "busybox"),
        executable("init", _INIT.read_bytes()),
        executable("start", _START.replace("{command}", command).encode()),
    ]
