"""The tools of an offline merge are killed at its last deadline, and no other process is."""

import shutil
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from host_agent.shell.images import deadman

Process = subprocess.Popen[bytes]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[[str, str], Process]]:
    """Return a function that starts an idle program with the given name and argument."""
    with ExitStack() as stack:

        def start(name: str, argument: str) -> Process:
            if not (program := tmp_path / name).exists():
                program.symlink_to(shutil.which("sh") or "")
            argv = [str(program), "-c", "echo; read line", argument]
            process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            stack.enter_context(process)
            assert process.stdout is not None
            process.stdout.readline()
            return process

        yield start


@pytest.mark.parametrize("ending", ["deadline", "death of the agent"])
def test_only_the_tools_that_use_the_images_are_killed(
    start: Callable[[str, str], Process], ending: str
) -> None:
    first, second, other = (f"{uuid.uuid4()}.qcow2" for _ in range(3))
    spared = [start("qemu-system-x86", first), start("qemu-img", other)]
    tools = [start("qemu-img", f"file.filename=/sr/{first}"), start("qemu-nbd", second)]
    argv = [sys.executable, "-I", "-S", deadman.__file__, str(time.monotonic() + 3_600)]
    with subprocess.Popen([*argv, first, second], stdin=subprocess.PIPE, bufsize=0) as process:
        assert process.stdin is not None
        if ending == "deadline":
            # The last complete line counts.
            process.stdin.write(f"{argv[-1]}\n{argv[-1]}\n{time.monotonic()}\n999".encode())
        else:
            process.stdin.close()
        assert process.wait() == 0

    for each in (*tools, *spared):
        each.terminate()
    assert [each.wait() for each in tools] == [-signal.SIGKILL] * 2
    assert [each.wait() for each in spared] == [-signal.SIGTERM] * 2


def test_a_deadline_that_arrives_in_pieces_replaces_the_earlier_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pieces, waits_s = [b"10", b"5.0\n10", b"7.0\n9", b"0.0\n"], []

    def select(readable: list[int], _write: object, _error: object, wait_s: float) -> object:
        waits_s.append(wait_s)
        return (readable if pieces else []), [], []

    with monkeypatch.context() as patch:
        patch.setattr("time.monotonic", lambda: 100.0)
        patch.setattr("select.select", select)
        patch.setattr("os.read", lambda _descriptor, _length: pieces.pop(0))
        deadman.wait_for_deadline(102.0)

    assert waits_s == [2.0, 2.0, 5.0, 7.0, 0.0]
