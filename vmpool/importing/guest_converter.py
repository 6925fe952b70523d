"""A standalone script that converts a guest on qcow2 overlays, inside the sandbox.

It inspects the guest and names its NICs in one helper VM, and then runs virt-v2v-in-place. In this
order, the `.link` files also reach the new initramfs, and get their SELinux labels.

The argument is a JSON request from overlays.py. Each line of the output is a JSON object with a
`type` and a `message`, as virt-v2v writes them.

The script must not import vmpool. It runs under the distribution's Python, which has the libguestfs
module.

See docs/design/storage.md#imports-from-other-hypervisors.
"""

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from string import ascii_lowercase
from typing import Any, Final

DRIVERS: Final = "/drivers.iso"
# The type of the last line after a success. Its message is the guest's type, such as "linux".
CONVERTED: Final = "converted"
_WORK: Final = Path("/tmp/convert")  # noqa: S108 - inside the sandbox
_POLL_INTERVAL_S: Final = 0.02
# The guest's programs run as root in the helper VM, so hardening its kernel protects nothing. With
# random addresses, an emulated CPU would have to translate each program again at each start.
_KERNEL_OPTIONS: Final = "norandmaps mitigations=off cryptomgr.notests"
_RHSRVANY: Final = Path("/usr/share/virt-tools/rhsrvany.exe")
_PROGRAMS: Final = {
    # virt-v2v has no option for QEMU's seccomp filter.
    "qemu": 'exec qemu-system-x86_64 "$@" -sandbox {seccomp}',
    # passt does not start without a network, so libguestfs must use QEMU's own stack.
    "passt": "exit 127",
}
_DISK: Final = (
    "<disk type='file' device='disk'><driver type='qcow2'/><source file='{}'/>"
    "<target dev='sd{}' bus='scsi'/></disk>"
)
_NETWORK_FILES: Final = (
    *("/etc/network/interfaces", "/etc/network/interfaces.d/*", "/etc/netplan/*"),
    *("/etc/sysconfig/network*/ifcfg-*", "/etc/systemd/network/*.network"),
    "/etc/NetworkManager/system-connections/*",
)
# A VLAN or a bond has its NIC's MAC address, but another driver.
_LINK: Final = """\
# Written by `vmpool vm convert`, so that this NIC keeps its name.
[Match]
MACAddress={mac}
Driver=virtio_net e1000 8139cp
{condition}
[Link]
Name={name}
"""


def main() -> None:
    """Create the overlays, convert the guest on them, and name their bases for the pool."""
    request = json.loads(sys.argv[1])
    overlays = {f"/proc/{os.getpid()}/fd/{disk['fd']}": disk for disk in request["disks"]}
    try:
        for path, disk in overlays.items():
            _set_base("create", path, f"nbd+unix:///?socket={disk['socket']}")
        system = convert([*overlays], request)
        for path, disk in overlays.items():
            _set_base("rebase", path, disk["base"])
    except (RuntimeError, OSError, ValueError, subprocess.CalledProcessError) as error:
        report("error", str(error))
        sys.exit(1)
    report(CONVERTED, system)


def report(kind: str, message: str) -> None:
    """Write one line of output."""
    os.write(1, json.dumps({"type": kind, "message": message}).encode() + b"\n")


def _set_base(verb: str, overlay: str, base: str) -> None:
    options = ("-q", "-u", "-f", "qcow2") if verb == "rebase" else ("-q", "-f", "qcow2")
    backing = ("-b", base, "-F", "raw") if base else ("-b", "")
    subprocess.run(("qemu-img", verb, *options, *backing, overlay), check=True)


def convert(overlays: list[str], request: dict[str, Any]) -> str:
    """Convert the guest on these qcow2 files, and return its type."""
    _WORK.mkdir()
    for name, command in _PROGRAMS.items():
        (_WORK / name).write_text(f"#!/bin/sh\n{command.format_map(request)}\n")
        (_WORK / name).chmod(0o700)
    os.environ.update(PATH=f"{_WORK}:/usr/bin:/usr/sbin", LIBGUESTFS_HV=str(_WORK / "qemu"))
    os.environ["LIBGUESTFS_APPEND"] = _KERNEL_OPTIONS
    report("message", "Inspecting the guest")
    system = _prepare(overlays, request)
    if system == "windows":
        os.environ["VIRTIO_WIN"] = DRIVERS
    letters = [first + x for first in ("", *ascii_lowercase) for x in ascii_lowercase]
    disks = "".join(map(_DISK.format, overlays, letters))
    domain = _WORK / "guest.xml"
    domain.write_text(f"<domain type='kvm'><name>guest</name><devices>{disks}</devices></domain>")
    argv = ["virt-v2v-in-place", "--machine-readable", "--root", "single"]
    argv += [*(f"--mac={x}" for x in request["static_ips"]), "-i", "libvirtxml", str(domain)]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        # The pipe ends only when virt-v2v's qemu-nbd processes have flushed the overlays and exited.
        for line in process.stdout or ():
            os.write(1, line)
    if process.returncode:
        sys.exit(1)
    return system


