"""The watchdog process kills guests if, and only if, the agent is frozen or dead."""

import errno
import math
import os
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import anyio
import pytest

from host_agent.shell.lease import watchdog_pipe
from host_agent.shell.lease.watchdog import EXIT_DELAY_S, WRITE_TIMEOUT_S
from host_agent.shell.lease.watchdog_guests import freeze_process, is_frozen
from host_agent.shell.lease.watchdog_pipe import (
    HardwareWatchdog,
    NoWatchdog,
    PipeWatchdog,
    Targets,
    WatchdogError,
)
from host_agent.shell.qemu.processes import freeze_guests
from shared.protocol.fencing_exemptions import NONE_UNBOUND, UnboundGuests
from tests.integration.agent.watchdogs import (
    SLEEPER,
    WAIT_S,
    device_holder,
    eventually,
    freezing,
    is_alive,
    is_running,
    kill_watchdogs,
    sleeper,
    state,
)
from tests.support.nats import frozen


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend the timeouts, so that a slow watchdog is not mistaken for a dead one."""
    monkeypatch.setattr(watchdog_pipe, "START_TIMEOUT_S", WAIT_S)
    monkeypatch.setattr(watchdog_pipe, "ACK_TIMEOUT_S", WAIT_S)


def watchdog_pid(folder: Path) -> int:
    pid: int = state(folder)["pid"]
    return pid


@asynccontextmanager
async def watchdog(
    folder: Path, *pids: int, hardware: HardwareWatchdog | None = None, name: str = SLEEPER
) -> AsyncIterator[PipeWatchdog]:
    targets = Targets(pids=pids, process_name=name)
    guard = PipeWatchdog(folder, lambda _unbound: targets, hardware=hardware)
    try:
        yield guard
    finally:
        await guard.close()
        kill_watchdogs(folder)


def stall_disk(folder: Path) -> None:
    """Replace the draft of the state file with a FIFO, which cannot be opened without a reader."""
    os.mkfifo(folder / "fifo")
    (folder / "fifo").replace(folder / "watchdog.new")


async def test_guests_are_killed_only_when_the_deadline_is_no_longer_extended(
    tmp_path: Path,
) -> None:
    """Also where the disk stands still, which is no reason for another watchdog."""
    with sleeper() as guest:
        async with watchdog(tmp_path, guest.pid) as guard:
            assert await guard.start() is None
            pid = watchdog_pid(tmp_path)
            stall_disk(tmp_path)
            # It would die of the first of them.
            async with frozen(pid):
                for ahead_s in (0.5, WAIT_S):
                    await guard.set_deadline(time.monotonic() + ahead_s)
            # Fixed delay: the deadline must pass.
            await anyio.sleep(1.0)
            assert is_alive(guest)
            deadline = time.monotonic() + 0.5
            await guard.set_deadline(deadline)
            await eventually(lambda: not is_alive(guest))
            assert deadline <= time.monotonic()


async def test_orders_do_not_queue_up_while_the_disk_stalls(tmp_path: Path) -> None:
    """A watchdog that waited for the disk after each order would need longer than this test waits."""
    with sleeper() as guest:
        async with watchdog(tmp_path, guest.pid) as guard:
            await guard.start()
            first = watchdog_pid(tmp_path)
            stall_disk(tmp_path)
            for _ in range(round(2 * WAIT_S / WRITE_TIMEOUT_S)):
                await guard.set_deadline(time.monotonic() + 3 * WAIT_S)
            await guard.set_deadline(time.monotonic())

            await eventually(lambda: not is_alive(guest))

            await eventually(guard.is_up_to_date)
            assert is_running(first)


async def test_a_watchdog_that_cannot_store_its_state_still_kills(tmp_path: Path) -> None:
    """A failing disk may also terminate the agent, so only the watchdog can kill the guests."""
    with sleeper() as guest:
        async with watchdog(tmp_path, guest.pid) as guard:
            (tmp_path / "watchdog.new").mkdir()
            assert await guard.start() is None
            await guard.set_deadline(time.monotonic() + 0.5)
            await guard.close()
            await eventually(lambda: not is_alive(guest))


async def test_no_guest_is_killed_without_a_deadline(tmp_path: Path) -> None:
    with sleeper() as guest:
        async with watchdog(tmp_path, guest.pid) as guard:
            await guard.start()
            # It hears of both at once, however late the second one comes.
            os.kill(watchdog_pid(tmp_path), signal.SIGSTOP)
            await guard.set_deadline(time.monotonic() + 0.3)
            await guard.set_deadline(math.inf)
            os.kill(watchdog_pid(tmp_path), signal.SIGCONT)
            # Fixed delay: the deadline must pass.
            await anyio.sleep(1.0)
            assert is_alive(guest)


async def test_a_guest_that_appears_after_the_deadline_dies_too(tmp_path: Path) -> None:
    """A start that was under way when the agent froze must not leave a guest behind."""
    pid_file = tmp_path / "guest.pid"
    targets = Targets(pid_files=(str(tmp_path / "*.pid"),), process_name=SLEEPER)
    async with watchdog(tmp_path) as _:
        guard = PipeWatchdog(tmp_path, lambda _unbound: targets)
        await guard.start()
        await guard.set_deadline(time.monotonic())
        await eventually(guard.is_up_to_date)
        with sleeper() as guest:
            pid_file.write_text(str(guest.pid))
            await eventually(lambda: not is_alive(guest))
        await guard.close()


async def test_a_reused_pid_is_not_killed(
    tmp_path: Path,
) -> None:
    targets = Targets(pid_files=(str(tmp_path / "*.pid"),), process_name="qemu")
    with sleeper() as innocent:
        (tmp_path / "guest.pid").write_text(str(innocent.pid))
        async with watchdog(tmp_path) as _:
            guard = PipeWatchdog(tmp_path, lambda _unbound: targets)
            await guard.start()
            await guard.set_deadline(time.monotonic())
            await eventually(guard.is_up_to_date)
            # Fixed delay: a wrong action would occur in this time, and its absence has no sign.
            await anyio.sleep(1.0)
            assert is_alive(innocent)
            await guard.close()


async def test_guests_without_a_process_are_killed_by_the_command(tmp_path: Path) -> None:
    dead = tmp_path / "dead"
    targets = Targets(command=("touch", str(dead)))
    async with watchdog(tmp_path) as _:
        guard = PipeWatchdog(tmp_path, lambda _unbound: targets)
        await guard.start()
        await guard.set_deadline(time.monotonic() + WAIT_S)
        assert not dead.exists()
        await guard.set_deadline(time.monotonic())
        await eventually(dead.exists)
        await guard.close()


AGENT = """
import sys, time, anyio
from pathlib import Path
from host_agent.shell.lease import watchdog_pipe
from host_agent.shell.lease.watchdog_pipe import PipeWatchdog, Targets

