"""A program that reads files in a VM's disks, in a small guest of libguestfs: only its kernel opens their file systems.

The arguments are the sockets of the disks' NBD servers. Standard input is a connection to
helper_vm.py. Each message on it is a request in JSON, with the descriptor of the output file, and is
answered with a `Reply` (helper_vms.py). The program exits when the connection is closed.

Rules: it imports nothing of vmpool, as the distribution's Python runs it, which has libguestfs' module. Disks are opened
read-only: what their journals hold is written to a copy that is gone afterwards.
"""

import json
import os
import socket
import stat
import sys
import tempfile
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final

ENTRIES_MAX: Final = 10_000
# The kind of the extra entry at the end of an incomplete listing.
TRUNCATED: Final = "truncated"
ERROR_CHARACTERS_MAX: Final = 1_000
_REQUEST_BYTES_MAX: Final = 64 * 1024
_UNREADABLE: Final = {"swap", "unknown", ""}
_STANDARD_OUTPUT: Final = "/dev/stdout"


def main() -> None:
    """Boot the helper VM at the first request, and answer requests until the connection closes."""
    channel, guest, found = socket.socket(fileno=0), None, None
    nowhere = os.open(os.devnull, os.O_WRONLY)
    while (received := socket.recv_fds(channel, _REQUEST_BYTES_MAX, 1))[0]:
        request, (output,) = json.loads(received[0]), received[1]
        reply: dict[str, Any]
        try:
            guest = guest or launch(sys.argv[1:])
            found = found or file_systems(guest)
            guest.umount_all()
            os.dup2(output, 1)
            path = request["path"].strip("/")
            reply = {"kind": answer(guest, path, takes=request["takes"], found=found)}
            sys.stdout.flush()
        except LookupError as error:
            reply = {"error": str(error)[-ERROR_CHARACTERS_MAX:]}
        except (RuntimeError, OSError) as error:
            reply = {"error": str(error)[-ERROR_CHARACTERS_MAX:], "is_fatal": True}
        os.dup2(nowhere, 1)
        os.close(output)
        channel.send(json.dumps(reply).encode())


def launch(disks: list[str]) -> Any:
    """Boot the helper VM with the disks at these NBD sockets, and return its libguestfs handle."""
    try:
        import guestfs  # type: ignore[import-not-found]
    except ImportError:
        raise RuntimeError(
            "libguestfs is needed, and not installed (Debian: python3-guestfs)"
        ) from None
    guest = guestfs.GuestFS(python_return_dict=True)
    for disk in disks:
        guest.add_drive_opts(
            "", format="raw", readonly=True, protocol="nbd", server=[f"unix:{disk}"]
        )
    guest.launch()
    return guest


def file_systems(guest: Any) -> dict[str, str]:
    """Return the devices of the readable file systems, by the names that paths use."""
    return {
        name_of(place): place
        for place, kind in guest.list_filesystems().items()
        if kind not in _UNREADABLE
    }


def answer(guest: Any, path: str, *, takes: bool, found: dict[str, str] | None = None) -> str:
    """Write the listing of a path to standard output, or its content if `takes`.

    `found` is the result of `file_systems`, if the caller has cached it.

    Returns:
        "folder" if the output is the tar archive of a directory, else an empty string.
    """
    found = found or file_systems(guest)
    if not path:
        if takes:
            raise LookupError("say what to take: a file or folder in one of the file systems")
        json.dump([volume(guest, name, place) for name, place in found.items()], sys.stdout)
        return ""
    names = [name for name in found if f"{path}/".startswith(f"{name}/")]
    if not names:
        raise LookupError(
            f"there is no file system {path.partition('/')[0]}, but {', '.join(found) or 'none at all'}"
        )
    name = max(names, key=len)
    guest.mount_ro(found[name], "/")
    inner = path[len(name) :] or "/"
    if not guest.exists(inner):
        parent, pattern = inner.rsplit("/", 1)
        is_pattern = not takes and not set("*?[").isdisjoint(pattern)
        if not (is_pattern and guest.is_dir(parent or "/", followsymlinks=True)):
            raise LookupError(f"there is no {inner} in {name}")
        json.dump(entries(guest, parent or "/", pattern), sys.stdout)
        return ""
    is_folder = guest.is_dir(inner, followsymlinks=True)
    if not takes:
        json.dump(
            entries(guest, inner) if is_folder else described(guest, *inner.rsplit("/", 1)),
            sys.stdout,
        )
    elif is_folder:
        write_archive(guest, inner)
        return "folder"
    else:
        guest.download(inner, _STANDARD_OUTPUT)
    return ""


