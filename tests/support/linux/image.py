"""Builds a small Linux guest: a distribution's kernel, and an initramfs that prints ticks.

Use it only for tests that need Linux's own drivers, because it takes seconds of CPU time to boot
under emulation. All other tests use the lab's guest, deploy/lab/guest.c, which prints the same
lines.

Nothing is installed on the test machine: packages are downloaded with apt-get and unpacked in a
temporary directory. The file `init` documents the guest's output and its kernel arguments.
"""

import hashlib
import lzma
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.support.linux.cpio import (
    CpioEntry,
    character_device,
    directory,
    executable,
    symlink,
    write_archive,
)

# no_timer_check: under emulation on a busy machine the kernel's timer test would fail, and panic.
# The second line shortens the boot.
COMMAND_LINE: Final = (
    "console=ttyS0 sysrq_always_enabled no_timer_check quiet"
    " cryptomgr.notests nokaslr lsm=integrity mitigations=off tsc=reliable rodata=off nopti"
)

_INIT: Final = Path(__file__).with_name("init")
# Kernel packages with few drivers; the first one that exists is used.
_KERNEL_PACKAGES: Final = ("linux-image-cloud-amd64", "linux-image-kvm", "linux-image-virtual")
# In order of their dependencies; modules that are built into the kernel are skipped.
_MODULES: Final = (
    "virtio_ring",
    "virtio",
    "virtio_pci_modern_dev",
    "virtio_pci_legacy_dev",
    "virtio_pci",
    "virtio_blk",
    "failover",
    "net_failover",
    "virtio_net",
    "virtio_balloon",
    "virtio_console",
    "evdev",
    "button",
)
# The drivers that report a kernel panic to the host.
_PANIC_MODULES: Final = ("pvpanic", "pvpanic-mmio")
# The drivers for reading a CD, which only the installer loads.
_CD_MODULES: Final = (
    "scsi_common",
    "scsi_mod",
    "libata",
    "ata_piix",
    "cdrom",
    "sr_mod",
    "isofs",
)
_DOWNLOAD_TIMEOUT_S: Final = 300.0
_COMMAND_TIMEOUT_S: Final = 60.0


class LinuxUnavailable(Exception):
    """The guest cannot be built on this machine. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class LinuxImage:
    """The files for a direct kernel boot, with `COMMAND_LINE` as the command line."""

    kernel: Path
    initrd: Path


def build_linux(cache: Path) -> LinuxImage:
    """Return the guest's image in `cache`, building it on first use."""
    inputs = _INIT.read_bytes() + repr((_MODULES, _PANIC_MODULES, _CD_MODULES)).encode()
    return cached_image(cache, inputs, _KERNEL_PACKAGES, _initramfs)


def cached_image(
    cache: Path, inputs: bytes, kernels: Sequence[str], initramfs: Callable[[Path], list[CpioEntry]]
) -> LinuxImage:
    """Return an image in `cache`, building it on first use.

    Args:
        inputs: everything that determines the image, so that a change gives a new image.
        kernels: the kernel's meta packages, of which the first one that exists is used.
        initramfs: returns the archive's entries for the directory of the unpacked packages.
    """
    recipe = hashlib.sha256(inputs).hexdigest()[:12]
    image_directory = cache.resolve() / f"linux-{recipe}"
    image = LinuxImage(kernel=image_directory / "vmlinuz", initrd=image_directory / "initrd")
    if not image_directory.exists():
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".linux-", dir=cache) as work:
            built = _build(Path(work), kernels, initramfs)
            try:
                built.rename(image_directory)
            except OSError:
                # Another process may have built the same image meanwhile.
                if not image_directory.exists():
                    raise
    return image


def _build(
    work: Path, kernels: Sequence[str], initramfs: Callable[[Path], list[CpioEntry]]
) -> Path:
    unpacked = work / "unpacked"
    unpack([*kernel_packages(kernels), "busybox-static"], work, unpacked)
    image = work / "image"
    image.mkdir(mode=0o755)
    shutil.copyfile(find_one(unpacked, "vmlinuz*"), image / "vmlinuz")
    with (image / "initrd").open("wb") as output:
        write_archive(output, initramfs(unpacked))
    return image