watchdog_pipe.START_TIMEOUT_S = watchdog_pipe.ACK_TIMEOUT_S = 300.0

async def main():
    targets = Targets(pids=(int(sys.argv[2]),), process_name="sleep")
    guard = PipeWatchdog(Path(sys.argv[1]), lambda _unbound: targets)
    await guard.start()
    while True:
        await guard.set_deadline(time.monotonic() + float(sys.argv[3]))
        print("wound", flush=True)
        await anyio.sleep(0.1)

anyio.run(main)
"""


@contextmanager
def agent(folder: Path, guest: int, *, deadline_s: float) -> Iterator[subprocess.Popen[bytes]]:
    """A process that winds the watchdog up, as the agent does; returns when it has begun."""
    arguments = [sys.executable, "-c", AGENT, str(folder), str(guest), str(deadline_s)]
    process = subprocess.Popen(arguments, stdout=subprocess.PIPE)
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == b"wound\n"
        yield process
    finally:
        process.kill()
        process.wait()
        assert process.stdout is not None
        process.stdout.close()


@pytest.fixture
def orphan(tmp_path: Path) -> Iterator[Path]:
    """A folder whose watchdog, which outlives its agent, is killed after the test."""
    yield tmp_path
    kill_watchdogs(tmp_path)


async def test_a_frozen_agents_guests_die(orphan: Path) -> None:
    with sleeper() as guest, agent(orphan, guest.pid, deadline_s=1.0) as frozen:
        frozen.send_signal(signal.SIGSTOP)
        await eventually(lambda: not is_alive(guest))


async def test_guests_that_thaw_with_their_watchdog_after_the_deadline_die(orphan: Path) -> None:
    """As on a machine that was frozen as a whole: they may run elsewhere by now."""
    with sleeper() as guest, agent(orphan, guest.pid, deadline_s=4.0) as frozen:
        both = watchdog_pid(orphan), guest.pid
        for pid in (*both, frozen.pid):
            os.kill(pid, signal.SIGSTOP)
        # Fixed delay: the deadline must pass.
        await anyio.sleep(4.5)
        assert is_alive(guest)
        for pid in both:
            os.kill(pid, signal.SIGCONT)
        await eventually(lambda: not is_alive(guest))


async def test_an_agents_death_kills_no_guest_before_the_deadline(orphan: Path) -> None:
    with sleeper() as guest, agent(orphan, guest.pid, deadline_s=3.0) as killed:
        killed.kill()
        killed.wait()
        # A slow disk has it a moment later than the watchdog.
        await eventually(lambda: state(orphan)["order"]["deadline"])
        deadline = state(orphan)["order"]["deadline"]
        await eventually(lambda: not is_alive(guest))
        assert deadline <= time.monotonic()


async def test_a_restarted_agents_watchdog_inherits_the_deadline_and_replaces_the_old_one(
    orphan: Path,
) -> None:
    with sleeper() as guest:
        with agent(orphan, guest.pid, deadline_s=WAIT_S):
            first = watchdog_pid(orphan)
        async with watchdog(orphan, guest.pid) as successor:
            inherited = await successor.start()
            assert inherited is not None
            assert 0.0 < inherited - time.monotonic() <= WAIT_S
            await eventually(lambda: watchdog_pid(orphan) != first)
            await eventually(lambda: not is_running(first))
            assert is_alive(guest)
            await successor.set_deadline(time.monotonic() + 0.5)
            await eventually(lambda: not is_alive(guest))


async def test_an_inherited_deadline_applies_although_it_is_never_renewed(orphan: Path) -> None:
    with sleeper() as guest:
        with agent(orphan, guest.pid, deadline_s=1.0):
            pass
        async with watchdog(orphan, guest.pid) as successor:
            await successor.start()
            await eventually(lambda: not is_alive(guest))


async def test_a_watchdog_that_was_stopped_reads_pending_input_before_it_acts(
    tmp_path: Path,
) -> None:
    with sleeper() as guest:
        async with watchdog(tmp_path, guest.pid) as guard:
            await guard.start()
            await guard.set_deadline(time.monotonic() + 3.0)
            async with frozen(watchdog_pid(tmp_path)):
                await guard.set_deadline(time.monotonic() + WAIT_S)
                # Fixed delay: the deadline must pass.
                await anyio.sleep(3.0)
            await eventually(guard.is_up_to_date)
            # Fixed delay: a wrong action would occur in this time, and its absence has no sign.
            await anyio.sleep(0.5)
            assert is_alive(guest)


async def test_a_watchdog_that_stays_stopped_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchdog_pipe, "ACK_TIMEOUT_S", 0.5)
    with sleeper() as guest:
        async with watchdog(tmp_path, guest.pid) as guard:
            await guard.start()
            await guard.set_deadline(time.monotonic() + WAIT_S)
            first = watchdog_pid(tmp_path)
            os.kill(first, signal.SIGSTOP)
            ends_at = time.monotonic() + WAIT_S
            while watchdog_pid(tmp_path) == first and time.monotonic() < ends_at:
                await guard.set_deadline(time.monotonic() + WAIT_S)
                await anyio.sleep(0.2)
            assert watchdog_pid(tmp_path) != first
            assert is_alive(guest)
            await guard.set_deadline(time.monotonic() + 0.5)
            await eventually(lambda: not is_alive(guest))


async def test_a_replaced_watchdog_does_not_act_on_the_old_deadline(
    tmp_path: Path,
) -> None:
    targets = Targets(process_name=SLEEPER, pid_files=(str(tmp_path / "*.pid"),))
    with sleeper() as guest:
        async with watchdog(tmp_path) as _:
            guard = PipeWatchdog(tmp_path, lambda _unbound: targets)
            await guard.start()
            await guard.set_deadline(time.monotonic())
            await eventually(lambda: state(tmp_path)["order"]["deadline"])
            first = watchdog_pid(tmp_path)
            os.kill(first, signal.SIGKILL)
            await eventually(lambda: not is_running(first))
            (tmp_path / "guest.pid").write_text(str(guest.pid))
            await guard.set_deadline(time.monotonic() + WAIT_S)
            assert not guard.is_up_to_date(), "the agent must not wait for the new watchdog"
            await eventually(guard.is_up_to_date)
            # Fixed delay: a wrong action would occur in this time, and its absence has no sign.
            await anyio.sleep(0.5)
            await eventually(lambda: watchdog_pid(tmp_path) != first)
            assert is_alive(guest)
            await guard.close()


async def test_a_watchdog_that_died_is_replaced(tmp_path: Path) -> None:
    with sleeper() as guest:
        async with watchdog(tmp_path, guest.pid) as guard:
            await guard.start()
            await guard.set_deadline(time.monotonic() + 2.0)
            pid = watchdog_pid(tmp_path)
            os.kill(pid, signal.SIGKILL)
            await eventually(lambda: not is_running(pid))
            await guard.set_deadline(time.monotonic() + 0.5)
            await eventually(lambda: not is_alive(guest))


async def test_thousands_of_unbound_guests_do_not_break_the_watchdog(tmp_path: Path) -> None:
    spared = tuple(f"/run/libvirt/qemu/{uuid.uuid4()}.pid" for _ in range(4_000))
    async with watchdog(tmp_path) as _:
        guard = PipeWatchdog(tmp_path, lambda _unbound: Targets(spared=spared))
        await guard.start()
        first = watchdog_pid(tmp_path)
        await guard.set_deadline(time.monotonic() + WAIT_S)
        assert watchdog_pid(tmp_path) == first
        await guard.close()


async def test_an_invalid_watchdog_device_is_refused_if_one_is_required(tmp_path: Path) -> None:
    """Its timeout would be unknown, and the kernel's defaults are longer than guests may run."""
    device = tmp_path / "device"
    device.touch()
    with sleeper() as guest:
        hardware = HardwareWatchdog(device=str(device), timeout_s=6)
        async with watchdog(tmp_path, guest.pid, hardware=hardware) as guard:
            with pytest.raises(WatchdogError, match=r"watchdog_device .* cannot be set to 6 s"):
                await guard.start()
        hardware = HardwareWatchdog(device=str(tmp_path / "none"), timeout_s=6, is_required=False)
        async with watchdog(tmp_path, guest.pid, hardware=hardware) as guard:
            await guard.start()
            await guard.set_deadline(time.monotonic() + 0.3)
            await eventually(lambda: not is_alive(guest))


