"""A standalone script that reads files from a VM's disks through a libguestfs helper VM.

Only the helper VM's kernel mounts the guest's file systems. The disks are opened read-only, so
journal replay writes to a temporary overlay.

The arguments are the sockets of the disks' NBD servers. Standard input is a connection to
helper_vm.py. Each message on it is a JSON request with a file descriptor for the output, and is
answered with a `Reply` (helper_vms.py). The script exits when the connection is closed.

The script must not import vmpool. It runs under the distribution's Python, which has the libguestfs
module.

The file systems were written by a guest, and are untrusted. The script therefore reads only regular
files, resolves symbolic links inside the guest's file system, and runs in a sandbox (sandbox.py).
"""

import heapq
import json
import os
import socket
import stat
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path
from typing import Any, Final

ENTRIES_MAX: Final = 10_000
# The kind of the extra entry at the end of an incomplete listing.
TRUNCATED: Final = "truncated"
ERROR_CHARACTERS_MAX: Final = 1_000
_REQUEST_BYTES_MAX: Final = 64 * 1024
_UNREADABLE: Final = {"swap", "unknown", ""}
_STANDARD_OUTPUT: Final = "/dev/stdout"
SECCOMP: Final = "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny"
# Linux allows 255 bytes, and NTFS 255 characters of up to 3 bytes.
_NAME_BYTES_MAX: Final = 1_024
_CHUNK_BYTES: Final = 1 << 20
# The years 1900 to 9999. A file system can store times that no client can display.
_TIMES: Final = range(-2_208_988_800, 253_402_128_000)


def main() -> None:
    """Serve requests until the connection closes. The first request boots the helper VM."""
    channel, guest = socket.socket(fileno=0), None
    devnull = os.open(os.devnull, os.O_WRONLY)
    while (received := socket.recv_fds(channel, _REQUEST_BYTES_MAX, 1))[0]:
        request, (output,) = json.loads(received[0]), received[1]
        reply: dict[str, Any]
        try:
            guest = guest or launch(sys.argv[1:])
            guest.umount_all()
            os.dup2(output, 1)
            path = request["path"].strip("/")
            kind = handle_request(
                guest, path, wants_content=request["takes"], bytes_max=request["bytes_max"]
            )
            reply = {"kind": kind}
            sys.stdout.flush()
        except (LookupError, ValueError) as error:
            reply = {"error": str(error)[-ERROR_CHARACTERS_MAX:]}
        except (RuntimeError, OSError) as error:
            reply = {"error": str(error)[-ERROR_CHARACTERS_MAX:], "is_fatal": True}
        os.dup2(devnull, 1)
        os.close(output)
        channel.send(json.dumps(reply).encode())


def launch(disks: list[str]) -> Any:
    """Boot the helper VM with the disks at these NBD sockets, and return its handle.

    Raises:
        RuntimeError: libguestfs is not installed, or the helper VM does not boot.
    """
    try:
        import guestfs  # type: ignore[import-not-found]
    except ImportError:
        raise RuntimeError(
            "libguestfs is not installed. Install it (Debian: python3-guestfs)"
        ) from None
    guest = guestfs.GuestFS(python_return_dict=True)
    guest.config("-sandbox", SECCOMP)
    for disk in disks:
        guest.add_drive_opts(
            "", format="raw", readonly=True, protocol="nbd", server=[f"unix:{disk}"]
        )
    guest.launch()
    return guest


@cache
def file_systems(guest: Any) -> dict[str, str]:
    """Return the device of each readable file system, keyed by its name in request paths.

    Swap areas and file systems of unknown type are omitted. The result is cached.
    """
    return {
        file_system_name(device): device
        for device, kind in guest.list_filesystems().items()
        if kind not in _UNREADABLE
    }


def handle_request(
    guest: Any, path: str, *, wants_content: bool, bytes_max: int = sys.maxsize
) -> str:
    """Write the JSON listing of a path, or its content, to standard output.

    Args:
        guest: The libguestfs handle.
        path: A file system's name, followed by a path inside it. An empty path lists the file
            systems. In a listing, the last component may be a shell pattern.
        wants_content: Whether to write the content instead of the listing.
        bytes_max: The maximum size of a file whose content is written.

    Returns:
        "directory" if the output is the tar archive of a directory, otherwise "".

    Raises:
        LookupError: The path does not exist, or the content of the empty path is requested.
        ValueError: The file is not a regular file, or is too large.
    """
    found = file_systems(guest)
    if not path:
        if wants_content:
            raise LookupError(
                "no path was given. Specify a file or directory in one of the file systems"
            )
        json.dump(
            [describe_file_system(guest, name, device) for name, device in found.items()],
            sys.stdout,
        )
        return ""
    names = [name for name in found if f"{path}/".startswith(f"{name}/")]
    if not names:
        raise LookupError(
            f"there is no file system {path.partition('/')[0]}."
            f" Available file systems: {', '.join(found) or 'none'}"
        )
    name = max(names, key=len)
    guest.mount_options("ro,nodev", found[name], "/")
    inner = path[len(name) :] or "/"
    if not guest.exists(inner):
        parent, pattern = inner.rsplit("/", 1)
        is_pattern = not wants_content and not set("*?[").isdisjoint(pattern)
        if not (is_pattern and guest.is_dir(parent or "/", followsymlinks=True)):
            raise LookupError(f"{inner} does not exist in {name}")
        json.dump(list_directory(guest, parent or "/", pattern), sys.stdout)
        return ""
    is_directory = guest.is_dir(inner, followsymlinks=True)
    if not wants_content:
        json.dump(
            list_directory(guest, inner)
            if is_directory
            else describe_files(guest, *inner.rsplit("/", 1)),
            sys.stdout,
        )
    elif is_directory:
        write_archive(guest, inner)
        return "directory"
    else:
        write_file(guest, inner, bytes_max)
    return ""