def kernel_packages(meta_packages: Sequence[str] = _KERNEL_PACKAGES) -> list[str]:
    """Return the kernel package's name, and those of any separate binary and module packages."""
    for meta_package in meta_packages:
        kernels = _dependencies(meta_package, r"linux-image-(?:unsigned-)?\d.*")
        if kernels:
            return [kernels[0], *_dependencies(kernels[0], r"linux-(?:binary|modules)-\d.*")]
    raise LinuxUnavailable(
        f"apt knows none of {', '.join(meta_packages)}: run apt-get update on Debian or Ubuntu"
    )


def _dependencies(package: str, wanted: str) -> list[str]:
    result = run(["apt-cache", "depends", package], check=False)
    return re.findall(rf"Depends: ({wanted})$", result, flags=re.MULTILINE)


def unpack(packages: Sequence[str], work: Path, target: Path) -> None:
    """Download packages to the directory `work`, and unpack them into `target`."""
    # When run as root, apt-get downloads as the user _apt by default, who cannot write here.
    download = ["apt-get", "-qq", "-o", "APT::Sandbox::User=root", "download", *packages]
    run(download, cwd=work, timeout_s=_DOWNLOAD_TIMEOUT_S)
    for package in packages:
        archive = find_one(work, f"{package}_*.deb")
        run(["dpkg-deb", "--extract", str(archive), str(target)])
        archive.unlink()


def _initramfs(unpacked: Path) -> list[CpioEntry]:
    found = {
        name: read_module(unpacked, name) for name in (*_MODULES, *_PANIC_MODULES, *_CD_MODULES)
    }
    modules = {name: content for name, content in found.items() if content is not None}
    return [
        *(directory(path) for path in ("bin", "cd", "dev", "modules", "proc", "sys")),
        character_device("dev/console", (5, 1)),
        executable("bin/busybox", find_one(unpacked, "busybox", at="*bin").read_bytes()),
        symlink("bin/sh", "busybox"),
        executable("init", _INIT.read_bytes()),
        executable("modules/order", _lines(name for name in _MODULES if name in modules)),
        executable("modules/panic", _lines(name for name in _PANIC_MODULES if name in modules)),
        executable("modules/cd", _lines(name for name in _CD_MODULES if name in modules)),
        *(executable(f"modules/{name}.ko", content) for name, content in modules.items()),
    ]


def _lines(names: Iterable[str]) -> bytes:
    return "".join(f"{name}\n" for name in names).encode()


def read_module(unpacked: Path, name: str) -> bytes | None:
    """Return the decompressed module, None if it is built into the kernel."""
    found = sorted(unpacked.rglob(f"{name}.ko*"))
    if not found:
        return None
    path = found[0]
    match path.suffix:
        case ".ko":
            return path.read_bytes()
        case ".xz":
            return lzma.decompress(path.read_bytes())
        case ".zst":
            run(["zstd", "--quiet", "--decompress", str(path)])
            return path.with_suffix("").read_bytes()
        case _:
            raise LinuxUnavailable(f"kernel module {path.name} has an unknown compression format")


def find_one(root: Path, pattern: str, *, at: str = "") -> Path:
    """Return the only file that matches `pattern` and whose parent directory matches `at`."""
    found = [
        path for path in root.rglob(pattern) if path.is_file() and path.parent.match(at or "*")
    ]
    if len(found) != 1:
        raise LinuxUnavailable(f"expected one {pattern} in the packages, found {len(found)}")
    return found[0]


def run(
    argv: list[str],
    *,
    cwd: Path | None = None,
    check: bool = True,
    timeout_s: float = _COMMAND_TIMEOUT_S,
) -> str:
    """Run a command, and return its standard output.

    Raises:
        LinuxUnavailable: The program is not installed, or it fails and `check` is set.
    """
    try:
        result = subprocess.run(
            argv,
            cwd=cwd,
            check=check,
            capture_output=True,
            text=True,
            # apt-cache translates the word "Depends".
            env={**os.environ, "LC_ALL": "C.UTF-8"},
            timeout=timeout_s,
        )
    except FileNotFoundError as error:
        raise LinuxUnavailable(f"{argv[0]} is needed to build the Linux guest") from error
    except subprocess.CalledProcessError as error:
        raise LinuxUnavailable(f"{' '.join(argv)} failed: {error.stderr.strip()}") from error
    return result.stdout
