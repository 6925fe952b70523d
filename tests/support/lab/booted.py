"""Lab machines that boot their own systemd, with libvirt, guests, ssh and vmpool's units.

They require root and systemd-nspawn.
"""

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
from tests.support.lab.machines import COMMAND_TIMEOUT_S
from tests.support.lab.roots import (
    INSTALLED,
    WITHOUT_TMPDIR,
    InstalledMachine,
    install_packages,
)
from tests.support.pool import until

GUESTS_AND_SSH: Final = (
    *("qemu-system-x86", "qemu-utils", "ovmf", "grub-pc-bin", "swtpm-tools", "nftables"),
    *("smartmontools", "openssh-server"),
)
CONTROL_GROUPS: Final = Path("/sys/fs/cgroup")
# If the test machine does not run systemd, each lab machine needs its own cgroups.
IN_CONTROL_GROUP: Final = f"""\
for tree in {CONTROL_GROUPS}/systemd {CONTROL_GROUPS}/unified; do
    [ -d $tree ] || continue
    mkdir -p $tree/$0
    echo $$ >$tree/$0/cgroup.procs
done
exec "$@\""""

# A shutdown first evacuates the guests, one machine at a time.
SHUTDOWN_TIMEOUT_S: Final = 240.0
CONSOLE_TAIL_CHARS: Final = 2_000
DISK_SIZE: Final = "40G"
# EXT4_IOC_SHUTDOWN with EXT4_GOING_FLAGS_NOLOGFLUSH stops all writes, even to the file system's
# journal.
SHUTDOWN: Final = 0x8004587D
NO_FLUSH: Final = (2).to_bytes(4, "little")
HAS_SYSTEMD: Final = pytest.mark.skipif(
    shutil.which("systemd-nspawn") is None, reason="needs systemd-nspawn"
)
# The pytest marks for tests that use booted machines.
BOOTED: Final = [*INSTALLED, HAS_SYSTEMD]


class BootedMachine(InstalledMachine):
    """A machine that boots its Linux distribution in a container. It has no KVM."""

    packages = (*InstalledMachine.packages, *GUESTS_AND_SSH)
    _container: subprocess.Popen[bytes] | None = None

    def prepare(self) -> None:
        """Mount and configure the root file system. The machine's systemd mounts the rest."""
        super().prepare()
        for mounted in ("proc", "dev"):
            subprocess.run(["umount", str(self.directory / mounted)], check=True)
        (self.directory / "usr/sbin/policy-rc.d").unlink()
        (self.directory / "etc/machine-id").write_text("")
        (self.directory / "etc/hostname").write_text(f"{self.name}\n")
        (self.directory / "etc/hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 {self.name}\n")
        self.configure_libvirt()

    def configure_libvirt(self) -> None:
        """Adapt libvirt's settings to the lab."""
        # A container may not modify version 1 cgroups.
        with (self.directory / "etc/libvirt/qemu.conf").open("a") as settings:
            settings.write("cgroup_controllers = []\n")
            # The shared directory is not NFS, so libvirt changes a disk's owner back to root after
            # its guest has migrated away.
            settings.write('user = "root"\ngroup = "root"\n')

    def boot(self) -> None:
        """Power the machine on, and wait until systemd has finished starting its units."""
        self.set_cable(is_plugged=True)
        name = self._netns.name
        keeps_unit = [] if Path("/run/systemd/system").exists() else ["--keep-unit"]
        # Enter the network namespace first. If systemd-nspawn did that, the container's /sys would
        # show the test machine's network, including other labs' bridges.
        argv = ["nsenter", f"--net={self._netns}", "sh", "-ec", IN_CONTROL_GROUP, name]
        argv += ["systemd-nspawn", "--boot", "--register=no", *keeps_unit, f"--machine={name}"]
        argv += [f"--directory={self.directory}", "--capability=CAP_NET_ADMIN"]
        with self._console.open("ab") as output:
            self._container = subprocess.Popen(
                argv,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                preexec_fn=die_with_parent,
            )
        until(self._is_up, what=f"{self.name} has booted", timeout_s=COMMAND_TIMEOUT_S)

    @property
    def is_off(self) -> bool:
        """Whether the machine has stopped. After a reboot, it stays off until `boot` is called."""
        return self._container is None or self._container.poll() is not None

    def clone_disk_from(self, other: BootedMachine) -> None:
        """Replace this machine's disk by a copy of another's. This machine must be powered off."""
        self.restore_image(other.layers()[0])

    def save_image(self, image: Path) -> None:
        """Copy this machine's disk. The machine must be powered off."""
        subprocess.run(["cp", "--archive", str(self.layers()[0]), str(image)], check=True)

    def restore_image(self, image: Path) -> None:
        """Replace this machine's disk by a copy of an image. The machine must be powered off."""
        subprocess.run(["umount", "--recursive", "--lazy", str(self.directory)], check=True)
        shutil.rmtree(own := self.layers()[0])
        subprocess.run(["cp", "--archive", str(image), str(own)], check=True)
        self.mount_root()

    def reinstall(self) -> None:
        """Replace the operating system by a new one without vmpool. The machine must be off."""
        subprocess.run(["umount", "--recursive", "--lazy", str(self.directory)], check=True)
        for layer in self.layers():
            shutil.rmtree(layer)
        self.prepare()

    def argv(self, *command: str) -> list[str]:
        """The command line that runs a command on this machine."""
        enter = ("nsenter", f"--target={self._init_pid()}", "--all")
        return [*enter, *WITHOUT_TMPDIR, *command]

    def install(self, package: Path) -> None:
        """Install a .deb file inside the running machine, as an administrator would."""
        shutil.copy(package, self.shared)
        self.install_packages(f"/srv/{package.name}")

    def install_packages(self, *packages: str, by: str = "install") -> None:
        """Install packages with the apt-get subcommand `by`, using the test machine's network."""
        install_packages(*packages, inside=self.online_argv(), by=by)

    def online_argv(self, *command: str) -> list[str]:
        """The command line that runs a command on this machine, in the test machine's network."""
        namespaces = ("--mount", "--uts", "--ipc", "--pid")
        return ["nsenter", f"--target={self._init_pid()}", *namespaces, *command]

    def purge(self) -> None:
        """Remove vmpool and its configuration."""
        self.command("dpkg", "--purge", "vmpool")

    def stop(self) -> None:
        """Simulate a power failure."""
        if self._container is None:
            return
        # Unplug first, or the kernel would immediately notify the peers that their connections have
        # closed.
        self.set_cable(is_plugged=False)
        with suppress(ProcessLookupError, subprocess.TimeoutExpired):
            if first := self._init_pid():
                os.kill(first, signal.SIGKILL)
                # systemd-nspawn exits when all processes are gone. Only then can the cgroups be
                # removed.
                self._container.wait(COMMAND_TIMEOUT_S)
        self._container.kill()
        self._container.wait()

    def shut_down(self) -> None:
        """Shut the machine down cleanly with `systemctl poweroff`, and wait until it is off."""
        assert self._container is not None, "the machine is off"
        self.command("systemctl", "poweroff", "--no-block")
        self._container.wait(SHUTDOWN_TIMEOUT_S)

    def remove(self) -> None:
        """Unmount the root file system, and remove the machine's cgroups."""
        super().remove()
        for tree in CONTROL_GROUPS.glob(f"*/{self._netns.name}"):
            subprocess.run(["find", str(tree), "-depth", "-type", "d", "-delete"], check=False)

    @property
    def _console(self) -> Path:
        return self.directory.with_name(f"{self.name}.boot")

    def _init_pid(self) -> int:
        """Return the PID of the machine's systemd as seen from outside, or 0 if there is none."""
        assert self._container is not None, "the machine is off"
        pid = self._container.pid
        with suppress(FileNotFoundError):
            found = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
            return int(found[0]) if found else 0
        return 0

    def _runs(self, process: Path) -> bool:
        # Some services have a private network, such as virtlogd on Debian 13.
        init = self._init_pid() if self._container else 0
        return super()._runs(process) or (
            init != 0 and (process / "ns/pid").samefile(f"/proc/{init}/ns/pid")
        )

    def _is_up(self) -> bool:
        if not self._init_pid():
            assert self._container is not None
            output = self._console.read_text(errors="replace")[-CONSOLE_TAIL_CHARS:]
            if "unsupported legacy cgroup hierarchy" in output:
                pytest.skip(f"{self.release} requires cgroup v2 to boot")
            assert self._container.poll() is None, f"the machine does not boot: {output}"
            return False
        argv = self.argv("systemctl", "is-system-running")
        done = subprocess.run(argv, capture_output=True, text=True, check=False)
        return done.stdout.strip() in {"running", "degraded"}


