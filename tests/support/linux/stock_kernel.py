"""Runs a command under Debian's stock kernel in QEMU, on the test machine's file system.

Use it for features that User Mode Linux lacks too, such as nftables' inet family. The CPU is
emulated, so programs take ten times as long. The root is that of machine.py. The machine has no
network interface.
"""

import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from tests.support.linux.cpio import directory, executable, write_archive
from tests.support.linux.image import COMMAND_LINE, find_one, kernel_packages, read_module
from tests.support.linux.machine import CommandResult, initramfs, package_layer, result_of

# In the order of their dependencies.
_ROOT_MODULES: Final = (
    *("virtio_ring", "virtio", "virtio_pci_modern_dev", "virtio_pci_legacy_dev", "virtio_pci"),
    *("netfs", "fscache", "9pnet", "9pnet_virtio", "9p", "overlay"),
)


def run_under_stock_kernel(
    command: str, *, cache: Path, packages: tuple[str, ...], timeout_s: float
) -> CommandResult:
    """Run a shell command under Debian's kernel, with additional Debian packages."""
    layer = package_layer(cache, packages, tuple(kernel_packages(["linux-image-amd64"])))
    files = [*initramfs(layer, command), directory("modules")]
    for number, name in enumerate(_ROOT_MODULES):
        if content := read_module(layer / "usr/lib/modules", name):
            files.append(executable(f"modules/{number:02}.ko", content))
    with tempfile.TemporaryDirectory(prefix="vmpool-linux-") as name:
        initrd, console = Path(name, "initrd"), Path(name, "console")
        with initrd.open("wb") as output:
            write_archive(output, files)
        argv = ["qemu-system-x86_64", "-nodefaults", "-display", "none", "-no-reboot", "-m", "2G"]
        argv += ["-kernel", str(find_one(layer, "vmlinuz*")), "-initrd", str(initrd)]
        argv += ["-append", f"{COMMAND_LINE} panic=-1", "-serial", f"file:{console}"]
        for tag, path in (("machine", "/"), ("packages", layer)):
            share = f"local,path={path},mount_tag={tag},security_model=none,multidevs=remap"
            argv += ["-virtfs", f"{share},readonly=on"]
        with suppress(subprocess.TimeoutExpired):
            subprocess.run(argv, stdin=subprocess.DEVNULL, timeout=timeout_s, check=True)
        return result_of(console.read_text(errors="replace"))