async def test_a_watchdog_without_deadline_does_not_outlive_its_agent_for_long(
    orphan: Path,
) -> None:
    """The only host of a pool has none; the next agent finds that in the state file."""
    with sleeper() as guest:
        with agent(orphan, guest.pid, deadline_s=math.inf):
            pass
        await eventually(lambda: not is_running(watchdog_pid(orphan)))
        assert is_alive(guest)
        async with watchdog(orphan, guest.pid) as successor:
            assert await successor.start() == math.inf


async def test_disabling_the_watchdog_kills_no_guests(orphan: Path) -> None:
    with sleeper() as guest:
        with agent(orphan, guest.pid, deadline_s=WAIT_S):
            pass
        pid = watchdog_pid(orphan)
        await NoWatchdog(orphan).start()
        await eventually(lambda: not is_running(pid))
        assert is_alive(guest)


async def test_the_watchdog_freezes_guests_and_never_thaws_them(tmp_path: Path) -> None:
    with sleeper() as guest:
        async with watchdog(tmp_path, guest.pid) as guard:
            await guard.start()
            await guard.set_deadline(time.monotonic(), freezing())
            await eventually(lambda: is_frozen(guest.pid))

            await guard.set_deadline(time.monotonic() + WAIT_S)
            await eventually(guard.is_up_to_date)
            # Fixed delay: a wrong action would occur in this time, and its absence has no sign.
            await anyio.sleep(0.5)

            assert is_alive(guest)
            assert is_frozen(guest.pid)


