"""The probes of the machine's kernel limits and system directories."""

from pathlib import Path

from host_agent.shell.reports.machine_probes import machine_probes, read_usages, shortage_of
from shared.hardware.host_conditions import Failure


async def test_this_machine_passes_and_retains_no_file(tmp_path: Path) -> None:
    for probe in machine_probes(tmp_path, uses_libvirtd=False):
        assert not await probe.check()
    assert not list(tmp_path.iterdir())  # noqa: ASYNC240 - a local directory


def test_the_limits_of_the_machine_and_of_each_enclosing_control_group_count(
    tmp_path: Path,
) -> None:
    files = {
        "proc/loadavg": "0.1 0.1 0.1 1/30000 77",
        "proc/sys/kernel/pid_max": "32768",
        "proc/sys/kernel/threads-max": "100000",
        "proc/sys/fs/file-nr": "1000 0 9223372036854775807",
        "proc/self/fd/0": "",
        "proc/self/cgroup": "0::/system.slice/vmpool-agent.service",
        "sys/fs/cgroup/system.slice/pids.current": "499",
        "sys/fs/cgroup/system.slice/pids.max": "500",
        "sys/fs/cgroup/machine.slice/pids.current": "20000",
        "sys/fs/cgroup/machine.slice/pids.max": "max",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")

    found = [(x.failure, x.detail) for x in map(shortage_of, read_usages(tmp_path)) if x]

    assert found == [
        (Failure.LOW, "30000 of 32768 tasks of the machine are in use"),
        (Failure.FULL, "499 of 500 tasks of the control group /system.slice are in use"),
    ]


def test_counters_that_a_container_hides_are_no_fault(tmp_path: Path) -> None:
    (tmp_path / "proc/self/fd").mkdir(parents=True)
    assert [x.name for x in read_usages(tmp_path)] == ["file descriptors of the agent"]