def _prepare(overlays: list[str], request: dict[str, Any]) -> str:
    """Refuse a guest that cannot be converted, name the NICs of Linux, and return the guest's type."""
    import guestfs  # type: ignore[import-not-found]

    guest = guestfs.GuestFS(python_return_dict=True)
    servers = [_attach(guest, overlay) for overlay in overlays]
    guest.launch()
    root = find_system(guest)
    system = str(guest.inspect_get_type(root))
    check_options(system, request)
    if system == "linux":
        guest.mount(root, "/")
        name_nics(guest, request["nics"])
    guest.shutdown()
    guest.close()
    if any(server.wait() for server in servers):
        raise RuntimeError("qemu-nbd has failed to write an overlay")
    return system


def _attach(guest: Any, overlay: str) -> "subprocess.Popen[bytes]":
    """Add a disk through qemu-nbd, because libguestfs cannot open a file without a name."""
    socket = _WORK / Path(overlay).name
    server = subprocess.Popen(("qemu-nbd", "--format=qcow2", f"--socket={socket}", overlay))
    while not socket.exists() and server.poll() is None:  # The sandbox has a time limit.
        time.sleep(_POLL_INTERVAL_S)
    guest.add_drive_opts("", format="raw", protocol="nbd", server=[f"unix:{socket}"])
    return server


def find_system(guest: Any) -> str:
    """Return the root file system of the only operating system, or raise RuntimeError."""
    devices = (*guest.list_devices(), *guest.list_partitions(), *guest.lvs())
    if locked := [x for x in devices if guest.vfs_type(x) in {"crypto_LUKS", "BitLocker"}]:
        raise RuntimeError(
            f"{locked[0]} is encrypted: decrypt or detach that disk, or install the virtio drivers "
            "inside the guest"
        )
    roots = guest.inspect_os()
    if len(roots) > 1:
        raise RuntimeError(
            f"the disks have several operating systems ({', '.join(roots)}): detach the disks of "
            "the others, or install the virtio drivers inside the guest"
        )
    if not roots:
        raise RuntimeError(
            "no known operating system was found: attach the system's disk, or install the virtio "
            "drivers inside the guest"
        )
    return str(roots[0])


def check_options(system: str, request: dict[str, Any]) -> None:
    """Raise RuntimeError unless the options and the installed tools suit this type of guest."""
    if system != "windows":
        if request["static_ips"] or Path(DRIVERS).exists():
            raise RuntimeError("--drivers and --static-ip apply only to Windows: omit them")
    elif any(nic["is_chosen"] for nic in request["nics"]):
        raise RuntimeError("--nic-name applies only to Linux: omit it")
    elif not _RHSRVANY.exists():
        raise RuntimeError("Windows needs the package rhsrvany: install it on Debian 13 or later")
    elif not os.access(DRIVERS, os.R_OK):
        raise RuntimeError(
            "Windows needs drivers: run `vmpool vm convert` with --drivers virtio-win.iso, and "
            "make that file readable for all users"
        )


def name_nics(guest: Any, nics: list[dict[str, Any]]) -> None:
    """Write a `.link` file for each NIC whose old name is known.

    A name that the user has chosen always applies. A name from VMware's slot yields to the guest's
    own rules, and is not used in a guest that has the kernel's names, such as eth0.
    """
    files = [x for glob in _NETWORK_FILES for x in guest.glob_expand(glob) if guest.is_file(x)]
    texts = (guest.pread(x, 1 << 16, 0).decode(errors="replace") for x in files)
    settings = re.sub(r"#.*", "", "\n".join((*files, *texts)))
    has_kernel_names = re.search(r"\beth\d", settings) and not re.search(r"\bens[\d*]", settings)
    for nic in nics:
        device, name = nic["device"], nic["name"]
        if not nic["is_chosen"] and (has_kernel_names or not name):
            advice = f"If it loses its address, convert the VM again with --nic-name {device}=NAME."
            report("note", f"The guest chooses the name of NIC {device}. {advice}")
            continue
        rank, condition = (
            ("00", "") if nic["is_chosen"] else ("70", "KernelCommandLine=!net.ifnames=0\n")
        )
        guest.mkdir_p("/etc/systemd/network")
        path = f"/etc/systemd/network/{rank}-vmpool-nic{device}.link"
        guest.write(path, _LINK.format(condition=condition, **nic).encode())
        report("note", f"NIC {device} keeps the name {name}.")


if __name__ == "__main__":
    main()