def write_archive(guest: Any, directory: str) -> None:
    """Write a directory as a tar archive, with ACLs, extended attributes and holes."""
    # tar_out has no option for sparse files, but GNU tar reads options from this variable.
    guest.debug("setenv", ["TAR_OPTIONS", "--sparse"])
    # Owners are numeric, because user names would come from the helper VM's /etc/passwd.
    guest.tar_out(
        directory, _STANDARD_OUTPUT, numericowner=True, xattrs=True, selinux=True, acls=True
    )


def name_of(place: str) -> str:
    """Return what a file system is called in paths: `sda1`, `vg0/root`, or `sda2/@home` for a subvolume."""
    return place.removeprefix("btrfsvol:").removeprefix("/dev/")


def volume(guest: Any, name: str, place: str) -> dict[str, Any]:
    """Return what is shown of a file system."""
    size = guest.blockdev_getsize64(place) if place.startswith("/dev/") else 0
    about = " ".join(filter(None, (guest.vfs_type(place), guest.vfs_label(place))))
    return {"name": name, "kind": "volume", "size": size, "modified": 0, "about": about}


def entries(guest: Any, folder: str, pattern: str = "*") -> list[dict[str, Any]]:
    """Return the entries of a directory whose names match a shell pattern, sorted by name.

    If more than ENTRIES_MAX match, an entry of the kind TRUNCATED replaces the rest.
    A name may have been written in another encoding: such a file can only be taken with its folder.
    """
    with tempfile.TemporaryDirectory() as here:
        listed = Path(here, "names")
        guest.ls0(folder, str(listed))
        every = sorted(filter(None, listed.read_bytes().split(b"\0")))
    matching = [name for name in every if fnmatchcase(name.decode(errors="replace"), pattern)]
    raw = matching[:ENTRIES_MAX]
    names = [name.decode(errors="replace") for name in raw]
    known = [name for name, written in zip(names, raw, strict=True) if name.encode() == written]
    found = {entry["name"]: entry for entry in described(guest, folder, *known)}
    unknown = {"kind": "other", "size": 0, "modified": 0, "about": "name is not in UTF-8"}
    shown = [found.get(name) or {"name": name, **unknown} for name in names]
    if len(matching) > len(raw):
        about = f"Only the first {len(raw):,} of {len(matching):,} entries are listed."
        shown.append({"name": "", "kind": TRUNCATED, "size": 0, "modified": 0, "about": about})
    return shown


def described(guest: Any, folder: str, *names: str) -> list[dict[str, Any]]:
    """Return what is shown of these in a folder."""
    return [
        {
            "name": name,
            "kind": kind_of(of["st_mode"]),
            "size": of["st_size"],
            "modified": of["st_mtime_sec"],
            "about": "",
        }
        for name, of in zip(names, guest.lstatnslist(folder or "/", list(names)), strict=True)
    ]


def kind_of(mode: int) -> str:
    """Return what a file is, by its mode."""
    kinds = {stat.S_IFDIR: "folder", stat.S_IFREG: "file", stat.S_IFLNK: "link"}
    return kinds.get(stat.S_IFMT(mode), "other")


if __name__ == "__main__":
    main()
