"""A new agent can prove the stop of a guest whose process has begun to exit, but cannot finish."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from host_agent.shell.qemu.pid_files import pid_link, run_directory
from host_agent.shell.qemu.stop_proofs import GuestFate, GuestProcesses
from tests.support.facts import VM_UUID

# As in a QEMU with a thread in uninterruptible I/O, only the main thread exits.
PROGRAM: Final = """
import ctypes, pathlib, sys, threading
pathlib.Path("/proc/self/comm").write_text("qemu-system-x86")
def linger():
    while sys.argv[1] == "exiting" and pathlib.Path("/proc/self/cmdline").read_bytes():
        pass
    print(flush=True)
    sys.stdin.read()
threading.Thread(target=linger).start()
if sys.argv[1] == "exiting":
    ctypes.CDLL(None).pthread_exit(None)
"""


@contextmanager
def process_in_pid_file(root: Path, state: str) -> Iterator[GuestProcesses]:
    uri, argv = f"qemu:///embed?root={root}", (sys.executable, "-I", "-c", PROGRAM, state)
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline()
            run_directory(uri).mkdir(parents=True)
            pid_link(run_directory(uri), VM_UUID).write_text(str(process.pid))
            yield GuestProcesses(uri)
        finally:
            process.kill()


def test_an_exiting_process_is_found_without_its_command_line(tmp_path: Path) -> None:
    with process_in_pid_file(tmp_path, "exiting") as processes:
        assert processes.determine_fate(VM_UUID, 1, kill=False) is GuestFate.MAY_RUN
        fate = processes.determine_fate(VM_UUID, 1, kill=True)
        assert fate in {GuestFate.DYING, GuestFate.KILLED}


def test_another_qemu_that_has_reused_the_pid_is_not_killed(tmp_path: Path) -> None:
    with process_in_pid_file(tmp_path, "running") as processes:
        assert processes.determine_fate(VM_UUID, 1, kill=True) is GuestFate.MAY_RUN
