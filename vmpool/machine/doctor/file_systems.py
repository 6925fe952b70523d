"""`vmpool doctor`: checks the file systems of SRs and backup stores.

Only child processes access the directories, because a share blocks while its server is down.

See docs/design/installation.md#one-configuration.
"""

import json
import platform
import re
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

from host_agent.shell.qemu.system_disk import INSTALLED_STATE_DIRECTORY
from shared.images.space_claims import SYSTEM_RESERVE_BYTES
from shared.process.programs import program_output
from vmpool.machine.doctor.findings import Finding

COMMAND_TIMEOUT_S: Final = 5.0
THREADS_MAX: Final = 32
_SMB: Final = ("cifs", "smb3")
# From this version of Linux on, Btrfs copies the data of a direct write before it checksums it.
_BTRFS_FIXED_IN: Final = (6, 15)


class _FileSystem(NamedTuple):
    type: str = ""
    source: str = ""
    options: tuple[str, ...] = ()
    free_bytes: int = 0


def check_file_systems(srs: Iterable[str], stores: Iterable[str] = ()) -> Iterator[Finding]:
    """Report the risks in the directories of SRs and of backup stores.

    A directory that is missing or does not respond is skipped.
    """
    checks = [*map(_check_sr, sorted({*srs})), *map(_check_store, sorted({*stores}))]
    with ThreadPoolExecutor(THREADS_MAX) as threads:
        yield from chain.from_iterable(threads.map(lambda check: [*check], checks))


def _check_sr(directory: str) -> Iterator[Finding]:
    found = _find_file_system(directory)
    if found.type in _SMB:
        yield Finding(
            "warning",
            f"the SR in {directory} is on SMB: QEMU either cannot write its images there, or "
            "cannot lock them against other hosts",
            "add the NAS with `vmpool sr create --nfs`, and move the disks with `vmpool vdi migrate`",
        )
    elif found.type == "btrfs" and _has_unsafe_checksums(directory, found):
        yield Finding(
            "warning",
            f"the SR in {directory} is on Btrfs with data checksums: before Linux 6.15, a guest's "
            "writes can get wrong checksums, and are then unreadable",
            f"update the kernel, or run `chattr +C {directory}`, which applies to new images: move "
            "the existing disks to another SR and back",
        )
    elif found.type == "zfs":
        yield from _check_zfs(directory, found)


def _check_store(directory: str) -> Iterator[Finding]:
    found = _find_file_system(directory)
    if _ignores_modes(directory):
        yield Finding(
            "warning",
            f"the backup store {directory} ignores file modes, so other local users can read the "
            "backups",
            "mount it below a directory that only root can enter; for SMB, you can instead add "
            "file_mode=0600,dir_mode=0700 to its options in /etc/fstab",
        )
    if found.type in _SMB and "nobrl" not in found.options:
        yield Finding(
            "error",
            f"the backup store {directory} is on SMB, whose locks keep QEMU from changing images",
            "add nobrl to the share's options in /etc/fstab, then unmount and mount it; or use NFS",
        )
    elif found.type in _SMB:
        yield Finding(
            "warning",
            f"the backup store {directory} is on SMB with nobrl: other machines do not see its locks",
            "use NFS, or let only this pool's schedule use the store",
        )
    elif found.type == "zfs":
        yield from _check_zfs(directory, found)


def _ignores_modes(directory: str) -> bool:
    """Return whether other users could read a new private file in the directory."""
    if not (probe := _output("mktemp", f"--tmpdir={directory}", ".vmpool-XXXXXX").rstrip("\n")):
        return False
    modes = _output("stat", "--dereference", "--format=%a", probe, *map(str, Path(probe).parents))
    _output("rm", "--", probe)
    file, *parents = (int(mode, 8) for mode in modes.split() or ["0"])
    return bool(file & 0o044) and all(mode & 0o011 for mode in parents)


def _has_unsafe_checksums(directory: str, found: _FileSystem) -> bool:
    kernel = tuple(map(int, re.findall(r"\d+", platform.release())[:2]))
    if kernel >= _BTRFS_FIXED_IN or {"nodatasum", "nodatacow"}.intersection(found.options):
        return False
    return "C" not in _output("lsattr", "-d", f"{directory}/").partition(" ")[0]


def _check_zfs(directory: str, found: _FileSystem) -> Iterator[Finding]:
    dataset = found.source
    if _output("zfs", "get", "-H", "-o", "value", "sync", dataset).strip() == "disabled":
        text = f"ZFS ignores flushes in {directory}: a power failure loses acknowledged writes"
        yield Finding("warning", text, f"run `zfs set sync=standard {dataset}`")
    system = _find_file_system(str(INSTALLED_STATE_DIRECTORY))
    is_sibling = system.source != dataset and system.source.split("/")[0] == dataset.split("/")[0]
    if is_sibling and system.free_bytes - found.free_bytes < SYSTEM_RESERVE_BYTES:
        yield Finding(
            "warning",
            f"{directory} can fill the ZFS pool that also holds {INSTALLED_STATE_DIRECTORY}",
            f"run `zfs set quota=SIZE {dataset}`, with a size that leaves more than "
            f"{SYSTEM_RESERVE_BYTES >> 30} GiB of the ZFS pool free",
        )


def _find_file_system(directory: str) -> _FileSystem:
    """Return the directory's file system. Its fields are empty if it cannot be determined."""
    options = ("--json", "--list", "--bytes", "--nofsroot", "--output=FSTYPE,SOURCE,OPTIONS,AVAIL")
    # The final dot triggers an automounter, which is then listed before its file system.
    if not (output := _output("findmnt", *options, "--target", f"{directory}/.")):
        return _FileSystem()
    row = json.loads(output)["filesystems"][-1]
    return _FileSystem(
        row["fstype"], row["source"] or "", (*row["options"].split(","),), int(row["avail"] or 0)
    )


def _output(*argv: str) -> str:
    return program_output(argv, timeout_s=COMMAND_TIMEOUT_S, errors="replace")
