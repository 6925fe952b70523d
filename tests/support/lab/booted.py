"""Machines whose own systemd runs: libvirt, guests, ssh and all of vmpool's units. Needs root and systemd-nspawn."""

import fcntl
import os
import shutil
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest

from shared.process.programs import die_with_parent
from tests.support.lab.machines import COMMAND_S_MAX
from tests.support.lab.roots import (
    INSTALLED,
    WITHOUT_TMPDIR,
    InstalledMachine,
    install_packages,
)
from tests.support.pool import until

GUESTS_AND_SSH: Final = (
    *("qemu-system-x86", "qemu-utils", "ovmf", "swtpm-tools"),
    "openssh-server",
)
CONTROL_GROUPS: Final = Path("/sys/fs/cgroup")
# Where no systemd runs outside, each machine gets control groups of its own.
IN_CONTROL_GROUP: Final = f"""\
for tree in {CONTROL_GROUPS}/systemd {CONTROL_GROUPS}/unified; do
    [ -d $tree ] || continue
    mkdir -p $tree/$0
    echo $$ >$tree/$0/cgroup.procs
done
exec "$@\""""

# The marks of tests with such machines.
# Guests leave first, one machine after another.
SHUTDOWN_S_MAX: Final = 240.0
SAID_MAX: Final = 2_000
DISK: Final = "40G"
# EXT4_IOC_SHUTDOWN with EXT4_GOING_FLAGS_NOLOGFLUSH: nothing more is written, not even the file system's journal.
SHUTDOWN: Final = 0x8004587D
NO_FLUSH: Final = (2).to_bytes(4, "little")
HAS_SYSTEMD: Final = pytest.mark.skipif(
    shutil.which("systemd-nspawn") is None, reason="needs systemd-nspawn"
)
BOOTED: Final = [*INSTALLED, HAS_SYSTEMD]


class BootedMachine(InstalledMachine):
    """A machine of the distribution that is switched on; KVM is not there."""

    packages = (*InstalledMachine.packages, *GUESTS_AND_SSH)
    _container: subprocess.Popen[bytes] | None = None

    def prepare(self) -> None:
        """Mount its root; its systemd gives it the rest."""
        super().prepare()
        for mounted in ("proc", "dev"):
            subprocess.run(["umount", str(self.folder / mounted)], check=True)
        (self.folder / "usr/sbin/policy-rc.d").unlink()
        (self.folder / "etc/machine-id").write_text("")
        (self.folder / "etc/hostname").write_text(f"{self.name}\n")
        (self.folder / "etc/hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 {self.name}\n")
        # A container may not change those of version 1.
        with (self.folder / "etc/libvirt/qemu.conf").open("a") as settings:
            settings.write("cgroup_controllers = []\n")
            # What the machines share is no NFS: libvirt gives a disk back to root when its guest has left for another host.
            settings.write('user = "root"\ngroup = "root"\n')

    def boot(self) -> None:
        """Switch it on, and wait until everything that starts at boot has done so."""
        self.wire(is_plugged=True)
        name = self._netns.name
        keeps_unit = [] if Path("/run/systemd/system").exists() else ["--keep-unit"]
        # Entered here, as systemd-nspawn itself would leave it the /sys of this machine's network, with others' bridges.
        argv = ["nsenter", f"--net={self._netns}", "sh", "-ec", IN_CONTROL_GROUP, name]
        argv += ["systemd-nspawn", "--boot", "--register=no", *keeps_unit, f"--machine={name}"]
        argv += [f"--directory={self.folder}", "--capability=CAP_NET_ADMIN"]
        with self._console.open("ab") as output:
            self._container = subprocess.Popen(
                argv,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                preexec_fn=die_with_parent,
            )
        until(self._is_up, what=f"{self.name} has booted", seconds_max=COMMAND_S_MAX)

    def take_disk_of(self, other: "BootedMachine") -> None:
        """Begin with a copy of another machine's disk, as it is now; this one is off."""
        subprocess.run(["umount", "--recursive", "--lazy", str(self.folder)], check=True)
        theirs, own = other.layers()[0], self.layers()[0]
        shutil.rmtree(own)
        subprocess.run(["cp", "--archive", str(theirs), str(own)], check=True)
        self.mount_root()

    def argv(self, *command: str) -> list[str]:
        """The command line that runs a command on this machine."""
        enter = ("nsenter", f"--target={self._first_process()}", "--all")
        return [*enter, *WITHOUT_TMPDIR, *command]

    def install(self, package: Path) -> None:
        """Install a package file, as somebody who is logged in does."""
        shutil.copy(package, self.shared)
        self.install_packages(f"/srv/{package.name}")

    def install_packages(self, *packages: str, by: str = "install") -> None:
        """Install packages, which come by the network of the tests."""
        spaces = ("--mount", "--uts", "--ipc", "--pid")
        inside = ["nsenter", f"--target={self._first_process()}", *spaces]
        install_packages(*packages, inside=inside, by=by)

    def purge(self) -> None:
        """Remove vmpool with its settings; not by apt-get, which locks the folder of packages that all labs share."""
        self.command("dpkg", "--purge", "vmpool")

    def stop(self) -> None:
        """Cut its power."""
        if self._container is None:
            return
        # Else the kernel would tell the others at once that its connections have ended.
        self.wire(is_plugged=False)
        with suppress(ProcessLookupError, subprocess.TimeoutExpired):
            if first := self._first_process():
                os.kill(first, signal.SIGKILL)
                # It ends by itself once all processes are gone: then its control groups can be removed.
                self._container.wait(COMMAND_S_MAX)
        self._container.kill()
        self._container.wait()

    def shut_down(self) -> None:
        """Shut it down in order, as its administrator does."""
        assert self._container is not None, "the machine is off"
        self.command("systemctl", "poweroff", "--no-block")
        self._container.wait(SHUTDOWN_S_MAX)

    def remove(self) -> None:
        """Unmount its root, and remove its control groups."""
        super().remove()
        for tree in CONTROL_GROUPS.glob(f"*/{self._netns.name}"):
            subprocess.run(["find", str(tree), "-depth", "-type", "d", "-delete"], check=False)

    @property
    def _console(self) -> Path:
        return self.folder.with_name(f"{self.name}.boot")

    def _first_process(self) -> int:
        """Return its systemd, as it is known outside; 0 if there is none."""
        assert self._container is not None, "the machine is off"
        pid = self._container.pid
        with suppress(FileNotFoundError):
            found = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
            return int(found[0]) if found else 0
        return 0

    def _is_up(self) -> bool:
        if not self._first_process():
            assert self._container is not None
            said = self._console.read_text(errors="replace")[-SAID_MAX:]
            if "unsupported legacy cgroup hierarchy" in said:
                pytest.skip(f"{self.release} boots only with control groups of version 2")
            assert self._container.poll() is None, f"the machine does not boot: {said}"
            return False
        argv = self.argv("systemctl", "is-system-running")
        done = subprocess.run(argv, capture_output=True, text=True, check=False)
        return done.stdout.strip() in {"running", "degraded"}


