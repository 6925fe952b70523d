"""Finds this machine's pending package updates, and whether it needs a reboot.

Nothing is downloaded or written, so the result is as current as apt's package lists.
"""

import os
import platform
import re
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from host_agent.shell.machine import boot_time_s
from shared.process.programs import run_program
from shared.protocol.requests.diagnostics import PackageStatus, PendingUpdate

APT_TIMEOUT_S: Final = 25.0
# Unlike a simulated upgrade, this also lists held packages, and works while dpkg is interrupted.
LIST_UPGRADABLE: Final = (
    *("apt", "list", "--upgradable", "--all-versions"),
    *("-o", "Apt::Cmd::Disable-Script-Warning=true"),
    *("-o", "Dir::Cache::pkgcache=", "-o", "Dir::Cache::srcpkgcache="),
)
# The candidate, and the lines of the versions between it and the installed one.
_UPGRADABLE: Final = re.compile(
    r"^([^/\s]+)/(\S*) (\S+) \S+ \[upgradable from: ([^\]\s]+)\]((?:\n\1/[^\[\n]*$)*)",
    re.MULTILINE,
)
_SECURITY_SUITE: Final = re.compile(r"/\S*-security")
# The end of a kernel's release, such as "-cloud-amd64".
_FLAVOR: Final = re.compile(r"(-[a-z][a-z0-9]*)*$")


def package_status(root: Path = Path("/")) -> PackageStatus:
    """Return the pending updates, with security updates first, and the reasons for a reboot."""
    reasons = tuple(reboot_reasons(root, platform.release(), boot_time_s()))
    if shutil.which("apt") is None:
        return PackageStatus(reboot_reasons=reasons, error="the machine does not use apt")
    environment = {**os.environ, "LC_ALL": "C"}
    done = run_program(LIST_UPGRADABLE, timeout_s=APT_TIMEOUT_S, env=environment)
    if done.returncode:
        return PackageStatus(reboot_reasons=reasons, error=f"apt failed: {done.stderr.strip()}")
    updates = parse_upgradable(done.stdout)
    return PackageStatus(
        updates=tuple(sorted(updates, key=lambda update: not update.is_security)),
        # apt sets a list's modification time to that on the mirror.
        lists_downloaded_s=max(map(_changed_s, root.glob("var/lib/apt/lists/*Release")), default=0),
        reboot_reasons=reasons,
    )


def parse_upgradable(listing: str) -> list[PendingUpdate]:
    """Return the updates in the output of LIST_UPGRADABLE.

    An update that supersedes a pending security update, as in a point release, is one too.
    """
    return [
        PendingUpdate(
            package=name,
            installed=old,
            available=new,
            is_security=bool(_SECURITY_SUITE.search(f"/{suites}{skipped}")),
        )
        for name, suites, new, old, skipped in _UPGRADABLE.findall(listing)
    ]


def reboot_reasons(root: Path, running: str, booted_s: int) -> Iterator[str]:
    """Yield why a machine needs a reboot, which has run the kernel `running` since `booted_s`.

    Debian's kernels create /run/reboot-required only if unattended-upgrades is installed, so they
    are also compared with the running one. dpkg rewrites a package's list of files at each update.
    """
    images = {x.name.removeprefix("vmlinuz-"): x for x in root.glob("boot/vmlinuz-*")}
    similar = (release for release in images if _flavor_of(release) == _flavor_of(running))
    newest = max(similar, key=_version_of, default=running)
    if newest != running:
        yield f"Linux {newest} is installed, but {running} is running"
    elif running in images and 0 < booted_s < _changed_s(images[running]):
        yield f"Linux {running} was updated after the last boot"
    for files in sorted(root.glob("var/lib/dpkg/info/*-microcode.list")):
        if 0 < booted_s < _changed_s(files):
            yield f"{files.stem} was updated after the last boot"
    if (root / "run/reboot-required").exists():
        packages = []
        with suppress(OSError):
            packages = (root / "run/reboot-required.pkgs").read_text(errors="replace").split()
        yield f"the update of {', '.join(sorted({*packages})) or 'a package'} requires a reboot"


def _version_of(release: str) -> list[int]:
    """Return the numbers in a kernel's release, without that in a flavor such as "amd64"."""
    return [int(x) for x in re.findall(r"\d+", release.removesuffix(_flavor_of(release)))]


def _flavor_of(release: str) -> str:
    found = _FLAVOR.search(release)
    return found[0] if found else ""


def _changed_s(file: Path) -> int:
    """Return the Unix time at which a file was put in place; 0 if it has just been deleted."""
    try:
        return int(file.stat().st_ctime)
    except OSError:
        return 0
