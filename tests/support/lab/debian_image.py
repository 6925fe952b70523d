"""Builds a Debian 13 guest image that resembles Debian's cloud images. Requires root.

The image has a GPT with one ext4 partition, GRUB for BIOS, the cloud kernel, systemd-networkd
behind netplan, cloud-init with the user `debian`, and sshd. Unlike Debian's images, it also has the
QEMU guest agent, and systemd arms the watchdog. It has no machine ID and no SSH host keys yet.

The image is stored in the lab's cache. It is built again when this file changes.
`python -m tests.support.lab.debian_image` builds it and prints its path.
"""

import hashlib
import shutil
import struct
import tempfile
from pathlib import Path
from typing import Final

from deploy.lab.hosts import default_cache
from deploy.package.rootfs import minimal_root, mount_overlay, run
from tests.support.lab.roots import WITHOUT_TMPDIR, package_layer

RELEASE: Final = "trixie"
PACKAGES: Final = (
    *("systemd-sysv", "systemd-timesyncd", "udev", "dbus", "libpam-systemd", "login", "sudo"),
    *("linux-image-cloud-amd64", "initramfs-tools", "zstd", "kmod", "grub-pc-bin", "grub2-common"),
    *("cloud-init", "cloud-guest-utils", "netplan.io", "openssh-server", "qemu-guest-agent"),
    *("e2fsprogs", "gdisk", "fdisk", "iproute2", "procps", "pciutils", "sqlite3"),
)
# The timeouts allow for an emulated CPU on a busy machine.
SYSTEMD_SETTINGS: Final = """\
[Manager]
RuntimeWatchdogSec=90
DefaultTimeoutStartSec=600
DefaultDeviceTimeoutSec=600
"""
# These options save CPU time at each boot.
FAST_BOOT: Final = "quiet mitigations=off cryptomgr.notests modprobe.blacklist=kvm_amd,kvm_intel"
FILES: Final = {
    "etc/fstab": "LABEL=root / ext4 rw,errors=remount-ro,x-systemd.growfs 0 1\n",
    "etc/hostname": "localhost\n",
    "etc/machine-id": "uninitialized\n",
    # With the driver in the initramfs, systemd finds the watchdog as soon as it starts.
    "etc/initramfs-tools/modules": "virtio_blk\ni6300esb\n",
    "etc/initramfs-tools/conf.d/small": "MODULES=list\n",
    "etc/systemd/system.conf.d/lab.conf": SYSTEMD_SETTINGS,
    "boot/grub/grub.cfg": (
        f"linux /vmlinuz root=LABEL=root ro console=ttyS0,115200 {FAST_BOOT}\n"
        "initrd /initrd.img\nboot\n"
    ),
}
# The files that identify one installation, or that only the build needs.
REMOVED: Final = (
    *("etc/ssh/ssh_host_*", "var/lib/dbus/machine-id", "etc/resolv.conf"),
    *("usr/sbin/policy-rc.d", "var/lib/apt/lists/*_*", "var/cache/apt/archives/*.deb"),
)
# The units that would only use CPU time.
MASKED_UNITS: Final = (
    *("apt-daily.timer", "apt-daily-upgrade.timer", "dpkg-db-backup.timer", "e2scrub_reap.service"),
    *("ldconfig.service", "systemd-journal-catalog-update.service", "getty.target"),
)
GRUB_MODULES: Final = "boot/grub/i386-pc"
SECTOR_BYTES: Final = 512
DISK_BYTES: Final = 3 << 30
# The first sectors of the BIOS boot partition and of the root partition, and the size of the latter.
CORE_SECTOR: Final = 2048
ROOT_SECTOR: Final = 8192
ROOT_KIB: Final = (DISK_BYTES >> 10) - 8192
# The offsets at which boot.img and core.img store the number of the next sector to load.
BOOT_POINTER: Final = 0x5C
CORE_POINTER: Final = 0x1F4
BOOT_CODE_BYTES: Final = 440


