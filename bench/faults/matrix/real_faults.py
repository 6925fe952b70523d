"""The cells that run on installed machines, and their faults. Each lasts for a `with` block.

No fault exhausts a resource of the test machine, and none blocks a process after the run has died.
"""

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from threading import Timer
from typing import Final, NamedTuple

from bench.faults.matrix.cells import FAULTS, Cell, Variant
from bench.faults.matrix.machines import AGENT_DATA, AGENT_UNIT, BRIDGE, SR_MOUNT, MatrixMachine
from bench.faults.matrix.procedure import FAULT_DURATION_S
from deploy.package.rootfs import run

# For faults after whose alert the pool has no further timer.
SHORT_DURATION_S: Final = 70.0
# The agent restarts after the alert, which its successor must uphold.
AGENT_RESTART_DELAY_S: Final = 50.0
_LIBVIRTD: Final = "libvirtd.service libvirtd.socket libvirtd-ro.socket libvirtd-admin.socket"
_LEGACY_PIDS: Final = Path("/sys/fs/cgroup/pids")
# Thaws the file system $0 when its input is closed, and so also if its parent dies.
_FREEZE: Final = 'exec 3<"$0"; fsfreeze -f /dev/fd/3; echo frozen; read _; fsfreeze -u /dev/fd/3'

Injector = Callable[[MatrixMachine], AbstractContextManager[None]]


@contextmanager
def _scripts(begin: str, end: str, machine: MatrixMachine) -> Iterator[None]:
    machine.shell(begin)
    try:
        yield
    finally:
        machine.shell(end)


def _missing(program: str) -> Injector:
    return partial(_scripts, f"mv {program} {program}.away", f"mv {program}.away {program}")


