"""A mutant cannot harm the machine. Each probe is itself harmless, even if the sandbox leaks."""

import json
import os
import shutil
import socket
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import pytest

from tests.mutants.sandbox import LimitExceeded, Limits, output_lines, sandboxed

pytestmark = pytest.mark.skipif(not shutil.which("bwrap"), reason="bubblewrap is not installed")

LIMITS: Final = Limits(memory_bytes=64 << 20, scratch_bytes=1 << 20, threads=200)
NAMESPACES: Final = ("pid", "mnt", "net", "ipc", "uts")
PROJECT: Final = Path("/project")
INSPECT: Final = f"""
import json, os, resource, socket
mounts = [line.split() for line in open("/proc/self/mountinfo")]
print(json.dumps(dict(
    namespaces=[os.readlink("/proc/self/ns/" + name) for name in {NAMESPACES}],
    processes=[name for name in os.listdir("/proc") if name.isdigit()],
    interfaces=[name for _, name in socket.if_nameindex()],
    writable=sorted({{x[4] for x in mounts if os.path.isdir(x[4]) and os.access(x[4], os.W_OK)}}),
    switches=[x for x in ("/proc/sysrq-trigger", "/proc/sys/kernel/panic", "/sys/power/state",
        "/project/code.py") if os.access(x, os.W_OK)],
    listings={{path: os.listdir(path) for path in ("/dev", "/run", "/tmp")}},
    status=dict(line.split(":", 1) for line in open("/proc/self/status")),
    environment=list(os.environ),
    threads=resource.getrlimit(resource.RLIMIT_NPROC),
    scratch=[os.statvfs(x).f_blocks * os.statvfs(x).f_frsize for x in ("/tmp", "/dev/shm")],
)))
"""


def run(script: str, project: Path) -> Iterator[str]:
    argv = [sys.executable, "-I", "-S", "-u", "-c", script]
    command = sandboxed(argv, {PROJECT: project}, limits=LIMITS, directory=PROJECT)
    with closing(output_lines(command, LIMITS)) as lines:
        for line in filter(None, lines):
            if line.startswith("bwrap:") and ("namespace" in line or "not permitted" in line):
                pytest.skip(f"this machine does not allow namespaces: {line}")
            yield line


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "code.py").touch()
    for path in (tmp_path, tmp_path / "code.py"):
        path.chmod(0o777)
    return tmp_path


@pytest.fixture
def inside(project: Path) -> dict[str, Any]:
    return dict(json.loads("".join(run(INSPECT, project))))


def test_a_mutant_reaches_no_other_process_and_no_network(inside: dict[str, Any]) -> None:
    outside = {os.readlink(f"/proc/self/ns/{name}") for name in NAMESPACES}
    assert outside.isdisjoint(inside["namespaces"])
    assert inside["processes"] == ["1", "2"]
    assert "lo" in inside["interfaces"]
    assert not [name for name in inside["interfaces"] if name.startswith(("e", "w", "br"))]


def test_a_mutant_can_write_only_to_its_limited_scratch_space(inside: dict[str, Any]) -> None:
    # For an ordinary user, os.access reports /dev/pts as writable, but devpts rejects new files.
    assert [x for x in inside["writable"] if x != "/dev/pts"] == ["/dev/shm", "/tmp"]
    assert inside["switches"] == []
    assert inside["scratch"] == [LIMITS.scratch_bytes] * 2


def test_a_mutant_has_no_privileges_devices_or_secrets(inside: dict[str, Any]) -> None:
    status = {name: value.split() for name, value in inside["status"].items()}
    assert "0" not in status["Uid"]
    assert [int(status[name][0], 16) for name in ("CapPrm", "CapEff", "CapAmb")] == [0, 0, 0]
    assert status["NoNewPrivs"] == ["1"]
    assert inside["threads"] == [LIMITS.threads] * 2
    assert set(inside["environment"]) <= {"PATH", "HOME", "LANG", "PWD"}
    harmless = "core fd full null ptmx pts random shm stderr stdin stdout tty urandom zero"
    assert set(inside["listings"]["/dev"]) <= set(harmless.split())
    assert inside["listings"]["/run"] == []


def test_a_mutant_cannot_connect_to_a_socket_of_the_machine(project: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as tcp, socket.socket(socket.AF_UNIX) as unix:
        unix.bind(path := str(project / "s"))
        unix.listen()
        os.chmod(path, 0o777)
        script = f"""
from socket import *
print(socket().connect_ex({tcp.getsockname()}), socket(AF_UNIX).connect_ex({path!r}))"""
        (errors,) = run(script, project)
    assert [os.strerror(int(number)) for number in errors.split()] == [
        "Connection refused",
        "No such file or directory",
    ]


def test_a_daemon_that_a_mutant_starts_ends_with_the_sandbox(project: Path) -> None:
    """The output ends only when the daemon, which holds the pipe open, has been killed."""
    script = "import os, time\nif not os.fork(): os.setsid(); time.sleep(60); print('alive')"
    assert list(run(script, project)) == []


def test_the_memory_of_a_mutants_processes_is_limited_for_each_and_in_total(project: Path) -> None:
    assert list(run(f"bytearray({LIMITS.memory_bytes})", project))[-1] == "MemoryError"
    script = "import os, time; os.fork(); os.fork(); data = b'x' * (24 << 20); time.sleep(60)"
    with pytest.raises(LimitExceeded, match="memory"):
        list(run(script, project))
