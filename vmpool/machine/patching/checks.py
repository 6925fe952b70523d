"""Checks this machine before and after an installation of updates."""

import fcntl
import re
import shutil
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from shared.xenapi.patching import PackageUpdate
from vmpool.machine.patching.apt import PatchError

DPKG_LOCKS: Final = ("var/lib/dpkg/lock-frontend", "var/lib/dpkg/lock")
KERNEL_PREFIX: Final = "linux-image-"
# dpkg keeps the old files of a package until the new ones are complete.
UNPACK_BYTES: Final = 200 << 20
KERNEL_MODULES_BYTES: Final = 600 << 20
# struct flock: the type, the origin, the start, the length and the process ID.
_FLOCK: Final = struct.Struct("hhqqi4x")
_COMMENT: Final = re.compile(r"(?:^|\s)(?:#|//).*", re.MULTILINE)
# An option of a source, or of apt, that accepts packages without a valid signature.
_UNSIGNED: Final = re.compile(
    r"\b(?:trusted|allow-?(?:insecure|weak|unauthenticated|downgrade-?to)[\w-]*)[\s:=\"]+"
    r"(?:yes|true|with|on|enable|1)\b",
    re.IGNORECASE,
)
_HTTP_SERVER: Final = re.compile(r"\bhttp://(?:[^/\s]*@)?(\[[\w:.]+\]|[\w.-]+)")


def lock_holder(root: Path) -> str:
    """Return the name and ID of the process that holds dpkg's lock, or "". No lock is taken."""
    for name in DPKG_LOCKS:
        with suppress(FileNotFoundError), (root / name).open("rb") as file:
            query = _FLOCK.pack(fcntl.F_WRLCK, 0, 0, 0, 0)
            kind, *_, pid = _FLOCK.unpack(fcntl.fcntl(file, fcntl.F_GETLK, query))
            if kind != fcntl.F_UNLCK:
                with suppress(OSError):
                    return f"{Path(f'/proc/{pid}/comm').read_text().strip()} (process {pid})"
                return "another process"
    return ""


def assert_space(root: Path, updates: Sequence[PackageUpdate]) -> None:
    """Raise PatchError if /boot or /usr is too full for these updates.

    Many packages rebuild the initrd, which is written beside the old one. A kernel needs space for
    itself and for an initrd of its own.
    """
    if not updates:
        return
    initrd, kernel = (_largest(root, f"boot/{x}-*") for x in ("initrd.img", "vmlinuz"))
    has_kernel = any(each.package.startswith(KERNEL_PREFIX) for each in updates)
    needs = {
        "boot": initrd + has_kernel * (initrd + kernel),
        "usr": UNPACK_BYTES + has_kernel * KERNEL_MODULES_BYTES,
    }
    for name, needed in needs.items():
        if needed and (free := shutil.disk_usage(root / name).free) < needed:
            raise PatchError(
                f"/{name} has {free >> 20} MiB free, but the updates need {-(-needed >> 20)} MiB; "
                "free some space, for example by removing old kernels with `apt-get autoremove`"
            )


def unsigned_servers(root: Path) -> list[str]:
    """Return the servers whose packages a proxy could forge: neither TLS nor apt verifies them."""
    texts = dict[Path, str]()
    for pattern in ("apt.conf", "apt.conf.d/*", "sources.list", "sources.list.d/*"):
        for file in sorted(root.glob(f"etc/apt/{pattern}")):
            with suppress(OSError):
                texts[file] = _COMMENT.sub("", file.read_text(errors="replace"))
    settings = {x for x in texts if "apt.conf" in {x.name, x.parent.stem}}
    is_lax = any(_UNSIGNED.search(texts[x]) for x in settings)
    return [
        server.strip("[]")
        for file, text in texts.items()
        if file not in settings
        for source in re.split(r"\n\s*\n" if file.suffix == ".sources" else r"\n", text)
        if is_lax or _UNSIGNED.search(source)
        for server in _HTTP_SERVER.findall(source)
    ]


def outdated_guests(processes: Path) -> Iterator[str]:
    """Yield the UUID of each guest whose QEMU program has been replaced. `processes` is /proc."""
    for process in processes.glob("[0-9]*"):
        with suppress(OSError, ValueError, IndexError):
            program = (process / "exe").readlink().name
            if program.startswith("qemu-") and program.endswith(" (deleted)"):
                arguments = (process / "cmdline").read_text(errors="replace").split("\0")
                yield arguments[arguments.index("-uuid") + 1]


def _largest(root: Path, pattern: str) -> int:
    return max((file.lstat().st_size for file in root.glob(pattern)), default=0)