async def test_frozen_guests_are_killed_when_the_agent_is_gone(
    tmp_path: Path,
) -> None:
    """The watchdog must stay for longer than it does after a kill."""
    with sleeper() as guest:
        async with watchdog(tmp_path, guest.pid) as guard:
            await guard.start()
            options = freezing(EXIT_DELAY_S + 1.0)
            await guard.set_deadline(time.monotonic(), options)
            await guard.close()

            await eventually(lambda: not is_alive(guest))

            assert options.kill_at <= time.monotonic()
            assert guest.returncode == -signal.SIGKILL


async def test_a_guest_that_is_continued_without_a_lease_is_killed(tmp_path: Path) -> None:
    with sleeper() as guest:
        assert freeze_process(guest.pid)
        async with watchdog(tmp_path, guest.pid) as guard:
            await guard.start()
            await guard.set_deadline(time.monotonic(), freezing(last_s=0.0))
            # Fixed delay: a wrong action would occur in this time, and its absence has no sign.
            await anyio.sleep(0.5)
            assert is_alive(guest)

            def is_killed_when_continued() -> bool:
                # On a slow machine the watchdog may freeze the guest again before it sees it run.
                guest.send_signal(signal.SIGCONT)
                return not is_alive(guest)

            await eventually(is_killed_when_continued)


