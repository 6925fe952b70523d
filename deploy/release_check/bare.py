"""Runs a command in a copy of the project on a minimal system of a Debian release. Requires root.

    unshare --mount python -m deploy.release_check.bare RELEASE COMMAND...

The command's mounts end with the mount namespace. Its other files are below TMPDIR.
"""

import os
import platform
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from deploy.lab.minio import use_installed_minio
from deploy.package.fresh import fresh_clone
from deploy.package.rootfs import run

# The directory that the runner shares with the plugin, relative to the project's root.
EXCHANGE: Final = Path(".vmpool/release-check/exchange")
SET_UP_AND_RUN: Final = """
set -e
deploy/setup.sh --for-release-check
. deploy/test-directory.sh
PATH=$PWD/.venv/bin:$PATH "$@" --basetemp="$TMPDIR/t"
"""


def local_release() -> str:
    """Return the code name of this machine's distribution release."""
    return platform.freedesktop_os_release().get("VERSION_CODENAME", "")


def on_release(release: str, argv: Sequence[str], *, is_pytest: bool) -> list[str]:
    """Return the command line that runs `argv` on a minimal system. pytest needs the setup."""
    setup = ["bash", "-c", SET_UP_AND_RUN, "bash"] if is_pytest else []
    return ["unshare", "--mount", sys.executable, "-m", __name__, release, *setup, *argv]


def main(release: str, *argv: str) -> None:
    """Prepare the system, and replace this process with the command."""
    with fresh_clone(Path(tempfile.mkdtemp()), release) as clone:
        for action in (["init", "--quiet"], ["add", "--all"]):  # Some tests list the tracked files.
            subprocess.run(["git", *action], cwd=clone.directory, check=True)
        use_installed_minio()
        for program in filter(None, map(shutil.which, ("minio", "mc"))):  # linked statically
            shutil.copy(program, clone.root / "usr/local/bin")
        (clone.directory / EXCHANGE).mkdir(parents=True)
        run("mount", "--bind", str(EXCHANGE), str(clone.directory / EXCHANGE))
        command = clone.command_line(argv)
        os.execvp(command[0], command)  # noqa: S606


if __name__ == "__main__":
    main(*sys.argv[1:])