class MachineWithDisk(BootedMachine):
    """A machine that writes all but /srv to an image with a file system of its own.

    Killed processes leave in the kernel's memory what they have written, and from there it would still reach the disk.
    """

    _is_cut = False

    def prepare(self) -> None:
        """Make the disk, and mount the machine's root on it."""
        subprocess.run(["truncate", f"--size={DISK}", str(self._image)], check=True)
        subprocess.run(["mkfs.ext4", "-q", "-m", "0", str(self._image)], check=True)
        self._insert_disk()
        super().prepare()

    def layers(self) -> tuple[Path, Path]:
        """Return the folders for what it writes, on its disk."""
        return self._disk / "changes", self._disk / "work"

    def boot(self) -> None:
        """Switch it on: its file systems find on the disk what was flushed."""
        if self._is_cut:
            self._exchange_disk()
            self._is_cut = False
        super().boot()

    def stop(self) -> None:
        """Cut its power."""
        is_on = self._container is not None and self._container.poll() is None
        super().stop()
        if is_on:
            disk = os.open(self._disk, os.O_RDONLY)
            fcntl.ioctl(disk, SHUTDOWN, NO_FLUSH)
            os.close(disk)
            self._is_cut = True

    def remove(self) -> None:
        """Unmount its root and its disk."""
        super().remove()
        subprocess.run(["umount", "--lazy", str(self._disk)], check=True)

    @property
    def _disk(self) -> Path:
        return self.folder.with_name(f"{self.name}.disk")

    @property
    def _image(self) -> Path:
        return self.folder.with_name(f"{self.name}.img")

    def _insert_disk(self) -> None:
        self._disk.mkdir(exist_ok=True)
        subprocess.run(["mount", "-o", "loop", str(self._image), str(self._disk)], check=True)

    def _exchange_disk(self) -> None:
        """Go on with a copy: other machines that have booted meanwhile keep the first one's file system as it is."""
        for mounted in (self.folder, self._disk):
            subprocess.run(["umount", "--recursive", "--lazy", str(mounted)], check=True)
        copy = self._image.with_suffix(".copy")
        subprocess.run(["cp", str(self._image), str(copy)], check=True)
        copy.replace(self._image)
        self._insert_disk()
        self.mount_root()