def write_file(guest: Any, path: str, bytes_max: int) -> None:
    """Write the content of a regular file to standard output, following symbolic links.

    Raises:
        ValueError: The path is a device, pipe or socket, or is larger than `bytes_max`.
    """
    status = guest.statns(path)
    if not stat.S_ISREG(status["st_mode"]):
        raise ValueError(
            f"cannot restore {path}: it is a device, pipe or socket, and has no content."
            " Restore its directory to get the entry itself."
        )
    if status["st_size"] > bytes_max:
        raise ValueError(
            f"cannot restore {path}: its size far exceeds the total size of the VM's disks."
            " Restore its directory instead; the archive keeps sparse files small."
        )
    # libguestfs would interpret a path that begins with /dev/ as a device of the helper VM.
    guest.download(f"/.{path}", _STANDARD_OUTPUT)


def write_archive(guest: Any, directory: str) -> None:
    """Write a directory to standard output as a sparse tar archive with ACLs and xattrs."""
    # tar_out has no option for sparse files, but GNU tar reads options from this variable.
    guest.debug("setenv", ["TAR_OPTIONS", "--sparse"])
    # tar would resolve a symbolic link in the helper VM's own file system, for example to /proc.
    directory = guest.realpath(directory)
    # Owners are numeric, because user names would come from the helper VM's /etc/passwd.
    guest.tar_out(
        directory, _STANDARD_OUTPUT, numericowner=True, xattrs=True, selinux=True, acls=True
    )


def file_system_name(device: str) -> str:
    """Return a device's name in request paths, such as `sda1`, `vg0/root` or `sda2/@home`."""
    return device.removeprefix("btrfsvol:").removeprefix("/dev/")


def describe_file_system(guest: Any, name: str, device: str) -> dict[str, Any]:
    """Return the listing entry of a file system, with its size, type and label.

    The size is 0 for a btrfs subvolume.
    """
    size = guest.blockdev_getsize64(device) if device.startswith("/dev/") else 0
    details = guest.vfs_type(device)
    with suppress(UnicodeDecodeError):
        details = f"{details} {guest.vfs_label(device)}".strip()
    return {"name": name, "kind": "volume", "size": size, "modified": 0, "about": details}


def list_directory(guest: Any, directory: str, pattern: str = "*") -> list[dict[str, Any]]:
    """Return the entries of a directory whose names match a shell pattern, sorted by name.

    If more than ENTRIES_MAX match, an entry of the kind TRUNCATED replaces the rest. A file whose
    name is not valid UTF-8 is listed without details, and can only be restored together with its
    directory.
    """
    with tempfile.TemporaryDirectory() as scratch:
        listed = Path(scratch, "names")
        guest.ls0(directory, str(listed))
        raw = heapq.nsmallest(ENTRIES_MAX, matching_names(listed, pattern))
        count = sum(1 for _ in matching_names(listed, pattern))
    names = [name.decode(errors="replace") for name in raw]
    utf8_names = [
        name for name, written in zip(names, raw, strict=True) if name.encode() == written
    ]
    found = {entry["name"]: entry for entry in describe_files(guest, directory, *utf8_names)}
    unknown = {"kind": "other", "size": 0, "modified": 0, "about": "name is not in UTF-8"}
    entries = [found.get(name) or {"name": name, **unknown} for name in names]
    if count > len(raw):
        about = f"Only the first {len(raw):,} of {count:,} entries are listed."
        entries.append({"name": "", "kind": TRUNCATED, "size": 0, "modified": 0, "about": about})
    return entries


def matching_names(file: Path, pattern: str) -> Iterator[bytes]:
    """Yield the NUL-terminated names in a file that match a pattern, in bounded memory."""
    rest = b""
    with file.open("rb") as names:
        while chunk := names.read(_CHUNK_BYTES):
            *complete, rest = (rest + chunk).split(b"\0")
            rest = rest[:_NAME_BYTES_MAX]
            for name in (each[:_NAME_BYTES_MAX] for each in complete if each):
                if fnmatchcase(name.decode(errors="replace"), pattern):
                    yield name


def describe_files(guest: Any, directory: str, *names: str) -> list[dict[str, Any]]:
    """Return the listing entries (see `Entry` in files.py) of the named files in a directory.

    `guest` is the libguestfs handle. Symbolic links are not followed.
    """
    return [
        {
            "name": name,
            "kind": kind_of(status["st_mode"]),
            "size": status["st_size"],
            "modified": status["st_mtime_sec"] if status["st_mtime_sec"] in _TIMES else 0,
            "about": "",
        }
        for name, status in zip(
            names, guest.lstatnslist(directory or "/", list(names)), strict=True
        )
    ]


def kind_of(mode: int) -> str:
    """Return the entry kind for a file mode: "directory", "file", "link" or "other"."""
    kinds = {stat.S_IFDIR: "directory", stat.S_IFREG: "file", stat.S_IFLNK: "link"}
    return kinds.get(stat.S_IFMT(mode), "other")


if __name__ == "__main__":
    main()
