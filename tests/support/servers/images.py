"""Builds the root file systems, the disk image and the package of the virtual servers.

Everything is built natively, in overlays and chroots, and is cached under a hash of its inputs.
"""

import hashlib
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.hosts import default_cache
from deploy.package.fresh import build_for_release
from deploy.package.rootfs import minimal_root, mount_overlay, run
from deploy.package.signing import signing_key
from tests.support.lab.roots import WITHOUT_TMPDIR, package_layer

# The version of each Debian release, by its code name.
RELEASES: Final = {"bookworm": 12, "trixie": 13}
# The release whose QEMU emulates the servers, and which runs the master and the storage.
NATIVE_RELEASE: Final = "trixie"
CHECKOUT: Final = Path(__file__).parents[3]
# A minimal installation of Debian, and the dependencies of the package.
SYSTEM_PACKAGES: Final = (
    *("systemd-sysv", "udev", "dbus", "libpam-systemd", "ifupdown", "linux-image-amd64"),
    *("openssh-server", "sudo", "procps", "kmod", "python3", "gpgv", "iproute2", "tzdata"),
    "nftables",
)
SERVICE_PACKAGES: Final = (
    *("nfs-ganesha", "nfs-ganesha-vfs", "tgt"),
    *("openipmi", "ipmitool", "fence-agents-ipmilan"),
)
EMULATOR: Final = "qemu-system-x86_64"
EMULATOR_INPUTS: Final = tuple(
    Path(__file__).with_name(name) for name in ("build-emulator.sh", "emulator.patch")
)
EMULATOR_BUILD_PACKAGES: Final = (
    *("gcc", "libc6-dev", "dpkg-dev", "meson", "ninja-build", "pkgconf", "python3-venv"),
    *("libglib2.0-dev", "zlib1g-dev"),
)
ZFS_SCRIPT: Final = Path(__file__).with_name("build-zfs.sh")
CEPH_PACKAGE: Final = "ceph-common"
# The related packages that are not requested for the image. Other packages depend on fuse3, and only
# the test of Ceph adds Ceph's tools.
OMITTED_PACKAGES: Final = ("fuse3", CEPH_PACKAGE)
# A change to any other file of the product does not rebuild the package: see `sources.py`.
PACKAGE_INPUTS: Final = (
    *("pyproject.toml", "requirements", "deploy/systemd", "deploy/lab/guest*"),
    *("deploy/package/build.sh", "deploy/package/p*", "deploy/dependencies/python.json"),
)
# The emulator and the ZFS module each take a quarter of an hour on two busy cores.
BUILD_TIMEOUT_S: Final = 3_600.0
DISK_SIZE: Final = "30G"
# NFS clients renew their lease too late if their clock is slow, but any request also renews it.
NFS_KEEPALIVE: Final = """\
[Service]
ExecStart=/bin/sh -c 'while sleep 4; do df --type=nfs4 >/dev/null 2>&1; done'
[Install]
WantedBy=multi-user.target
"""
FILES: Final = {
    "etc/fstab": "/dev/vda / ext4 errors=remount-ro 0 1\n",
    "etc/resolv.conf": "",
    "etc/initramfs-tools/modules": "virtio_pci\nvirtio_blk\next4\n",
    "etc/initramfs-tools/conf.d/small": "MODULES=list\n",
    "etc/systemd/system/nfs-keepalive.service": NFS_KEEPALIVE,
}
# The units that would only use CPU time.
MASKED_UNITS: Final = (
    *("apt-daily.timer", "apt-daily-upgrade.timer", "dpkg-db-backup.timer", "man-db.timer"),
    *("fstrim.timer", "e2scrub_all.timer", "e2scrub_reap.service", "getty.target"),
    *("ldconfig.service", "systemd-journal-catalog-update.service"),
)


def cache_directory() -> Path:
    """Return the directory with the images, the packages and the pools."""
    directory = default_cache() / "servers"
    directory.mkdir(parents=True, exist_ok=True)
    return directory


