"""Real guests exhaust neither the memory nor the system disk of their host.

See docs/design/placement.md#the-system-disk.
"""

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from deploy.lab.hosts import Lab
from deploy.lab.preflight import LabUnavailable
from host_agent.core.metrics.host_memory import step_of
from host_agent.shell.qemu.host_memory import read_memory
from host_agent.shell.qemu.processes import find_qemu_processes
from shared.images.space_claims import measure_space
from shared.settings.ha_timeout import RECONNECT_MARGIN_S, TIMEOUT_S_MIN
from tests.e2e.lab.marks import NIGHTLY_WITH_REAL_GUESTS
from tests.e2e.sdk.transfers import attach, new_disk
from tests.support import pool as pools
from tests.support.cli import vmpool
from tests.support.http import short_directory
from tests.support.lab.guests import Guest, LabPool
from tests.support.lab.networks import own_network
from tests.support.pool import RunningPool, polling_in_background, processes_naming, refusal, until
from vmpool.machine.config.machine_files import AGENT_DATA

pytestmark = NIGHTLY_WITH_REAL_GUESTS
MIB: Final = 1 << 20
TICKS_PER_S: Final = 5
# Much longer than a guest may run without a lease.
OUTAGE_TICKS: Final = 2 * (TIMEOUT_S_MIN + RECONNECT_MARGIN_S) * TICKS_PER_S


def run(*words: object) -> None:
    subprocess.run(list(map(str, words)), check=True, capture_output=True)


@contextlib.contextmanager
def lab_on_small_disk(where: Path, size_mib: int, *, hosts: int) -> Iterator[LabPool]:
    """Yield a pool in whose data directory `where` is an ext4 without reserved blocks."""
    with short_directory() as directory:
        data, image = directory / "pool", directory / "disk"
        (data / where).mkdir(parents=True)
        run("mkfs.ext4", "-q", "-m", "0", "-b", "4096", image, f"{size_mib}M")
        run("mount", "-o", "loop", image, data / where)
        pool = RunningPool(data, hosts=hosts, hypervisor="lab", name=own_network("reserves").name)
        try:
            (data / where / "lost+found").rmdir()
            pool.start()
            with pool.session() as api:
                yield LabPool(pool, api)
        finally:
            pool.kill_all()
            with contextlib.suppress(LabUnavailable):
                Lab.open(data / "lab").down()
            run("umount", "--lazy", data / where)


def active_alerts(api: Any) -> dict[str, str]:
    return {
        x["name"]: x["body"]
        for x in api.message.get_all_records().values()
        if x["status"] == "active"
    }


def qemus_of(guest: Guest) -> list[int]:
    uuid = guest.api.VM.get_uuid(guest.vm)
    return [x.pid for x in find_qemu_processes("qemu:///system") if x.vm_uuid == uuid]


def add_disk(stage: LabPool, guest: Guest, size: int) -> None:
    attach(stage.api, guest.vm, new_disk(stage.api, size, stage.sr))


def wait_for_ticks(guest: Guest, count: int) -> None:
    ticks = len(guest.ticks()) + count
    until(lambda: len(guest.ticks()) > ticks, what="the guest keeps running", timeout_s=120)


# --- memory