@contextmanager
def _stopped(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


def _hanging(daemon: str, machine: MatrixMachine) -> AbstractContextManager[None]:
    (pid,) = machine.pids(f"/usr/sbin/{daemon}\0")
    return _stopped(pid)


def _stalled_storage(machine: MatrixMachine) -> AbstractContextManager[None]:
    return _stopped(machine.file_server.pid)


@contextmanager
def _stalled_storage_with_restart(machine: MatrixMachine) -> Iterator[None]:
    agent_pid = partial(machine.shell, f"systemctl show --value --property=MainPID {AGENT_UNIT}")
    restart = f"systemctl restart --no-block {AGENT_UNIT}"
    before, timer = agent_pid(), Timer(AGENT_RESTART_DELAY_S, machine.shell, (restart,))
    with _stalled_storage(machine):
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
        assert agent_pid() not in {before, "0\n"}, "no new agent has started during the outage"


@contextmanager
def _full_storage(machine: MatrixMachine) -> Iterator[None]:
    filler = machine.export / f"filler-{machine.name}"
    assert machine.export.is_mount(), "this would fill a file system of the test machine"
    if free := shutil.disk_usage(machine.export).free:
        run("fallocate", "--length", str(free), str(filler))
    try:
        yield
    finally:
        filler.unlink(missing_ok=True)


@contextmanager
def _unplugged_uplink(machine: MatrixMachine) -> Iterator[None]:
    run("ip", "link", "set", machine.uplink_cable, "down")
    try:
        yield
    finally:
        run("ip", "link", "set", machine.uplink_cable, "up")


def _full_memory(machine: MatrixMachine) -> AbstractContextManager[None]:
    """Only make the kernel's counter show a shortage, because all machines share one kernel."""
    text = re.sub(r"(MemAvailable:\s+)\d+", r"\g<1>8192", Path("/proc/meminfo").read_text())
    machine.path("/run/meminfo").write_text(text)
    return _scripts("mount --bind /run/meminfo /proc/meminfo", "umount -l /proc/meminfo", machine)


@contextmanager
def _no_more_tasks(machine: MatrixMachine) -> Iterator[None]:
    """Let the agent's service start neither a thread nor a process."""
    if not _LEGACY_PIDS.is_dir():
        limit = f"systemctl set-property --runtime {AGENT_UNIT} TasksMax="
        with _scripts(f"{limit}1", f"{limit}infinity", machine):
            yield
        return
    # The machine's systemd cannot modify version 1 cgroups.
    group = _LEGACY_PIDS / f"vmpool-matrix-{os.getpid()}"
    group.mkdir()
    try:
        for pid in machine.pids():
            with suppress(FileNotFoundError, ProcessLookupError):
                if AGENT_UNIT in Path(f"/proc/{pid}/cgroup").read_text():
                    (group / "cgroup.procs").write_text(str(pid))
        (group / "pids.max").write_text("1")
        yield
    finally:
        for member in (group / "cgroup.procs").read_text().split():
            with suppress(ProcessLookupError):
                (_LEGACY_PIDS / "cgroup.procs").write_text(member)
        group.rmdir()


@contextmanager
def _frozen_disk(machine: MatrixMachine) -> Iterator[None]:
    assert machine.agent_disk, "this would freeze a file system of the test machine"
    argv = ["sh", "-c", _FREEZE, str(machine.path(AGENT_DATA))]
    with subprocess.Popen(
        argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
    ) as freezer:
        assert freezer.stdout is not None
        freezer.stdout.readline()
        yield


def _full_disk(machine: MatrixMachine) -> AbstractContextManager[None]:
    assert machine.agent_disk, "this would fill a file system of the test machine"
    # The second pass takes the blocks that ext4 had reserved for the first one's metadata.
    fill = f"for _ in 1 2; do ! cat /dev/zero >>{AGENT_DATA}/filler; sync -f {AGENT_DATA}; done"
    return _scripts(fill, f"rm {AGENT_DATA}/filler", machine)


@contextmanager
def _read_only_disk(machine: MatrixMachine) -> Iterator[None]:
    """Make ext4 refuse writes after an error. Only an unmount ends that, so the agent restarts."""
    assert machine.agent_disk, "this would damage a file system of the test machine"
    Path("/sys/fs/ext4", machine.agent_disk, "trigger_fs_error").write_text("fault matrix")
    try:
        yield
    finally:
        machine.replace_agent_disk()


class RealCell(NamedTuple):
    """A cell, with the way in which its fault is injected. `method` is the text for the table."""

    cell: Cell
    method: str
    inject: Injector
    duration_s: float = SHORT_DURATION_S


def _cell(fault: str, variant: Variant, *, name: str = "") -> Cell:
    (found,) = (x for x in FAULTS if x.name == fault)
    return Cell(replace(found, name=name or fault), variant)


# The longest cells come first, so that concurrent pools finish at about the same time.
_REAL_CELLS: Final = (
    RealCell(
        _cell("deadlock", Variant.ONE_EARLY_DEATH),
        "SIGSTOP to libvirtd",
        partial(_hanging, "libvirtd"),
        FAULT_DURATION_S,
    ),
    RealCell(
        _cell("storage hangs", Variant.ONE, name="storage hangs, agent restarts"),
        "SIGSTOP to the file server, and a restart of the agent",
        _stalled_storage_with_restart,
        FAULT_DURATION_S,
    ),
    RealCell(
        _cell("system-disk full", Variant.ONE_LATE_DEATH, name="system-disk read-only"),
        "An ext4 error on the agent's disk, with `errors=remount-ro`",
        _read_only_disk,
        FAULT_DURATION_S,
    ),
    RealCell(
        _cell("hypervisor fails", Variant.ONE_LATE_DEATH),
        "libvirtd is stopped and masked",
        partial(
            _scripts,
            f"systemctl mask --runtime --now {_LIBVIRTD}",
            f"systemctl unmask --runtime {_LIBVIRTD}; systemctl start {_LIBVIRTD}",
        ),
        FAULT_DURATION_S,
    ),
    RealCell(
        _cell("storage hangs", Variant.ALL),
        "SIGSTOP to the file servers",
        _stalled_storage,
        FAULT_DURATION_S,
    ),
    RealCell(
        _cell("memory full", Variant.ONE),
        "A false `/proc/meminfo`",
        _full_memory,
        FAULT_DURATION_S,
    ),
    RealCell(
        _cell("storage fails", Variant.ONE_EARLY_DEATH),
        "A read-only mount over the SR",
        partial(_scripts, f"mount --bind -o ro {SR_MOUNT} {SR_MOUNT}", f"umount --lazy {SR_MOUNT}"),
        FAULT_DURATION_S,
    ),
    RealCell(_cell("processes full", Variant.ONE), "`pids.max` of the agent is 1", _no_more_tasks),
    RealCell(
        _cell("system-disk hangs", Variant.ONE), "`fsfreeze` of the agent's disk", _frozen_disk
    ),
    RealCell(_cell("system-disk full", Variant.ONE), "A file fills the agent's disk", _full_disk),
    RealCell(
        _cell("emulator fails", Variant.ONE_EARLY_DEATH),
        "QEMU's program is missing",
        _missing("/usr/bin/qemu-system-x86_64"),
    ),
    RealCell(
        _cell("uplink fails", Variant.ALL_EARLY_DEATH), "The NICs lose carrier", _unplugged_uplink
    ),
    RealCell(
        _cell("emulator hangs", Variant.ALL), "SIGSTOP to virtlogd", partial(_hanging, "virtlogd")
    ),
    RealCell(_cell("storage full", Variant.ALL), "A file fills the export", _full_storage),
    RealCell(
        _cell("bridge fails", Variant.ONE),
        "The bridge is set down",
        partial(_scripts, f"ip link set {BRIDGE} down", f"ip link set {BRIDGE} up"),
    ),
    RealCell(
        _cell("frame-filter fails", Variant.ONE), "`nft` is missing", _missing("/usr/sbin/nft")
    ),
)
REAL_CELLS: Final = {str(x.cell): x for x in _REAL_CELLS}