def server_layers(release: str) -> list[Path]:
    """Return the layers of a server's root file system without vmpool, uppermost first."""
    return _layers(release, (*_related_packages("Suggests"), "bridge-utils"))


def service_layers() -> list[Path]:
    """Return the layers of the machine that runs natively, uppermost first."""
    return [_emulator_layer(), *_layers(NATIVE_RELEASE, SERVICE_PACKAGES)]


def _emulator_layer() -> Path:
    """Return a layer with the patched emulator, which precedes Debian's in the search path."""
    recipe = _digest(b"".join(file.read_bytes() for file in EMULATOR_INPUTS))
    with _cached("emulator", recipe) as (layer, draft):
        if draft:
            tools = package_layer(NATIVE_RELEASE, EMULATOR_BUILD_PACKAGES)
            with temporary_overlay([tools, minimal_root(NATIVE_RELEASE)]) as root:
                for file in EMULATOR_INPUTS:
                    shutil.copy(file, root / "root")
                run_in(root, "env", "--chdir=/root", "./build-emulator.sh")
                program = draft / "usr/local/bin" / EMULATOR
                run("install", "-D", str(root / "root" / EMULATOR), str(program))
    return layer


def _layers(release: str, additional: Sequence[str]) -> list[Path]:
    stock = ("--install-recommends", *SYSTEM_PACKAGES, *_related_packages("Recommends"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("INITRD", "No")  # `server_image` builds a smaller one.
        base = package_layer(release, stock)
        return [package_layer(release, additional, over=[base]), base, minimal_root(release)]


def _related_packages(field: str) -> list[str]:
    """Return the packages in a field of vmpool's control file, with the first of alternatives."""
    script = (CHECKOUT / "deploy/package/build.sh").read_text()
    (line,) = re.findall(rf"^{field}: (.*)$", script, flags=re.MULTILINE)
    names = (entry.split()[0] for entry in line.split(", "))
    return [name for name in names if name not in OMITTED_PACKAGES]


def ceph_archive(release: str) -> bytes:
    """Return a tar archive of the programs and libraries that Ceph's tools add to a server.

    An installation on the server itself would take many minutes.
    """
    layer = package_layer(release, (CEPH_PACKAGE,), over=server_layers(release)[:-1])
    files = ("usr/bin/ceph", "usr/bin/rbd", "usr/lib")
    return subprocess.check_output(("tar", "-c", "-C", str(layer), *files))


def zfs_archive(release: str) -> bytes:
    """Return a tar archive of Debian's ZFS module for a server's kernel, with its tools and units."""
    layers = server_layers(release)
    (kernel,) = {x.name for layer in layers for x in layer.glob("usr/lib/modules/*")}
    recipe = _digest(repr(layers).encode() + ZFS_SCRIPT.read_bytes())
    with _cached(f"zfs-{release}", recipe) as (directory, draft):
        if draft:
            tools = package_layer(release, ("dkms", f"linux-headers-{kernel}"), over=layers[:-1])
            with temporary_overlay([tools, *layers]) as root:
                shutil.copy(ZFS_SCRIPT, root / "root")
                run_in(root, "env", "--chdir=/root", f"./{ZFS_SCRIPT.name}", kernel)
                shutil.copy(root / "root/zfs.tar", draft)
    return (directory / "zfs.tar").read_bytes()


def server_image(release: str) -> Path:
    """Return a directory with `disk.raw`, `vmlinuz` and `initrd.img` of a server without vmpool."""
    layers = server_layers(release)
    recipe = _digest(repr((layers, FILES, MASKED_UNITS, DISK_SIZE)).encode())
    with _cached(f"image-{release}", recipe) as (image, draft):
        if draft:
            with temporary_overlay(layers) as root:
                _configure(root)
                for name in ("vmlinuz", "initrd.img"):
                    (file,) = root.glob(f"boot/{name}-*")
                    shutil.copy(file, draft / name)
                run("mkfs.ext4", "-q", "-d", str(root), str(draft / "disk.raw"), DISK_SIZE)
    return image


def _configure(root: Path) -> None:
    write_files(root, FILES)
    (kernel,) = (root / "usr/lib/modules").iterdir()
    run_in(root, "update-initramfs", "-c", "-k", kernel.name)
    run_in(root, "systemctl", "mask", *MASKED_UNITS)
    run_in(root, "systemctl", "enable", "nfs-keepalive")
    # The bare root has settings for installations in a chroot.
    for name in ("usr/sbin/policy-rc.d", "etc/dpkg/dpkg.cfg.d/no-power-cuts-here"):
        (root / name).unlink()


def package_file(release: str) -> Path:
    """Return vmpool's package for a release. Its Python files may be older than the checkout's."""
    names = tracked_files(*PACKAGE_INPUTS)
    recipe = _digest(b"".join((CHECKOUT / name).read_bytes() for name in names))
    with _cached(f"package-{release}", recipe) as (directory, draft):
        if draft:
            with signing_key("") as key:
                build_for_release(release, draft, key)
            shutil.rmtree(draft / f"{release}-fresh")
    (package,) = directory.glob("*.deb")
    return package


def tracked_files(*patterns: str) -> list[str]:
    """Return the checkout's files that match git's pathspecs, except those that git ignores."""
    options = ("-z", "--cached", "--others", "--exclude-standard")
    listed = run("git", "-C", str(CHECKOUT), "ls-files", *options, "--", *patterns)
    return sorted(name for name in listed.split("\0") if (CHECKOUT / name).is_file())


@contextmanager
def _cached(kind: str, recipe: str) -> Iterator[tuple[Path, Path | None]]:
    """Yield a directory in the cache and, if it does not exist, a draft for the block to fill."""
    directory = cache_directory() / f"{kind}-{recipe}"
    if directory.exists():
        yield directory, None
        return
    for outdated in cache_directory().glob(f"{kind}-*"):
        shutil.rmtree(outdated)
    draft = directory.with_suffix(".draft")
    draft.mkdir()
    yield directory, draft
    draft.rename(directory)


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:12]


@contextmanager
def temporary_overlay(layers: list[Path]) -> Iterator[Path]:
    """Yield a root file system with these layers. Changes to it are discarded."""
    with tempfile.TemporaryDirectory(dir=cache_directory()) as name:
        root, changes, work = (Path(name, part) for part in ("root", "changes", "work"))
        for directory in (root, changes, work):
            directory.mkdir()
        mount_overlay(root, layers, changes, work)
        try:
            yield root
        finally:
            run("umount", "--recursive", "--lazy", str(root))


@contextmanager
def mounted_disk(disk: Path) -> Iterator[Path]:
    """Yield the root file system of a server that is powered off."""
    root = disk.with_suffix(".mounted")
    root.mkdir(exist_ok=True)
    run("mount", "-o", "loop", str(disk), str(root))
    try:
        yield root
    finally:
        subprocess.run(["umount", str(root)], check=True)
        root.rmdir()


def run_in(root: Path, *command: str, prefix: Sequence[str] = ()) -> str:
    """Run a command natively in a root file system, which gets /proc, /dev and an empty /run.

    `prefix` is a command that enters other namespaces first.
    """
    script = (
        'mount -t proc proc "$0/proc"; mount --bind /dev "$0/dev"; mount -t tmpfs run "$0/run"; '
        'exec chroot "$0" "$@"'
    )
    environment = (*WITHOUT_TMPDIR, "LC_ALL=C.UTF-8", "DEBIAN_FRONTEND=noninteractive")
    argv = (*prefix, "unshare", "--mount", "sh", "-ec", script, str(root), *environment, *command)
    return run(*argv, timeout_s=BUILD_TIMEOUT_S)


def write_files(root: Path, files: dict[str, str]) -> None:
    """Write text files below `root`. A file that starts with #! is executable."""
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        path.write_text(text)
        os.chmod(path, 0o755 if text.startswith("#!") else 0o644)