def test_a_host_offers_no_memory_that_it_or_an_unmanaged_domain_needs(stage: LabPool) -> None:
    api, host = stage.api, stage.hosts["host1"]
    reading = read_memory("qemu:///system")
    # The guests of other tests' pools count as this pool's own.
    total, available = reading.total, reading.available + reading.guests
    assert 0 < int(api.host.compute_free_memory(host)) < available
    size = dict.fromkeys(("memory_static_max", "memory_dynamic_max"), str(available // MIB * MIB))
    too_large = stage.guest("too-large", **size)
    assert refusal(api.VM.start, too_large.vm, False, False)[0] == "HOST_NOT_ENOUGH_FREE_MEMORY"
    assert int(api.host.get_memory_overhead(host)) < total

    (stage.lab.shared / "consoles").mkdir(exist_ok=True)
    stage.foreign_guest("unmanaged").wait_for_output("tick 2 ")
    started = api.host.get_other_config(host)["agent_start_time"]
    stage.pool.kill("host1")  # A new agent takes an inventory immediately.
    until(
        lambda: api.host.get_other_config(host)["agent_start_time"] != started,
        what="the new agent responds",
    )
    # Other programs count in steps of at least 256 MiB, and the domain has 96 MiB.
    until(
        lambda: int(api.host.get_memory_unmanaged(host)) % step_of(total) == 96 * MIB,
        what="the domain counts with its full size",
        timeout_s=90,
    )
    assert "yes" in vmpool(stage.pool, "host", "adopt", "host1", "--vm", "unmanaged").stdout
    api.VM.hard_shutdown(*api.VM.get_by_name_label("unmanaged"))


@contextlib.contextmanager
def memory_limit(pid: int, limit: int) -> Iterator[None]:
    """Limit the further allocations of a process, which must exit during the block."""
    is_legacy = (root := Path("/sys/fs/cgroup/memory")).is_dir()
    group = (root if is_legacy else root.parent) / f"vmpool-test-{os.getpid()}"
    try:
        group.mkdir()
    except OSError as error:
        pytest.skip(f"cannot create a cgroup: {error}")
    try:
        settings = (
            {"memory.limit_in_bytes": limit, "memory.swappiness": 0}
            if is_legacy
            else {"memory.max": limit, "memory.swap.max": 0}
        )
        for name, value in (*settings.items(), ("cgroup.procs", pid)):
            (group / name).write_text(str(value))
        yield
    finally:
        with contextlib.suppress(OSError):
            group.rmdir()


def test_an_oom_kill_is_told_from_another_kill(stage: LabPool) -> None:
    api = stage.api
    guest = stage.guest("greedy", PV_args="vmpool.fill=64", actions_after_crash="destroy")

    def causes() -> list[str]:
        until(lambda: api.VM.get_power_state(guest.vm) == "Halted", what="it ends", timeout_s=60)
        names = (x["name"] for x in api.message.get_all_records().values())
        return sorted(x for x in names if x in {"VM_CRASHED", "VM_OOM_KILLED"})

    api.VM.start(guest.vm, True, False)
    with memory_limit(qemus_of(guest)[0], 16 * MIB):
        with contextlib.suppress(*pools.MASTER_UNAVAILABLE_ERRORS):  # The kill may come first.
            api.VM.unpause(guest.vm)
        assert causes() == ["VM_OOM_KILLED"]

    api.VM.start(guest.vm, False, False)
    os.kill(qemus_of(guest)[0], signal.SIGKILL)
    assert causes() == ["VM_CRASHED", "VM_OOM_KILLED"]


# --- the system disk


def test_a_guest_cannot_take_the_space_that_the_pool_needs() -> None:
    with lab_on_small_disk(Path(), 4096, hosts=1) as stage:
        api, data = stage.api, stage.pool.data
        writer = stage.guest("writer", PV_args="vmpool.writes=2048")
        idle, diskless = stage.guest("idle", PV_args="vmpool.tick_ms=200"), stage.guest("diskless")
        old = stage.guest("old")
        for guest in (writer, idle, old):
            add_disk(stage, guest, 2048 * MIB)
        space = measure_space(data)
        run("fallocate", "-l", space.free - space.system_reserve - 8 * MIB, data / "other-disks")
        for guest in (idle, diskless, writer):
            api.VM.start(guest.vm, False, False)

        until(lambda: "VM_DISK_ERROR" in active_alerts(api), what="the writer pauses", timeout_s=60)
        assert "system disk is full" in active_alerts(api)["VM_DISK_ERROR"]
        assert refusal(api.VM.unpause, writer.vm)[0] == "OPERATION_NOT_ALLOWED"
        stage.pool.kill("host1")  # The next agent must know why the guest is paused.
        expected = {"HOST_DEGRADED", "SR_SPACE_LOW"}
        until(lambda: expected <= {*active_alerts(api)}, what="alerts name the cause", timeout_s=60)
        wait_for_ticks(diskless, 2)
        wait_for_ticks(idle, 2)
        assert api.VM.get_power_state(writer.vm) == "Paused"
        assert measure_space(data).free > space.system_reserve // 4
        vmpool(stage.pool, "status")
        vmpool(stage.pool, "vm", "destroy", "old", "--yes")

        (data / "other-disks").unlink()
        until(lambda: api.VM.get_power_state(writer.vm) == "Running", what="resumed", timeout_s=60)
        api.VM.hard_shutdown(writer.vm)
        expected.add("VM_DISK_ERROR")
        until(lambda: not expected & {*active_alerts(api)}, what="the alerts end", timeout_s=60)


def fill(directory: Path) -> None:
    with contextlib.suppress(OSError), open(directory / "filler", "ab", buffering=0) as file:
        while True:
            file.write(bytes(4096))


@contextlib.contextmanager
def protected_guest_on_full_host(
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[tuple[LabPool, Guest]]:
    """Yield a protected guest on host1, whose agent's disk another program keeps full."""
    for name in list(pools.LONG_TIMEOUTS):
        monkeypatch.delitem(pools.LONG_TIMEOUTS, name)
    with lab_on_small_disk("host1" / AGENT_DATA, 32, hosts=2) as stage:
        api, guest = stage.api, stage.guest("protected")
        add_disk(stage, guest, 16 * MIB)
        api.pool.enable_ha([], {"timeout": str(TIMEOUT_S_MIN)})
        api.VM.set_ha_restart_priority(guest.vm, "restart")
        api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
        guest.wait_for_output("tick 5 ")
        fill(directory := stage.pool.data / "host1" / AGENT_DATA)
        with polling_in_background(lambda: fill(directory), pause_s=0.05):
            yield stage, guest
        (directory / "filler").unlink()
        is_reachable = api.host_metrics.get_live
        metrics = api.host.get_metrics(stage.hosts["host1"])
        until(lambda: is_reachable(metrics), what="the host works again")
        api.VM.hard_shutdown(guest.vm)


def test_a_host_with_a_full_disk_keeps_its_guests_and_reports_their_failure(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with protected_guest_on_full_host(monkeypatch) as (stage, guest):
        api, agent = stage.api, stage.pool.pids["host1"]

        wait_for_ticks(guest, OUTAGE_TICKS)

        until(lambda: "HOST_DEGRADED" in active_alerts(api), what="alert", timeout_s=60)
        assert api.event.get_log({"type": "HostDeclaredDead"}) == []
        assert stage.pool.pids["host1"] == agent
        assert guest.ticks() == sorted(guest.ticks()), "the guest was restarted"

        (old,) = qemus_of(guest)
        os.kill(old, signal.SIGKILL)

        def has_restarted() -> bool:
            is_running = api.VM.get_power_state(guest.vm) == "Running"
            return bool(is_running and api.VM.get_resident_on(guest.vm) == stage.hosts["host2"])

        until(has_restarted, what="the guest restarts on the other host")


def stall_watchdog(stage: LabPool) -> None:
    processes = processes_naming(stage.pool.data / "host1")
    (watchdog,) = (pid for pid, words in processes.items() if "watchdog.py" in " ".join(words))
    os.kill(watchdog, signal.SIGSTOP)
    # Fixed delay: the duration of the fault.
    time.sleep(5)
    with contextlib.suppress(ProcessLookupError):
        os.kill(watchdog, signal.SIGCONT)


FAULTS: Final[dict[str, Callable[[LabPool], None]]] = {
    "restart": lambda stage: stage.pool.kill("host1", signal.SIGTERM),
    "kill": lambda stage: stage.pool.kill("host1"),
    "stall": stall_watchdog,
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_second_fault_on_a_full_disk_causes_no_split_brain(
    fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with protected_guest_on_full_host(monkeypatch) as (stage, guest):
        api, (old,) = stage.api, qemus_of(guest)

        FAULTS[fault](stage)

        def has_moved() -> bool:
            return bool(api.VM.get_resident_on(guest.vm) == stage.hosts["host2"])

        ticks = len(guest.ticks()) + 2 * OUTAGE_TICKS
        until(lambda: has_moved() or len(guest.ticks()) > ticks, what="the guest runs somewhere")
        if has_moved() and old in qemus_of(guest):
            state = Path(f"/proc/{old}/stat").read_text().rpartition(")")[2].split()[0]
            assert state == "T", "the old guest still executes"
