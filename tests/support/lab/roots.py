"""Lab machines with their own root file system, on which packages are installed.

The base file systems are built once and stored in the lab's cache: one for each distribution
release (deploy/package/rootfs.py), and one for each set of packages. Requires root.
"""

import hashlib
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.hosts import default_cache
from deploy.lab.network import LabNetwork
from deploy.lab.preflight import lab_unavailable_reason
from deploy.package.rootfs import building, minimal_root, mount_overlay, run
from tests.support.lab.machines import CleanMachine

# The packages that a machine has before vmpool is installed.
BASE_PACKAGES: Final = ("python3", "libvirt-daemon-system")
# The package cache that all labs share. Only `install_packages` takes its lock, so the other apt
# commands of a machine use the machine's default cache.
SHARED_CACHE: Final = "var/cache/lab-packages"
APT: Final = (
    *("apt-get", "--yes", "--quiet", "--no-install-recommends", "--allow-downgrades"),
    "--option=DPkg::Options::=--force-confold",
    f"--option=Dir::Cache::Archives=/{SHARED_CACHE}",
)
# The tests' temporary directory does not exist inside a machine.
WITHOUT_TMPDIR: Final = ("env", "--unset=TMPDIR")

# The pytest marks for tests with such machines. INSTALLED is for those that CI does not run.
ROOTS: Final = [
    pytest.mark.lab,
    pytest.mark.timeout(3600),  # the first run downloads the distribution's packages
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
    pytest.mark.skipif(shutil.which("debootstrap") is None, reason="needs debootstrap"),
]
INSTALLED: Final = [*ROOTS, pytest.mark.nightly, pytest.mark.installed]


class InstalledMachine(CleanMachine):
    """A machine with the root file system of a distribution release, given by its code name."""

    program = "/usr/bin/vmpool"
    packages: tuple[str, ...] = BASE_PACKAGES

    def __init__(
        self, directory: Path, network: LabNetwork, number: int, *, release: str = ""
    ) -> None:
        self.release = release or chosen_release()
        super().__init__(directory, network, number)

    def prepare(self) -> None:
        """Mount the machine's root file system, a copy-on-write overlay of the cached base."""
        self.mount_root()
        _mount_system(self.directory)
        self.fabric = Path("/srv/fabric")

    def mount_root(self) -> None:
        """Mount the root overlay, and the shared directory as /srv."""
        layers = self.layers()
        for directory in (self.directory, self.shared, *layers):
            directory.mkdir(exist_ok=True)
        below = [package_layer(self.release, self.packages), minimal_root(self.release)]
        mount_overlay(self.directory, below, *layers)
        run("mount", "--bind", str(self.shared), str(self.directory / "srv"))

    def layers(self) -> tuple[Path, Path]:
        """Return the overlay's upper and work directories, which must be on one file system."""
        changes, work = (self.directory.with_name(f"{self.name}.{x}") for x in ("changes", "work"))
        return changes, work

    @property
    def shared(self) -> Path:
        """The directory that all machines mount as /srv."""
        return self.directory.with_name("shared")

    def inside(self, *command: str) -> list[str]:
        """Return the command line that runs a command chrooted to the machine's root."""
        return ["chroot", str(self.directory), *WITHOUT_TMPDIR, *command]

    def install(self, package: Path) -> None:
        """Install a package file."""
        shutil.copy(package, self.directory / "root")
        install_packages(f"/root/{package.name}", inside=self.inside())

    def remove(self) -> None:
        """Unmount the machine's root file system, and delete what the machine has written to it."""
        run("umount", "--recursive", "--lazy", str(self.directory))
        self.delete_layers()

    def delete_layers(self) -> None:
        """Delete the overlay's layers. pytest would keep their 800 MB until its run ends."""
        run("rm", "--recursive", "--force", "--one-file-system", *map(str, self.layers()))


def chosen_release() -> str:
    """Return the code name in VMPOOL_LAB_RELEASE, or by default the test machine's own."""
    if chosen := os.environ.get("VMPOOL_LAB_RELEASE"):
        return chosen
    lines = Path("/etc/os-release").read_text().splitlines()
    return next(line.split("=")[1] for line in lines if line.startswith("VERSION_CODENAME="))


def package_layer(release: str, packages: Sequence[str], *, over: Sequence[Path] = ()) -> Path:
    """Return the overlay layer that adds these packages to a release's bare root.

    The layer is built on first use and then cached, so it must not be modified. `over` are the
    layers between the new one and the bare root, uppermost first.
    """
    bare = minimal_root(release)
    recipe = " ".join([*packages, *(layer.name for layer in over)])
    choice = hashlib.sha256(recipe.encode()).hexdigest()[:12]
    cached = bare.with_name(f"{release}-{choice}")
    with building(cached):
        if not cached.exists():
            _build_layer(cached, packages, [*over, bare])
    return cached


def _build_layer(cached: Path, packages: Sequence[str], below: list[Path]) -> None:
    draft, work, root = (cached.with_suffix(f".{part}") for part in ("draft", "work", "root"))
    for directory in (draft, work, root):
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir()
    mount_overlay(root, below, draft, work)
    _mount_system(root)
    try:
        run("chroot", str(root), "apt-get", "update", "--quiet")
        install_packages(*packages, inside=["chroot", str(root)])
    finally:
        run("umount", "--recursive", "--lazy", str(root))
        shutil.rmtree(work)
        root.rmdir()
    draft.rename(cached)


def _mount_system(root: Path) -> None:
    """Give a root /proc, /dev, the shared package cache and the DNS configuration."""
    run("mount", "-t", "proc", "proc", str(root / "proc"))
    run("mount", "--bind", "/dev", str(root / "dev"))
    packages = default_cache() / "packages"
    for directory in (packages / "partial", root / SHARED_CACHE):
        directory.mkdir(parents=True, exist_ok=True)
    run("mount", "--bind", str(packages), str(root / SHARED_CACHE))
    shutil.copy("/etc/resolv.conf", root / "etc/resolv.conf")


def install_packages(*packages: str, inside: Sequence[str], by: str = "install") -> None:
    """Install packages with apt-get in another root file system.

    Args:
        inside: The command prefix that enters the root file system.
        by: The apt-get subcommand.
    """
    # All labs share the package cache, and apt fails instead of waiting for its lock.
    lock = ("flock", str(default_cache() / "packages.lock"))
    settings = (*WITHOUT_TMPDIR, "DEBIAN_FRONTEND=noninteractive")
    run(*lock, *inside, *settings, *APT, by, *packages)