def debian_image() -> Path:
    """Return the path of the cached qcow2 image, and build it if necessary. Do not modify it.

    Raises:
        LabUnavailable: no Debian archive is reachable.
        LabFailed: a build command failed.
    """
    recipe = hashlib.sha256(Path(__file__).read_bytes()).hexdigest()[:12]
    image = default_cache() / f"debian13-{recipe}.qcow2"
    if image.exists():
        return image
    layers = [package_layer(RELEASE, PACKAGES), minimal_root(RELEASE)]
    with tempfile.TemporaryDirectory(dir=image.parent) as name:
        root, changes, work = (Path(name, part) for part in ("root", "changes", "work"))
        raw, draft = Path(name, "disk.raw"), Path(name, "disk.qcow2")
        for directory in (root, changes, work):
            directory.mkdir()
        mount_overlay(root, layers, changes, work)
        try:
            _configure(root)
            _write_disk(root, raw)
        finally:
            run("umount", "--recursive", "--lazy", str(root))
        run("qemu-img", "convert", "-O", "qcow2", str(raw), str(draft))
        for outdated in image.parent.glob("debian13-*.qcow2"):
            outdated.unlink()
        return draft.rename(image)


def _run_inside(root: Path, *command: str) -> None:
    """Run a command in the guest's root file system, with /proc and /dev mounted."""
    script = 'mount -t proc proc "$0/proc"; mount --bind /dev "$0/dev"; exec chroot "$0" "$@"'
    run("unshare", "--mount", "sh", "-ec", script, str(root), *WITHOUT_TMPDIR, *command)


def _configure(root: Path) -> None:
    """Turn a root file system with the installed packages into that of a cloud image."""
    for name, text in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    _run_inside(root, "update-initramfs", "-u")
    _run_inside(root, "systemctl", "enable", "systemd-networkd")
    _run_inside(root, "systemctl", "mask", *MASKED_UNITS)
    shutil.copytree(root / "usr/lib/grub/i386-pc", root / GRUB_MODULES, dirs_exist_ok=True)
    options = ("-O", "i386-pc", "-p", "(hd0,gpt1)/boot/grub", "-o", f"/{GRUB_MODULES}/core.img")
    _run_inside(root, "grub-mkimage", *options, "biosdisk", "part_gpt", "ext2")
    for path in [path for pattern in REMOVED for path in root.glob(pattern)]:
        path.unlink()


def _write_disk(root: Path, raw: Path) -> None:
    """Write a bootable raw disk image that contains the file system `root`."""
    # The guest's own sgdisk creates the partitions, so the test machine does not need one.
    with (root / raw.name).open("wb") as disk:
        disk.truncate(DISK_BYTES)
    bios_boot = ("-n", f"14:{CORE_SECTOR}:{ROOT_SECTOR - 1}", "-t", "14:ef02")
    linux = ("-n", f"1:{ROOT_SECTOR}:+{ROOT_KIB}K", "-t", "1:8304")
    _run_inside(root, "sgdisk", *bios_boot, *linux, f"/{raw.name}")
    run("mv", str(root / raw.name), str(raw))
    options = ("-q", "-L", "root", "-d", str(root), "-E", f"offset={ROOT_SECTOR * SECTOR_BYTES}")
    run("mkfs.ext4", *options, str(raw), f"{ROOT_KIB}k")
    # This is the work of grub-install, which needs a block device.
    boot = bytearray((root / GRUB_MODULES / "boot.img").read_bytes())
    core = bytearray((root / GRUB_MODULES / "core.img").read_bytes())
    struct.pack_into("<Q", boot, BOOT_POINTER, CORE_SECTOR)
    struct.pack_into("<Q", core, CORE_POINTER, CORE_SECTOR + 1)
    with raw.open("r+b") as target:
        target.write(boot[:BOOT_CODE_BYTES])
        target.seek(CORE_SECTOR * SECTOR_BYTES)
        target.write(core)


if __name__ == "__main__":
    print(debian_image())  # noqa: T201 - the result of the command
