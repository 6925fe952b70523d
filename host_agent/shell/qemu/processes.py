"""Finds, freezes and kills vmpool's QEMU processes without libvirt, which may hang.

vmpool's guests are recognized by the name on QEMU's command line, and adopted guests by their PID
file links (pid_files.py). Only processes in this host's network namespace count, so that several
hosts on one machine do not kill each other's guests.
"""

import contextlib
import os
import re
import signal
from collections.abc import Collection
from pathlib import Path
from typing import Final, NamedTuple

from host_agent.core.domains.xml import NAME_PREFIX
from host_agent.shell.lease.watchdog_guests import (
    GONE_OR_HIDDEN,
    freeze_process,
    has_pci_devices,
    is_frozen,
)
from host_agent.shell.qemu.pid_files import embedded_root, pid_link, run_directory
from shared.process.mounts import LOCAL_FILE_SYSTEMS, mount_of, read_mounts
from shared.protocol.fencing_exemptions import UnboundGuests

_GUEST: Final = re.compile(rb"\0-name\0guest=([^,\0]+).*\0-uuid\0([0-9a-f-]{36})\0", re.DOTALL)

# The kernel's pseudo-files, and deleted files, which no longer have a path.
_IGNORED_PATHS: Final = re.compile(r"/(dev|proc|sys|memfd:.*)(/|$)|.* \(deleted\)$")


class QemuProcess(NamedTuple):
    """The QEMU process of a libvirt domain on this machine.

    Attributes:
        is_managed: the guest is a VM of a pool.
        is_local: the process is in this network namespace and, for an embedded driver, belongs to
            that driver.
    """

    pid: int
    vm_uuid: str
    command_line: bytes
    is_managed: bool
    is_local: bool


def find_guests(uri: str = "qemu:///system") -> dict[str, int]:
    """Return the PID of the QEMU process of each guest that vmpool manages, by VM UUID.

    Only processes in this network namespace are included, and for an embedded driver only that
    driver's guests.
    """
    return {x.vm_uuid: x.pid for x in find_qemu_processes(uri) if x.is_managed and x.is_local}


def find_qemu_processes(uri: str) -> list[QemuProcess]:
    """Return the QEMU processes of all libvirt domains on this machine.

    Raises:
        OSError: the list would be incomplete, for example for lack of file descriptors.
    """
    own_network, root = network_namespace("self"), str(embedded_root(uri) or "").encode()
    processes = []
    for process in Path("/proc").iterdir():
        if not process.name.isdigit():
            continue
        with contextlib.suppress(*GONE_OR_HIDDEN):
            command_line = (process / "cmdline").read_bytes()
            if found := _GUEST.search(command_line):
                vm_uuid = found[2].decode()
                is_managed = _is_managed(found[1].decode(errors="replace"), vm_uuid, uri)
                is_local = root in command_line and network_namespace(process.name) == own_network
                pid = int(process.name)
                processes.append(QemuProcess(pid, vm_uuid, command_line, is_managed, is_local))
    return processes


def _is_managed(name: str, vm_uuid: str, uri: str) -> bool:
    return name.startswith(NAME_PREFIX) or pid_link(run_directory(uri), vm_uuid).is_symlink()


def guest_mounts() -> dict[str, dict[str, str]]:
    """Return, by VM UUID and mount point, one file that the guest has open on that mount.

    The file is an ISO image only if the guest has no other file there. No file is accessed, because
    that could block while its server is unreachable.
    """
    mounts = _file_system_types()
    return {
        vm: {mount_of(x, mounts): x for x in sorted(files, key=is_iso, reverse=True)}
        for vm, files in _open_files().items()
    }


def is_iso(file: str) -> bool:
    """Return whether a file name ends in ".iso". The locks of such images block no guest."""
    return file.lower().endswith(".iso")


def shared_mounts() -> set[str]:
    """Return the mount points of the file systems whose locks other hosts may see."""
    return {mount for mount, kind in _file_system_types().items() if kind not in LOCAL_FILE_SYSTEMS}


def is_on_local_file_system(file: str) -> bool:
    """Return whether a file, after resolving links, is on a file system that only this host has."""
    path, types = Path(os.path.realpath(file)), _file_system_types()
    mounts = (str(parent) for parent in (path, *path.parents) if str(parent) in types)
    return types.get(next(mounts, "")) in LOCAL_FILE_SYSTEMS


def _file_system_types() -> dict[str, str]:
    """Return the type of each mounted file system, by mount point."""
    return {mount.mount_point: mount.type for mount in read_mounts()}


def guest_images() -> list[Path]:
    """Return the paths of the qcow2 and raw images that guests have open."""
    files = (Path(file) for files in _open_files().values() for file in files)
    return [file for file in files if file.suffix in {".qcow2", ".raw"}]


def _open_files() -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for vm_uuid, process in find_guests().items():
        with contextlib.suppress(*GONE_OR_HIDDEN):
            links = []
            for link in Path(f"/proc/{process}/fd").iterdir():
                with contextlib.suppress(FileNotFoundError):  # The descriptor was closed meanwhile.
                    links.append(os.readlink(link))
            found[vm_uuid] = [x for x in links if x.startswith("/") and not _IGNORED_PATHS.match(x)]
    return found


def kill_guests(uri: str, unbound: UnboundGuests) -> tuple[str, ...]:
    """Send SIGKILL to all guests except `unbound`, and return their VM UUIDs.

    `unbound` names the guests that need no lease. A guest that the agent is not permitted to signal
    is omitted. A killed process may linger in the kernel for a while, but its guest no longer
    executes.
    """
    killed = []
    for vm_uuid, process in find_guests(uri).items():
        if vm_uuid in unbound:
            continue
        with contextlib.suppress(PermissionError):
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, signal.SIGKILL)
            killed.append(vm_uuid)
    return tuple(killed)


def freeze_guests(uri: str, unbound: UnboundGuests) -> tuple[str, ...]:
    """Freeze all guests except `unbound`, and return the VM UUIDs of those now frozen.

    A guest that may have a PCI device is killed. It is frozen first, so that it cannot open one
    later.
    """
    guests = ((vm, process) for vm, process in find_guests(uri).items() if vm not in unbound)
    frozen = {
        vm: process for vm, process in guests if is_frozen(process) or freeze_process(process)
    }
    for vm_uuid in [vm for vm, process in frozen.items() if _may_have_devices(process)]:
        with contextlib.suppress(OSError):
            os.kill(frozen.pop(vm_uuid), signal.SIGKILL)
    return tuple(sorted(frozen))


def _may_have_devices(process: int) -> bool:
    try:
        return has_pci_devices(process)
    except OSError:
        return True


def signal_frozen_guests(
    uri: str, signal_number: int, vm_uuids: Collection[str] | None = None
) -> tuple[str, ...]:
    """Send a signal to the frozen guests of these VMs (default: all), and return their UUIDs.

    Signal 0 only lists the guests. After an OSError, no guest has been signalled.
    """
    frozen = {
        vm_uuid: process
        for vm_uuid, process in find_guests(uri).items()
        if (vm_uuids is None or vm_uuid in vm_uuids) and is_frozen(process)
    }
    signalled = []
    for vm_uuid, process in frozen.items():
        with contextlib.suppress(OSError):
            os.kill(process, signal_number)
            signalled.append(vm_uuid)
    return tuple(sorted(signalled))


def network_namespace(process: str) -> str:
    """Return the identity of the network namespace of a PID, or of "self"."""
    return os.readlink(f"/proc/{process}/ns/net")
