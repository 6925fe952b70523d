"""A guest counts as stopped only if it has no process, and no libvirtd can still create one (I1)."""

import errno
import signal
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import pytest

from host_agent.shell import libvirtd
from host_agent.shell.libvirtd import Libvirtd
from host_agent.shell.ports.daemon import DaemonState
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from host_agent.shell.qemu import pid_files
from host_agent.shell.qemu.processes import guest_mounts, signal_frozen_guests
from host_agent.shell.qemu.stop_proofs import GuestFate, GuestProcesses
from shared.xenapi.errors import OperationNotAllowed

URI: Final = "qemu:///system"
# Takes the process's name, its number of further threads, and whether it computes.
PROGRAM: Final = """
import sys, threading
open("/proc/self/comm", "w").write(sys.argv[1])
for _ in range(int(sys.argv[2])):
    threading.Thread(target=threading.Event().wait, daemon=True).start()
print(flush=True)
while sys.argv[3] == "True": pass
sys.stdin.read()
"""


class FakeHost:
    """Processes that look like libvirtd and QEMU, with their PID files in `directory`."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory, self._stack, self.vm = directory, stack, str(uuid.uuid4())
        self.processes = GuestProcesses(URI)

    def spawn(
        self, name: str, *words: str, threads: int = 1, is_busy: bool = False
    ) -> subprocess.Popen[bytes]:
        argv = [name, "-S", "-c", PROGRAM, name, str(threads), str(is_busy), *words]
        pipe, environment = subprocess.PIPE, {"PYTHONHOME": sys.base_prefix}
        process = subprocess.Popen(
            argv, executable=sys.executable, stdin=pipe, stdout=pipe, env=environment
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        assert process.stdout is not None
        assert process.stdout.readline()
        return process

    def daemon(self, *, is_busy: bool = False) -> subprocess.Popen[bytes]:
        process = self.spawn("libvirtd", is_busy=is_busy)
        (self.directory / "driver.pid").write_text(str(process.pid))
        self.processes.identify_daemon()
        return process

    def guest(self) -> subprocess.Popen[bytes]:
        return self.spawn("qemu-system-x86", "-name", f"guest=vmpool-{self.vm}", "-uuid", self.vm)

    def fate(self, *, kill: bool = False) -> GuestFate:
        return self.processes.determine_fate(self.vm, 1, kill=kill)

    def announce_start(self) -> None:
        self.processes.starts.announce(self.vm, 1, self.processes.identify_daemon())


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeHost]:
    monkeypatch.setattr(pid_files, "SYSTEM_RUN_DIRECTORY", tmp_path)
    with ExitStack() as stack:
        yield FakeHost(tmp_path, stack)


def end(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()


def test_nothing_is_proven_by_an_agent_that_has_never_seen_libvirtd(host: FakeHost) -> None:
    assert host.fate() is GuestFate.MAY_RUN
    assert host.processes.without_process([host.vm]) == []


def test_an_unanswered_start_may_run_until_its_own_libvirtd_has_exited(host: FakeHost) -> None:
    first = host.daemon()
    host.announce_start()
    host.daemon()
    assert host.fate(kill=True) is GuestFate.MAY_RUN
    end(first)
    assert host.fate() is GuestFate.GONE


def test_a_blocked_thread_cannot_send_its_start_after_the_proof(host: FakeHost) -> None:
    host.daemon()
    assert host.fate() is GuestFate.GONE
    with pytest.raises(OperationNotAllowed):
        host.announce_start()


def test_a_child_of_libvirtd_that_has_not_become_qemu_prevents_the_proof(host: FakeHost) -> None:
    host.daemon()
    child = host.spawn("libvirtd", threads=0)
    assert host.fate(kill=True) is GuestFate.MAY_RUN
    end(child)
    host.announce_start()  # A failed proof has revoked nothing.


def test_a_process_without_a_command_line_is_found_by_its_pid_file(host: FakeHost) -> None:
    host.daemon()
    exiting = host.spawn("qemu-system-x86")
    (host.directory / f"vmpool-{host.vm}.pid").write_text(str(exiting.pid))
    assert host.fate(kill=True) is GuestFate.MAY_RUN


def test_an_adopted_guest_is_found_without_its_pid_file_link(host: FakeHost) -> None:
    host.daemon()
    host.spawn("qemu-system-x86", "-name", "guest=legacy", "-uuid", host.vm)
    assert host.fate() is GuestFate.MAY_RUN


def test_a_guest_is_killed_only_on_request(host: FakeHost) -> None:
    host.daemon()
    guest = host.guest()
    assert (host.fate(), guest.poll()) == (GuestFate.MAY_RUN, None)
    assert host.fate(kill=True) in {GuestFate.DYING, GuestFate.KILLED}
    assert guest.wait() == -signal.SIGKILL
    assert host.fate() is GuestFate.KILLED


def no_response() -> None:
    raise HypervisorUnavailable


async def test_a_libvirtd_that_computes_is_not_taken_for_a_hung_one(host: FakeHost) -> None:
    daemon, process = Libvirtd(URI, "true", no_response), host.daemon(is_busy=True)
    assert [await daemon.observe() for _ in range(2)] == 2 * [DaemonState.BUSY]
    end(process)
    assert await daemon.observe() is DaemonState.DOWN


async def test_a_libvirtd_that_responds_late_is_not_taken_for_a_hung_one(
    host: FakeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    responses = threading.Semaphore(0)

    def query() -> None:
        if not responses.acquire(timeout=10):
            raise HypervisorUnavailable

    host.daemon()
    daemon = Libvirtd(URI, "true", query)
    with monkeypatch.context() as patch:
        patch.setattr(libvirtd, "RESPONSE_TIMEOUT_S", 0.01)
        assert await daemon.observe() is not DaemonState.RESPONDS
    responses.release()
    assert await daemon.observe() is DaemonState.RESPONDS


async def test_a_restart_spares_guests_and_drops_only_unlaunched_domains(host: FakeHost) -> None:
    process, guest = host.daemon(), host.guest()
    pids = {f"vmpool-{host.vm}": 0, "vmpool-launched": 7, "vmpool-unlaunched": 0, "foreign": 0}
    for name, pid in pids.items():
        (host.directory / f"{name}.xml").write_text(f"<domstatus state='paused' pid='{pid}'>")
    await Libvirtd(URI, "true", no_response).restart()
    assert (process.poll(), guest.poll()) == (-signal.SIGKILL, None)
    assert pids.keys() - {x.stem for x in host.directory.glob("*.xml")} == {"vmpool-unlaunched"}


async def test_a_stale_pid_file_gets_no_other_process_killed(host: FakeHost) -> None:
    other = host.spawn("sshd")
    (host.directory / "driver.pid").write_text(str(other.pid))
    with pytest.raises(OperationNotAllowed, match="did not start"):
        await Libvirtd(URI, "false", no_response).restart()
    assert other.poll() is None


def test_a_failed_proof_does_not_undo_an_earlier_one(host: FakeHost) -> None:
    host.daemon()
    assert host.fate() is GuestFate.GONE
    host.spawn("libvirtd", threads=0)
    assert host.fate(kill=True) is GuestFate.MAY_RUN
    with pytest.raises(OperationNotAllowed):
        host.announce_start()


@pytest.mark.parametrize("unreadable", ["cmdline", "status"])
def test_a_guest_is_not_overlooked_for_lack_of_file_descriptors(
    host: FakeHost, monkeypatch: pytest.MonkeyPatch, unreadable: str
) -> None:
    """The caller would assume that it has killed or thawed all guests."""

    def read(path: Path) -> bytes:
        if path.name == unreadable:
            raise OSError(errno.EMFILE, "Too many open files")
        return read_bytes(path)

    host.guest()
    read_bytes = Path.read_bytes
    monkeypatch.setattr(Path, "read_bytes", read)
    with pytest.raises(OSError, match="Too many open files"):
        signal_frozen_guests(URI, 0, [host.vm])


def test_a_guest_is_not_overlooked_because_it_has_just_closed_a_file(
    host: FakeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The agent would forget that it has reported the guest's storage as stalled."""

    def list_with_closed_file(path: Path) -> Iterator[Path]:
        yield from iterdir(path)
        if path.name == "fd":
            yield path / "999"

    host.guest()
    iterdir = Path.iterdir
    monkeypatch.setattr(Path, "iterdir", list_with_closed_file)
    assert host.vm in guest_mounts()
