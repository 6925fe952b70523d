"""Runs the distribution's rsyslog, which `deploy/setup.sh --for-tests` unpacks into .venv."""

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

from tests.support.parallel import free_port
from tests.support.pool import WAIT_TIMEOUT_S, until

UNPACKED: Final = Path(sys.prefix) / "rsyslog"
# Everything else has rsyslog's defaults, including the message size and the file's format.
CONFIGURATION: Final = """
module(load="imtcp")
input(type="imtcp" address="127.0.0.1" port="{port}" ruleset="remote")
ruleset(name="remote") {{ action(type="omfile" file="{file}") }}
*.* action(type="omfile" file="{file}.own")
"""


@contextmanager
def running_rsyslog(directory: Path) -> Iterator[tuple[str, Path]]:
    """Yield the URL of an rsyslog server, and the file to which it writes the received messages."""
    modules = next(UNPACKED.glob("**/imtcp.so"), None)
    if modules is None:
        pytest.skip("rsyslog is missing: run deploy/setup.sh --for-tests")
    port, file, configuration = free_port(), directory / "syslog", directory / "rsyslog.conf"
    configuration.write_text(CONFIGURATION.format(port=port, file=file))
    file.touch()
    libraries = ":".join({str(each.parent) for each in UNPACKED.glob("**/lib*.so.*")})
    options = ["-n", "-iNONE", f"-f{configuration}", f"-M{modules.parent}"]
    server = subprocess.Popen(
        [UNPACKED / "usr/sbin/rsyslogd", *options], env={"LD_LIBRARY_PATH": libraries}
    )

    def is_listening() -> bool:
        assert server.poll() is None, "rsyslogd has exited"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    try:
        until(is_listening, what="rsyslog listens")
        yield f"tcp://127.0.0.1:{port}", file
    finally:
        server.kill()
        server.wait(WAIT_TIMEOUT_S)
