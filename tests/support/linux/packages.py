"""Unpacks a Debian package for tests without installing it, which could start a service."""

import hashlib
import os
import re
import tempfile
from contextlib import suppress
from pathlib import Path

from tests.support.linux.image import run, unpack


def unpacked_package(package: str, cache: Path, *more: str) -> Path:
    """Return a directory with the packages and those of their dependencies that are not installed.

    Raises:
        LinuxUnavailable: apt cannot provide the package.
    """
    plan = run(
        [
            "apt-get",
            "install",
            "--simulate",
            "--reinstall",
            "--no-install-recommends",
            package,
            *more,
        ]
    )
    lines = re.findall(r"^Inst (.+)$", plan, flags=re.MULTILINE)
    # The lines include the versions, so an update of the machine's libraries gives a new directory.
    root = cache.resolve() / f"{package}-{hashlib.sha256(repr(lines).encode()).hexdigest()[:12]}"
    if not root.exists():
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=f".{package}-", dir=cache) as name:
            work = Path(name)
            unpack(sorted({package, *(line.split()[0] for line in lines)}), work, work / "root")
            with suppress(OSError):  # Another process has unpacked it meanwhile.
                (work / "root").rename(root)
    return root


def library_environment(root: Path) -> dict[str, str]:
    """Return an environment in which the programs below `root` find its shared libraries."""
    directories = [*root.glob("usr/lib/*-linux-*"), *root.glob("lib/*-linux-*")]
    return {**os.environ, "LD_LIBRARY_PATH": ":".join(map(str, directories))}