class MachineWithDisk(BootedMachine):
    """A machine that writes everything except /srv to its own ext4 image.

    This lets a power failure discard unflushed writes. Merely killing the processes would leave
    their writes in the page cache, from where they would still reach the disk.
    """

    _has_lost_power = False

    def prepare(self) -> None:
        """Create the disk image, and mount the machine's root file system on it."""
        subprocess.run(["truncate", f"--size={DISK_SIZE}", str(self._image)], check=True)
        subprocess.run(["mkfs.ext4", "-q", "-m", "0", str(self._image)], check=True)
        self._mount_disk()
        super().prepare()

    def layers(self) -> tuple[Path, Path]:
        """Return the overlay's upper and work directories, which are on the disk image."""
        return self._disk / "changes", self._disk / "work"

    def boot(self) -> None:
        """Power the machine on. After a power failure, its disk has only the flushed writes."""
        if self._has_lost_power:
            self._remount_disk_copy()
            self._has_lost_power = False
        super().boot()

    def stop(self) -> None:
        """Simulate a power failure, which discards unflushed writes."""
        is_on = self._container is not None and self._container.poll() is None
        super().stop()
        if is_on:
            disk = os.open(self._disk, os.O_RDONLY)
            fcntl.ioctl(disk, SHUTDOWN, NO_FLUSH)
            os.close(disk)
            self._has_lost_power = True

    def delete_layers(self) -> None:
        """Unmount and delete the disk image."""
        subprocess.run(["umount", "--lazy", str(self._disk)], check=True)
        self._image.unlink()

    @property
    def _disk(self) -> Path:
        return self.directory.with_name(f"{self.name}.disk")

    @property
    def _image(self) -> Path:
        return self.directory.with_name(f"{self.name}.img")

    def _mount_disk(self) -> None:
        self._disk.mkdir(exist_ok=True)
        subprocess.run(["mount", "-o", "loop", str(self._image), str(self._disk)], check=True)

    def _remount_disk_copy(self) -> None:
        """Replace the disk image by a copy, and mount the copy.

        Machines that have booted in the meantime keep the original file system mounted.
        """
        for mounted in (self.directory, self._disk):
            subprocess.run(["umount", "--recursive", "--lazy", str(mounted)], check=True)
        copy = self._image.with_suffix(".copy")
        subprocess.run(["cp", str(self._image), str(copy)], check=True)
        copy.replace(self._image)
        self._mount_disk()
        self.mount_root()
