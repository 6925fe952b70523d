"""The supported versions of nats-server, and helpers to find its binary and a free port."""

import errno
import os
import re
import secrets
import shlex
import shutil
import site
import sys
from pathlib import Path
from typing import Final

from shared.network.listener import assert_port_free
from shared.process.own_python import PYTHON_COMMAND
from shared.process.programs import run_program

# The supported release series, as (major, minor), without gaps. Store repair parses the private
# files of nats-server, so a series needs the checks in docs/development/releases.md#update-dependencies first.
SUPPORTED_SERIES: Final = ((2, 15),)
SUPPORTED_VERSIONS: Final = ", ".join(f"{major}.{minor}.x" for major, minor in SUPPORTED_SERIES)
MANUAL_INSTALLATION: Final = (
    f"put nats-server {SUPPORTED_VERSIONS} from https://github.com/nats-io/nats-server/releases"
    " on PATH"
)
# Below Linux's ephemeral port range, which is used for outgoing connections.
STABLE_PORTS: Final = range(20_000, 32_768)
# Long, because even printing the version can be slow on a machine that has just booted.
VERSION_TIMEOUT_S: Final = 60.0


class NatsServerError(OSError):
    """nats-server is not installed, or is too old."""


def find_binary() -> Path:
    """Return the path of the first usable nats-server: in the Python environment, or on PATH.

    A version that is newer than the supported series is accepted.

    Raises:
        NatsServerError: nats-server is not installed, or is too old. The message has the command
            that installs the pinned version.
    """
    on_path = shutil.which("nats-server")
    # After `pip install --user`, the environment belongs to root.
    prefix = sys.prefix if os.access(sys.prefix, os.W_OK) else site.getuserbase()
    candidates = [Path(each, "bin/nats-server") for each in (sys.prefix, prefix)]
    problems = []
    for candidate in dict.fromkeys([*candidates, *([Path(on_path)] if on_path else [])]):
        if not os.access(candidate, os.X_OK):
            problems.append(f"{candidate} is missing or not executable")
        elif (version := binary_version(candidate)) < min(SUPPORTED_SERIES):
            name = format_version(version)
            problems.append(f"{candidate} is version {name}, older than {SUPPORTED_VERSIONS}")
        else:
            return candidate
    install = shlex.join(
        [*PYTHON_COMMAND, "-m", "deploy.dependencies.nats_server", "install", prefix]
    )
    raise NatsServerError(
        f"no usable nats-server ({'; '.join(problems)}). To download Debian's build, which is"
        f" pinned by its hash, run:\n\n    {install}\n\nThis needs apt and debian-archive-keyring,"
        f" but not root. On other systems, {MANUAL_INSTALLATION}"
    )


def binary_version(binary: Path) -> tuple[int, ...]:
    """Return the version that `nats-server -v` prints, (0,) if it prints none."""
    return parse_version(run_program([binary, "-v"], timeout_s=VERSION_TIMEOUT_S).stdout)


def parse_version(text: str) -> tuple[int, ...]:
    """Return the first version of the form 2.15.1 in a text, or (0,) if there is none."""
    match = re.search(r"(\d+)\.(\d+)\.(\d+)", text)
    return tuple(int(number) for number in match.groups()) if match else (0,)


def format_version(version: tuple[int, ...]) -> str:
    """Return a version with dots between its numbers."""
    return ".".join(map(str, version))


def is_supported(version: tuple[int, ...]) -> bool:
    """Return whether a version of nats-server belongs to a supported series."""
    return version[:2] in SUPPORTED_SERIES


def free_port(host: str) -> int:
    """Return a random free port on the local address `host`.

    The port is outside Linux's ephemeral range, so that it stays free while the server restarts.

    Raises:
        OSError: the address is not local, or no port is free.
    """
    for port in secrets.SystemRandom().sample(STABLE_PORTS, len(STABLE_PORTS)):
        try:
            assert_port_free(host, port)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
        else:
            return port
    raise OSError(errno.EADDRINUSE, f"no free port on {host}")
