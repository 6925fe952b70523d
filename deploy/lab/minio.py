"""Finds the S3 server that `deploy/setup.sh --for-tests` installs into .venv."""

import os
import sys
from pathlib import Path
from typing import Final

PROGRAMS: Final = Path(sys.prefix) / "minio/bin"


def use_installed_minio() -> None:
    """Let this process and its later children find `minio` and `mc`, if they are installed."""
    paths = os.get_exec_path()
    if PROGRAMS.is_dir() and str(PROGRAMS) not in paths:
        os.environ["PATH"] = os.pathsep.join([str(PROGRAMS), *paths])