@pytest.mark.parametrize("is_frozen_already", [False, True])
async def test_a_guest_with_a_pci_device_is_killed_where_others_are_frozen(
    tmp_path: Path, *, is_frozen_already: bool
) -> None:
    with sleeper() as plain, device_holder() as guest:
        assert not is_frozen_already or freeze_process(guest.pid)
        async with watchdog(tmp_path, plain.pid, guest.pid, name="") as guard:
            await guard.start()
            await guard.set_deadline(time.monotonic(), freezing(2 * WAIT_S, last_s=2 * WAIT_S))
            await eventually(lambda: not is_alive(guest) and is_frozen(plain.pid))
            assert guest.returncode == -signal.SIGKILL
            assert is_alive(plain)


def test_the_agent_kills_a_guest_with_a_pci_device_unless_it_is_spared(tmp_path: Path) -> None:
    vm_uuid, uri = str(uuid.uuid4()), f"qemu:///embed?root={tmp_path}"
    arguments = ("-name", f"guest=vmpool-{vm_uuid}", "-uuid", vm_uuid, str(tmp_path))
    with device_holder(*arguments) as guest:
        assert freeze_guests(uri, UnboundGuests(vms=(vm_uuid,))) == ()
        assert is_alive(guest)
        assert not is_frozen(guest.pid)

        assert freeze_guests(uri, NONE_UNBOUND) == ()

        assert guest.wait(WAIT_S) == -signal.SIGKILL


def test_the_agent_kills_a_guest_whose_open_files_it_cannot_list(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    vm_uuid, uri = str(uuid.uuid4()), f"qemu:///embed?root={tmp_path}"
    arguments = ("-name", f"guest=vmpool-{vm_uuid}", "-uuid", vm_uuid, str(tmp_path))
    list_directory = os.listdir

    def fail_for_descriptors(path: str) -> list[str]:
        if str(path).endswith("/fd"):
            raise OSError(errno.EMFILE, "Too many open files")
        return list_directory(path)

    with device_holder(*arguments) as guest, monkeypatch.context() as patch:
        patch.setattr(os, "listdir", fail_for_descriptors)

        assert freeze_guests(uri, NONE_UNBOUND) == ()

        assert guest.wait(WAIT_S) == -signal.SIGKILL


# The main thread waits uninterruptibly in vfork, as it would for an NFS server. Another thread
# runs.
BLOCKED_GUEST = """
import ctypes, os, sys, threading, time

def run():
    while True:
        os.write(1, b".")
        time.sleep(0.01)

threading.Thread(target=run, daemon=True).start()
libc = ctypes.CDLL(None)
actions = ctypes.create_string_buffer(256)
libc.posix_spawn_file_actions_init(actions)
libc.posix_spawn_file_actions_addopen(actions, 0, sys.argv[1].encode(), os.O_RDONLY, 0)
libc.posix_spawn(None, b"/bin/true", actions, None, (ctypes.c_char_p * 2)(b"true", None), None)
"""


async def test_a_guest_is_frozen_although_its_main_thread_waits_for_storage(tmp_path: Path) -> None:
    fifo, output = tmp_path / "fifo", tmp_path / "output"
    os.mkfifo(fifo)
    with output.open("wb") as file:
        guest = await anyio.open_process([sys.executable, "-c", BLOCKED_GUEST, fifo], stdout=file)
    async with guest:
        try:
            children = Path(f"/proc/{guest.pid}/task/{guest.pid}/children")
            await eventually(lambda: children.read_text() and output.stat().st_size)

            assert freeze_process(guest.pid)

            await eventually(lambda: is_frozen(guest.pid))
            written = -1
            with anyio.fail_after(WAIT_S):  # The output of a running guest grows without end.
                while written != output.stat().st_size:
                    written = output.stat().st_size
                    await anyio.sleep(0.3)
        finally:
            guest.kill()
            os.close(os.open(fifo, os.O_RDWR))
