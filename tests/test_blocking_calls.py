"""The detector of blocking calls finds them in each service, and only where they do harm."""

import os
import subprocess
import sys
from pathlib import Path
from typing import IO

import pytest

from shared.images.chains import SR_MARKER
from tests.support.blocking_calls import detector


def program(package: str, statement: str, sr: Path) -> str:
    """Return code that runs `statement` in a coroutine of `package`, as a service would."""
    (sr / SR_MARKER).touch()
    source = f"""
import asyncio, os, subprocess, time
from shared.process import event_loop
from shared.process.threads import in_sr_thread
sr = {str(sr)!r}
async def serve(): {statement}
event_loop.run(serve())
"""
    return f"exec(compile({source!r}, '{detector.ROOT}{package}/example.py', 'exec'), {{}})"


@pytest.mark.parametrize(
    ("statement", "finding"),
    [
        ("os.statvfs(sr)", "access to an SR on the event loop"),
        ("os.path.exists(sr + '/.import-1/image')", "access to an SR on the event loop"),
        ("open(sr + '/file', 'w').close()", "access to an SR on the event loop"),
        ("await asyncio.to_thread(lambda: os.stat(sr))", "access to an SR in a shared thread pool"),
        ("subprocess.call('true')", "the start of a process on the agent's event loop"),
        ("await in_sr_thread(sr, lambda: os.stat(sr))", ""),
        ("os.stat('/etc')", ""),
    ],
)
def test_only_harmful_calls_are_reported(
    statement: str, finding: str, tmp_path: Path, blocking_calls: IO[str]
) -> None:
    exec(program("host_agent", statement, tmp_path))
    detector._reported.clear()
    assert blocking_calls.read().partition(";")[0] == finding


@pytest.mark.parametrize("package", ["host_agent", "pool_master", "vmpool/machine"])
def test_calls_in_the_process_of_each_service_are_reported(
    package: str, tmp_path: Path, blocking_calls: IO[str]
) -> None:
    argv = (sys.executable, "-c", program(package, "time.sleep(0)", tmp_path))
    paths = os.pathsep.join((str(Path(detector.__file__).parent), detector.ROOT))
    subprocess.run(argv, env=os.environ | {"PYTHONPATH": paths}, check=True)
    assert f"time.sleep on the event loop\n  {package}/example.py" in blocking_calls.read()
