"""Builds the guest of the lab and of `vmpool validate`, a minimal bare-metal kernel (guest.c).

Lab hosts often have to emulate the CPU. This kernel then boots in a fraction of a second, whereas
Linux takes several seconds.
"""

import hashlib
import importlib.util
import shutil
import subprocess
import sys
import threading
from pathlib import Path
from typing import Final

from deploy.lab.hosts import default_cache
from deploy.lab.preflight import lab_unavailable_reason

_DIRECTORY: Final = Path(__file__).parent
_SOURCES: Final = ("guest.c", "guest_commands.c", "guest_tpm.c", "guest_boot.S", "guest_disk.ld")
_COMPILE: Final = (
    *("cc", "-m32", "-march=i686", "-mgeneral-regs-only", "-std=gnu11", "-Os", "-Wall", "-Wextra"),
    # No C library, and none of the hardening options that distributions enable by default.
    *("-ffreestanding", "-nostdlib", "-static", "-fno-pic", "-no-pie", "-fno-stack-protector"),
    *("-fcf-protection=none", "-fno-asynchronous-unwind-tables", "-s", "-Wl,--build-id=none"),
)
# The address is the lowest at which a boot loader may load a kernel.
_KERNEL: Final = ("-Wl,-Ttext-segment=0x100000", "guest.c")
_DISK: Final = ("-T", "guest_disk.ld", "guest_boot.S", "guest.c")
_COMPILE_TIMEOUT_S: Final = 60.0


class GuestUnavailable(Exception):
    """The guest cannot be built on this machine. The message gives the reason."""


def real_guests_unavailable_reason() -> str | None:
    """Return why this machine cannot run real hosts and guests, or None if it can.

    As a side effect, the guest's kernel is built and cached.
    """
    if reason := lab_unavailable_reason():
        return reason
    if importlib.util.find_spec("libvirt") is None:
        return (
            "A lab of libvirt hosts requires libvirt-python, which could not be built: see "
            ".venv/setup.log."
        )
    try:
        build_guest(default_cache())
    except GuestUnavailable as error:
        return f"The lab's guest cannot be built: {error}."
    return None


def build_guest(directory: Path) -> Path:
    """Return the path of the guest's kernel in `directory`, compiling it if necessary.

    Raises:
        GuestUnavailable: there is no C compiler, or the compilation failed.
    """
    return _build(directory, _KERNEL, "")


def guest_disk() -> Path:
    """Return the path of a small raw disk image from which a BIOS boots the validation guest.

    The package contains the image. A checkout builds it in the lab's cache.

    Raises:
        GuestUnavailable: the image has to be built, and that failed.
    """
    shipped = _DIRECTORY / _file_name(_DISK, ".img")
    return shipped if shipped.exists() else build_disk(default_cache())


def build_disk(directory: Path) -> Path:
    """Return the path of the guest's disk image in `directory`, building it if necessary.

    Raises:
        GuestUnavailable: there is no C compiler, or the compilation failed.
    """
    return _build(directory, _DISK, ".img")


def _file_name(arguments: tuple[str, ...], suffix: str) -> str:
    """Return a name with a hash of the inputs, so that a changed source is compiled again."""
    sources = b"".join((_DIRECTORY / name).read_bytes() for name in _SOURCES)
    recipe = hashlib.sha256(sources + repr((_COMPILE, arguments)).encode()).hexdigest()[:12]
    return f"guest-{recipe}{suffix}"


def _build(directory: Path, arguments: tuple[str, ...], suffix: str) -> Path:
    result = directory.resolve() / _file_name(arguments, suffix)
    if result.exists():
        return result
    if shutil.which(_COMPILE[0]) is None:
        raise GuestUnavailable("no C compiler (cc) was found")
    # Another process or thread may be building the same file concurrently.
    temporary = result.with_suffix(f".{threading.get_native_id()}")
    try:
        directory.mkdir(parents=True, exist_ok=True)
        subprocess.run(
            [*_COMPILE, *arguments, "-o", str(temporary)],
            cwd=_DIRECTORY,
            check=True,
            capture_output=True,
            text=True,
            timeout=_COMPILE_TIMEOUT_S,
        )
        temporary.rename(result)
    except subprocess.CalledProcessError as error:
        raise GuestUnavailable(error.stderr.strip()) from error
    except (OSError, subprocess.TimeoutExpired) as error:
        raise GuestUnavailable(str(error)) from error
    return result


if __name__ == "__main__":  # demo.sh uses this to check for real guest support.
    if reason := real_guests_unavailable_reason():
        sys.exit(reason)
    print(build_guest(default_cache()))
