"""Locates libvirt's PID files, and maintains links to those of adopted guests.

Code that must kill vmpool's guests without libvirt recognizes them by their domain names. An
adopted guest keeps its original name while it runs. Its PID file therefore gets a symlink with the
name that vmpool would have given it.
"""

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Final
from urllib.parse import parse_qs, urlsplit

from host_agent.core.domains.xml import NAME_PREFIX, domain_name

SYSTEM_RUN_DIRECTORY: Final = Path("/run/libvirt/qemu")


def embedded_root(uri: str) -> Path | None:
    """Return the root directory of an embedded driver, or None if `uri` is not embedded."""
    parts = urlsplit(uri)
    if parts.path != "/embed":
        return None
    return Path(parse_qs(parts.query)["root"][0])


def run_directory(uri: str) -> Path:
    """Return the directory in which libvirt's QEMU driver stores its guests' PID files."""
    if root := embedded_root(uri):
        return root / "run/qemu"
    if urlsplit(uri).path == "/session":
        return Path.home() / ".cache/libvirt/qemu/run"
    return SYSTEM_RUN_DIRECTORY


def pid_link(directory: Path, vm_uuid: str) -> Path:
    """Return the path of a VM's PID file under vmpool's name: a symlink if it was adopted."""
    return directory / f"{domain_name(vm_uuid)}.pid"


def space_pause_mark(uri: str, vm_uuid: str) -> Path:
    """Return the file that exists while a guest is paused because the system disk is full.

    libvirt shows such a guest as paused by a user, and the next agent must still resume it. The
    directory is in memory, and the file is empty.
    """
    return run_directory(uri) / f"{domain_name(vm_uuid)}.no-space"


def clear_space_pause_mark(uri: str, vm_uuid: str) -> None:
    """Remove the file of `space_pause_mark`, if there is one."""
    with contextlib.suppress(OSError):
        space_pause_mark(uri, vm_uuid).unlink()


class AdoptedGuests:
    """Maintains the PID file links of adopted guests that still have their original names.

    It has no effect if libvirt is on another machine.
    """

    def __init__(self, uri: str) -> None:
        is_local = not urlsplit(uri).netloc
        self._directory = run_directory(uri) if is_local else Path("/nonexistent")

    def ensure_link(self, vm_uuid: str, name: str) -> None:
        """Symlink the guest's PID file under vmpool's name, if its domain has another `name`.

        Nothing is done if the link already exists, or if the PID file does not.
        """
        link = pid_link(self._directory, vm_uuid)
        if name == domain_name(vm_uuid) or link.is_symlink():
            return
        if (self._directory / f"{name}.pid").exists():
            with contextlib.suppress(FileExistsError):
                link.symlink_to(f"{name}.pid")

    def forget(self, vm_uuid: str) -> None:
        """Remove the guest's link, if any, because another domain may reuse its name."""
        link = pid_link(self._directory, vm_uuid)
        if link.is_symlink():
            link.unlink(missing_ok=True)

    def remove_stale_links(self, uuids: Mapping[str, str]) -> None:
        """Remove links whose guest has stopped, or whose target now belongs to another domain.

        `uuids` maps the name of each existing domain to its UUID.
        """
        for link in self._directory.glob(f"{NAME_PREFIX}*.pid"):
            if not link.is_symlink():
                continue
            vm_uuid, name = link.stem.removeprefix(NAME_PREFIX), link.readlink().stem
            if not link.exists() or uuids.get(name, vm_uuid) != vm_uuid:
                link.unlink(missing_ok=True)
