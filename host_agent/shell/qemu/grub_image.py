"""Builds the GRUB image that boots the guests with `PV_bootloader=pygrub`.

All guests of a host use one image, which has the same path on every host. A migrated or resumed
guest therefore finds the image that its definition names, and loads it at its next reset.

See docs/design/guests.md#foreign-guests.
"""

import functools
import io
import tarfile
import tempfile
import threading
from pathlib import Path
from typing import Final

import structlog

from host_agent.core.domains.pygrub import GRUB_IMAGE
from host_agent.shell.qemu.pid_files import embedded_root
from shared.process.files import write_atomically
from shared.process.programs import run_for_error

MODULE_DIRECTORY: Final = Path("/usr/lib/grub/i386-pc")
BUILD_TIMEOUT_S: Final = 30.0
_CONFIGURATION: Final = Path(__file__).with_name("pygrub.conf")
_MODULES: Final = (
    *("biosdisk", "part_msdos", "part_gpt", "lvm", "mdraid09", "mdraid1x", "memdisk", "tar"),
    *("ext2", "xfs", "btrfs", "reiserfs", "fat", "gzio", "xzio", "lzopio"),
    *("normal", "configfile", "legacycfg", "linux", "chain", "boot", "minicmd", "loadenv"),
    *("echo", "eval", "regexp", "search", "probe", "sleep", "smbios", "test", "true", "keystatus"),
    *("serial", "terminal", "all_video"),
)
_install_lock = threading.Lock()

log = structlog.get_logger(__name__)


def install_grub_image(uri: str) -> str:
    """Create or update the image for the libvirt at `uri`, and return its path. The call blocks.

    The result is "" if the driver is not QEMU, if the package grub-pc-bin is missing, or if the
    image cannot be built.
    """
    if not uri.startswith("qemu") or not has_grub_package():
        return ""
    root = embedded_root(uri)
    path = Path(GRUB_IMAGE) if root is None else root / Path(GRUB_IMAGE).name
    try:
        with _install_lock:
            image = _build_image()
            if not path.exists() or path.read_bytes() != image:
                path.parent.mkdir(mode=0o711, exist_ok=True)
                write_atomically(path, image, mode=0o644)
    except OSError as error:
        log.warning("grub.image_failed", why=str(error))
        return ""
    return str(path)


def has_grub_package() -> bool:
    """Return whether the package grub-pc-bin is installed, which depends on grub-mkimage."""
    return (MODULE_DIRECTORY / "kernel.img").exists()


@functools.cache
def _build_image() -> bytes:
    """Return a Multiboot image of GRUB, with its configuration in a memory disk."""
    files = {"grub.cfg": _CONFIGURATION, "linux.mod": MODULE_DIRECTORY / "linux.mod"}
    with tempfile.TemporaryDirectory() as directory:
        memdisk, image = Path(directory, "memdisk.tar"), Path(directory, "core.img")
        with tarfile.open(memdisk, "w:", format=tarfile.USTAR_FORMAT) as archive:
            for name, source in files.items():
                # Without times and owners, equal packages give equal images.
                member, content = tarfile.TarInfo(name), source.read_bytes()
                member.size = len(content)
                archive.addfile(member, io.BytesIO(content))
        argv = ["grub-mkimage", "--format=i386-pc", f"--directory={MODULE_DIRECTORY}"]
        argv += [f"--output={image}", f"--memdisk={memdisk}", "--prefix=(memdisk)", *_MODULES]
        if error := run_for_error(argv, timeout_s=BUILD_TIMEOUT_S):
            raise OSError(error)
        return image.read_bytes()
