"""Minimal root file systems of Debian and Ubuntu releases. Requires root and debootstrap.

Each file system is created once, and stored in the lab's cache. Its users write to an overlay.
"""

import fcntl
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final
from urllib.error import HTTPError, URLError
from urllib.request import urlopen

from deploy.lab.hosts import default_cache
from deploy.lab.preflight import LabFailed, LabUnavailable

# The prerequisites that the README lists, and the CA certificates for downloads.
BASE_PACKAGES: Final = ("ca-certificates", "git", "make")
# Each archive, with the components that contain vmpool's dependencies.
ARCHIVES: Final = {
    "http://deb.debian.org/debian": "main",
    "http://archive.ubuntu.com/ubuntu": "main,universe",
}
SCRIPTS: Final = Path("/usr/share/debootstrap/scripts")
COMMAND_TIMEOUT_S: Final = 900.0
HTTP_TIMEOUT_S: Final = 60.0


def minimal_root(release: str) -> Path:
    """Return the cached root file system of a release, creating it if necessary.

    Callers must not modify it.

    Args:
        release: the code name, such as "bookworm".

    Raises:
        LabUnavailable: no reachable archive has the release.
    """
    root = default_cache() / "roots" / f"{release}-bare"
    with building(root):
        if not root.exists():
            _bootstrap(release, root)
    return root


@contextmanager
def building(cached: Path) -> Iterator[None]:
    """Keep other processes from building this directory of the cache during the block."""
    cached.parent.mkdir(parents=True, exist_ok=True)
    with cached.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # The holder's commands have timeouts.
        yield


def _bootstrap(release: str, root: Path) -> None:
    archive = _find_archive(release)
    staging = root.with_suffix(".draft")
    shutil.rmtree(staging, ignore_errors=True)
    # Use the script for sid if the release is newer than this machine's debootstrap.
    script = [] if (SCRIPTS / release).exists() else [str(SCRIPTS / "sid")]
    options = [f"--include={','.join(BASE_PACKAGES)}", f"--components={ARCHIVES[archive]}"]
    # Without the archive's keyring, debootstrap would only warn and install unverified packages.
    options.append("--force-check-gpg")
    run("debootstrap", "--variant=minbase", *options, release, str(staging), archive, *script)
    # Prevent packages from starting their services, which could be mistaken for this machine's.
    policy = staging / "usr/sbin/policy-rc.d"
    policy.write_text("#!/bin/sh\nexit 101\n")
    policy.chmod(0o755)
    (staging / "etc/dpkg/dpkg.cfg.d/no-power-cuts-here").write_text("force-unsafe-io\n")
    # The indexes of a release that is still updated expire after a week, and a mirror may be older.
    valid = 'Acquire::Check-Valid-Until "false";\n'
    (staging / "etc/apt/apt.conf.d/old-mirrors").write_text(valid)
    staging.rename(root)


def mount_overlay(root: Path, layers: list[Path], changes: Path, work: Path) -> None:
    """Mount an overlay file system on `root`.

    Args:
        layers: the read-only layers, uppermost first.
        changes: the directory that receives all writes (upperdir).
        work: the overlay's work directory.

    Raises:
        LabUnavailable: `changes` is itself on an overlay, as in a container. Linux does not support
            that.
    """
    if run("stat", "--file-system", "--format=%T", str(changes)) == "overlayfs\n":
        raise LabUnavailable(
            f"{changes} is on an overlay file system, so it cannot be the writable layer of "
            "another overlay"
        )
    lower = ":".join(map(str, layers))
    options = f"lowerdir={lower},upperdir={changes},workdir={work}"
    run("mount", "-t", "overlay", "overlay", "-o", options, str(root))


def run(*argv: str, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
    """Run a command, and return its standard output.

    Raises:
        LabFailed: the command exited with a non-zero status.
    """
    done = subprocess.run(argv, capture_output=True, text=True, check=False, timeout=timeout_s)
    if done.returncode:
        raise LabFailed(f"{' '.join(argv)}: {done.stdout[-2000:]}{done.stderr[-2000:]}")
    return done.stdout


def _find_archive(release: str) -> str:
    """Return the URL of the first archive that has the release."""
    errors = []
    for archive in ARCHIVES:
        try:
            with urlopen(f"{archive}/dists/{release}/Release", timeout=HTTP_TIMEOUT_S):  # noqa: S310
                return archive
        except URLError as error:
            errors.append(f"{archive}: {error}")
            if isinstance(error, HTTPError):
                error.close()
    raise LabUnavailable(f"no archive has the release {release} ({', '.join(errors)})")
