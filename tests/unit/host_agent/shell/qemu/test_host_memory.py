"""Only the kernel's record about a guest's own process makes a crash an OOM kill (I16)."""

import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from host_agent.shell.qemu import host_memory
from host_agent.shell.qemu.host_memory import HostMemory, OomKills, read_memory
from host_agent.shell.qemu.pid_files import pid_link, run_directory
from tests.support.facts import GIB, MIB, VM_UUID

KILLED = "Killed process 4711 (qemu-system-x86) total-vm:1kB"


@pytest.mark.parametrize(
    ("record", "is_oom_kill"),
    [
        (f"3,9,{{now}},-;Out of memory: {KILLED}", True),
        (f"3,9,{{now}},-,caller=T1;Memory cgroup out of memory: {KILLED}", True),
        ("3,9,{now},-;Out of memory: Killed process 47110 (qemu-system-x86)", False),
        (f"3,9,1,-;Out of memory: {KILLED}", False),  # An earlier process had that PID.
        (f"11,9,{{now}},-;Out of memory: {KILLED}", False),  # A program has written this.
        (None, False),
    ],
)
def test_an_oom_kill_is_recognized(
    tmp_path: Path, record: str | None, *, is_oom_kill: bool
) -> None:
    uri, log = f"qemu:///embed?root={tmp_path}", tmp_path / "kmsg"
    pid_file, kills = pid_link(run_directory(uri), VM_UUID), OomKills(uri, log)
    pid_file.parent.mkdir(parents=True)
    pid_file.write_text("4711")
    kills.note_active(VM_UUID, 1)
    pid_file.unlink()
    if record is not None:
        log.write_text(record.format(now=round(time.monotonic() * 1e6)) + "\n")
    assert [kills.was_killed(VM_UUID), kills.was_killed(VM_UUID)] == [is_oom_kill] * 2
    kills.note_active(VM_UUID, 2)
    assert not kills.was_killed(VM_UUID)


def test_the_reserve_is_configured_or_follows_the_roles_of_the_machine(tmp_path: Path) -> None:
    def reserve(configured: int = 0) -> int:
        memory = HostMemory(
            f"qemu:///embed?root={tmp_path}",
            reserve=configured,
            state_directories=(tmp_path / "master",),
        )
        overhead, unmanaged = memory.measure(64 * GIB)
        return overhead - unmanaged

    assert (reserve(), reserve(300 * MIB), reserve(99 * GIB)) == (2 * GIB, 300 * MIB, 64 * GIB)
    (tmp_path / "master").mkdir()
    assert reserve() == 3 * GIB


@pytest.mark.parametrize("size", ["96", "size=98304k", "size=98304k,slots=2,maxmem=1048576k"])
def test_an_unmanaged_domain_counts_with_its_full_size(tmp_path: Path, size: str) -> None:
    options = ("-name", "guest=other,debug-threads=on", "-m", size, "-uuid", VM_UUID, tmp_path)
    command = ("sh", "-c", "echo; read _", "qemu", *options)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as qemu:
        assert qemu.stdout is not None
        qemu.stdout.readline()
        assert read_memory(f"qemu:///embed?root={tmp_path}").unmanaged_domains == 96 * MIB


def test_another_programs_memory_counts_before_the_next_inventory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now, available, scans = 0.0, 15 * GIB, list[str]()

    def scan(uri: str) -> tuple[()]:
        scans.append(uri)
        return ()

    monkeypatch.setattr(host_memory, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(host_memory, "read_available_memory", lambda: (16 * GIB, available))
    monkeypatch.setattr(host_memory, "find_qemu_processes", scan)
    memory = HostMemory(f"qemu:///embed?root={tmp_path}", reserve=2 * GIB, state_directories=())
    assert memory.measure(16 * GIB) == (2 * GIB, 0)
    assert not memory.poll()
    assert len(scans) == 1, "an idle host must not scan its guests"

    changed_at = []
    for taken in (200 * MIB, *[2 * GIB] * 9):
        now, available = now + host_memory.POLL_INTERVAL_S, 15 * GIB - taken
        changed_at += [now] * memory.poll()

    assert changed_at == [35.0, 40.0]
    assert memory.measure(16 * GIB) == (4 * GIB, 2 * GIB)
