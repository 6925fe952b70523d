"""`vmpool doctor`: checks QEMU's access to directories, its confinement and its certificates."""

import os
import pwd
import re
import subprocess
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from host_agent.shell.qemu.grub_image import has_grub_package
from host_agent.shell.qemu.microsoft_certificates import CertificatesUnavailable, fetch_certificates
from shared.process.programs import program_output
from vmpool.machine.doctor.findings import Finding

COMMAND_TIMEOUT_S: Final = 20.0
# Matches the UID and GID under which libvirt starts QEMU. They depend on qemu.conf and the
# distribution.
_QEMU_USER: Final = re.compile(r"<model>dac</model>.*?<baselabel [^>]*>\+(\d+):\+(\d+)<", re.DOTALL)
_SECURITY_MODEL: Final = re.compile(r"<secmodel>\s*<model>(apparmor|selinux)</model>")
# The labels that libvirt gives to a confined QEMU under AppArmor and under SELinux.
_CONFINED: Final = re.compile(r"libvirt-[0-9a-f-]{36} \(enforce\)|.*:svirt(_tcg)?_t:.*")
_PID_FILES: Final = Path("/run/libvirt/qemu")
_SELINUX_ENFORCE: Final = Path("/sys/fs/selinux/enforce")
_NAMES_MAX: Final = 5


def check_qemu_access(uri: str, directories: Iterable[str]) -> Iterator[Finding]:
    """Report the directories that QEMU cannot enter, by testing them as QEMU's user.

    Missing directories pass. Nothing is reported if `uri` is not a QEMU URI, or if libvirt does not
    name that user.
    """
    found = _QEMU_USER.search(_capabilities(uri))
    if found is None:
        return  # libvirt does not respond, which another check reports.
    uid, gid = int(found[1]), int(found[2])
    try:
        groups = os.getgrouplist(pwd.getpwuid(uid).pw_name, gid)
    except KeyError:
        groups = [gid]

    def may_enter(path: Path) -> bool:
        argv = ["test", "-x", str(path), "-o", "!", "-e", str(path)]
        done = subprocess.run(
            argv, user=uid, group=gid, extra_groups=groups, check=False, timeout=COMMAND_TIMEOUT_S
        )
        return done.returncode == 0

    yield from assess_directory_access(directories, may_enter)


def assess_directory_access(
    directories: Iterable[str], may_enter: Callable[[Path], bool]
) -> Iterator[Finding]:
    """For each inaccessible directory, report the first path component that blocks QEMU."""
    for directory in map(Path, directories):
        components = [*reversed(directory.parents), directory]
        if blocker := next((each for each in components if not may_enter(each)), None):
            text = f"QEMU cannot enter {blocker}: VMs that need {directory} cannot start"
            yield Finding("error", text, f"run `chmod o+x {blocker}`: QEMU does not run as root")


def check_guest_confinement(uri: str) -> Iterator[Finding]:
    """Report whether AppArmor or SELinux restricts the QEMU processes of this host.

    Nothing is reported if `uri` is not a QEMU URI, or if libvirt does not respond.
    """
    is_permissive = _SELINUX_ENFORCE.exists() and _SELINUX_ENFORCE.read_text().strip() == "0"
    return assess_confinement(_capabilities(uri), _guest_labels(), is_permissive=is_permissive)


def assess_confinement(
    capabilities: str, labels: Mapping[str, str], *, is_permissive: bool = False
) -> Iterator[Finding]:
    """Yield one finding that says whether the guests are confined; none without `capabilities`.

    Args:
        capabilities: libvirt's capabilities XML. It is empty if libvirt does not respond.
        labels: The kernel's security label of each running QEMU, by the name of its domain.
        is_permissive: Whether SELinux only logs violations.
    """
    if not capabilities:
        return
    risk = "a guest that exploits QEMU can reach the disks of other VMs"
    unconfined = sorted(name for name, label in labels.items() if not _CONFINED.fullmatch(label))
    if (model := _SECURITY_MODEL.search(capabilities)) is None:
        yield Finding(
            "warning",
            f"guests run unconfined, without AppArmor or SELinux: {risk}",
            "run `apt-get install apparmor`, remove `security_driver` from /etc/libvirt/qemu.conf,"
            " then reboot this host with `vmpool host reboot`",
        )
    elif is_permissive:
        text = f"guests run unconfined, because SELinux is permissive: {risk}"
        yield Finding("warning", text, "run `setenforce 1`, and edit /etc/selinux/config")
    elif unconfined:
        names = ", ".join(unconfined[:_NAMES_MAX])
        yield Finding(
            "warning",
            f"guests run unconfined ({len(unconfined)}, including {names}): {risk}",
            "remove `security_default_confined` from /etc/libvirt/qemu.conf, restart libvirtd,"
            " then shut these VMs down and start them again",
        )
    else:
        yield Finding("ok", f"guests are confined by {model[1]}")


def check_host_uuid(uri: str, host_uuid: str) -> Iterator[Finding]:
    """Report if libvirt does not use the host's UUID, for example after a new libvirtd.conf."""
    found = re.search(r"<host>\s*<uuid>([^<]+)<", _capabilities(uri))
    if found and host_uuid and found[1] != host_uuid:
        yield Finding(
            "warning",
            f"libvirt has the UUID {found[1]} instead of this host's: migrations fail if another "
            "host's libvirt has the same one",
            "run `bash /opt/vmpool/deploy/install.sh --libvirt`; guests keep running",
        )


def check_grub(uri: str) -> Iterator[Finding]:
    """Report if a QEMU host cannot build the GRUB image for paravirtual guests."""
    if uri.startswith("qemu") and not has_grub_package():
        yield Finding(
            "warning",
            "GRUB is not installed: VMs with PV_bootloader=pygrub need boot code on this host",
            "run `apt-get install grub-pc-bin`, then restart vmpool-agent",
        )


def check_secure_boot_certificates(uri: str) -> Iterator[Finding]:
    """Report if a QEMU host cannot give its guests the Secure Boot certificates of 2023."""
    if not uri.startswith("qemu"):
        return
    try:
        fetch_certificates()
    except CertificatesUnavailable as error:
        yield Finding(
            "error",
            f"VMs on this host do not get the Secure Boot certificates of 2023: {error}",
            "run `apt-get reinstall vmpool`, or `make setup` in a clone, to install virt-firmware",
        )


def _guest_labels() -> dict[str, str]:
    """Return the kernel's security label of each running QEMU process, by domain name."""
    labels = {}
    for file in _PID_FILES.glob("*.pid"):
        # The guest may have stopped, or the kernel may have no security module.
        with suppress(OSError, ValueError):
            process = Path("/proc", str(int(file.read_text())))
            if "qemu" in os.readlink(process / "exe").rpartition("/")[2] and file.stem != "driver":
                labels[file.stem] = (process / "attr/current").read_text().strip("\0\n")
    return labels


def _capabilities(uri: str) -> str:
    """Return libvirt's capabilities XML; "" for a non-QEMU URI or without a response."""
    if not uri.startswith("qemu"):
        return ""
    return program_output(("virsh", "--connect", uri, "capabilities"), timeout_s=COMMAND_TIMEOUT_S)
