"""Updates the files of an installed vmpool from the checkout, without building a package.

The files are copied to a staging directory for each release, and compiled there natively. A file's
modification time in that directory is the time at which its content last changed. Deleted files
stay installed.
"""

import filecmp
import io
import shutil
import sys
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

from deploy.package.rootfs import run
from tests.support.servers.images import (
    CHECKOUT,
    cache_directory,
    tracked_files,
)

PACKAGES: Final = ("pool_master", "host_agent", "vmpool", "shared", "deploy")
# Unpacks the archive on its standard input.
UNPACK: Final = "tar -x --warning=no-timestamp -C /opt/vmpool/.venv/lib/python3*/site-packages"


def stage_sources(release: str) -> Path:
    """Bring the staging directory of a release up to date, and return it."""
    staging = cache_directory() / f"sources-{release}"
    changed = [
        name
        for name in tracked_files(*PACKAGES)
        if not ((staging / name).exists() and filecmp.cmp(CHECKOUT / name, staging / name, False))
    ]
    for name in changed:
        (staging / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(CHECKOUT / name, staging / name)
    if changed:
        run(sys.executable, "-m", "compileall", "-q", str(staging))
    return staging


def send_sources(staging: Path, stamp: Path, unpack: Callable[[bytes], object]) -> list[str]:
    """Pass a tar archive of the files that are newer than `stamp` to `unpack`, and renew the stamp.

    Returns the names of these files. If there are none, `unpack` is not called.
    """
    sent_ns = stamp.stat().st_mtime_ns if stamp.exists() else 0
    names = [
        str(path.relative_to(staging))
        for path in staging.rglob("*")
        if path.is_file() and path.stat().st_mtime_ns > sent_ns
    ]
    if names:
        content = io.BytesIO()
        with tarfile.open(fileobj=content, mode="w") as archive:
            for name in names:
                archive.add(staging / name, name)
        unpack(content.getvalue())
        stamp.touch()
    return names
