"""Faults of single lab hosts, which a validation must find. Each lasts for a `with` block."""

import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from deploy.lab.hosts import Lab, LabHost
from host_agent.shell.storage.label_files import GENERATION_SUBDIRECTORY
from tests.support.pool import polling_in_background, until

FAILED_MERGES: Final = 'field "name_label" = "VDI.merge" and field "status" = "failure"'
CPU_VENDORS: Final = Path("/usr/share/libvirt/cpu_map/x86_vendors.xml")


def _run_on(lab: Lab, host: LabHost, *argv: object) -> None:
    subprocess.run(lab.argv_in(host, [*map(str, argv)]), check=True)


@contextmanager
def read_only(lab: Lab, host: LabHost, path: Path) -> Iterator[None]:
    """Make a directory or a file read-only for one host."""
    _run_on(lab, host, "mount", "--bind", "-o", "ro", path, path)
    try:
        yield
    finally:
        # The mount has disappeared if another host has deleted the file.
        if path.exists():
            _run_on(lab, host, "umount", "--lazy", path)


@contextmanager
def separate_copy(lab: Lab, host: LabHost, directory: Path) -> Iterator[None]:
    """Let one host mount a copy of a shared directory, such as the old NAS after a move.

    An SR's generation stays shared. Otherwise the pool would block the whole SR (I62), before the
    validation has compared what the hosts see.
    """
    copy = lab.shared / f"copy-of-{directory.name}"
    _run_on(lab, host, "cp", "--archive", directory, copy)
    if (generation := directory / GENERATION_SUBDIRECTORY).exists():
        _run_on(lab, host, "mount", "--bind", generation, copy / GENERATION_SUBDIRECTORY)
    _run_on(lab, host, "mount", "--rbind", copy, directory)
    try:
        yield
    finally:
        _run_on(lab, host, "umount", "--lazy", directory)


@contextmanager
def blocked_migration_ports(lab: Lab, host: LabHost, source: LabHost) -> Iterator[None]:
    """Let a host's firewall reject connections from `source` to the ports of incoming migrations."""
    rule = f"ip saddr {source.address} tcp dport 49152-49215 ct state new reject"
    chain = f"chain input {{ type filter hook input priority 0; {rule}; }}"
    _run_on(lab, host, "nft", f"table inet planted {{ {chain}; }}")
    try:
        yield
    finally:
        _run_on(lab, host, "nft", "delete table inet planted")


@contextmanager
def hung_libvirtd(lab: Lab, host: LabHost) -> Iterator[None]:
    """Stop a host's libvirtd, whose sockets stay open."""
    lab.signal_libvirtd(host, signal.SIGSTOP)
    try:
        yield
    finally:
        lab.signal_libvirtd(host, signal.SIGCONT)


@contextmanager
def other_cpu_vendor(lab: Lab, host: LabHost, api: Any) -> Iterator[None]:
    """Let a host's libvirt take an AMD CPU for an Intel one, and the reverse."""
    (ref,) = api.host.get_by_name_label(host.name)

    def restart_libvirtd() -> None:
        before = api.host.get_cpu_info(ref)["vendor"]
        lab.kill_libvirtd(host)
        lab.start_host(host)
        until(lambda: api.host.get_cpu_info(ref)["vendor"] != before, what="the vendor changes")

    text = CPU_VENDORS.read_text().replace("GenuineIntel", "\0")
    swapped = host.directory / CPU_VENDORS.name
    swapped.write_text(text.replace("AuthenticAMD", "GenuineIntel").replace("\0", "AuthenticAMD"))
    _run_on(lab, host, "mount", "--bind", swapped, CPU_VENDORS)
    try:
        restart_libvirtd()
        yield
    finally:
        _run_on(lab, host, "umount", CPU_VENDORS)
    restart_libvirtd()


@contextmanager
def unwritable_backing_images(lab: Lab, host: LabHost, api: Any, directory: Path) -> Iterator[None]:
    """Deny a host's QEMU writes to the backing images of an SR, as libvirt's AppArmor rules do.

    Lab hosts have no AppArmor, so each new backing image is mounted read-only. The fault ends with
    the first failed merge, so the pool's next attempt succeeds.
    """
    protected, earlier = set[str](), api.task.get_all_records_where(FAILED_MERGES).keys()
    with ExitStack() as mounts:

        def protect_new_images() -> None:
            if api.task.get_all_records_where(FAILED_MERGES).keys() - earlier:
                mounts.close()
                return
            images = api.VDI.get_all_records_where('field "managed" = "false"').values()
            for location in {image["location"] for image in images} - protected:
                if (directory / location).exists():
                    protected.add(location)
                    mounts.enter_context(read_only(lab, host, directory / location))

        with polling_in_background(protect_new_images, pause_s=0.05):
            yield
