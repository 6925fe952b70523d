"""The probes of the machine's processes, threads, file descriptors and system directories."""

import asyncio
import errno
import os
import resource
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from threading import Thread
from typing import Final, NamedTuple

import anyio.to_thread

from host_agent.shell.ports.probes import Probe
from shared.hardware.host_conditions import Dependency, Failure, HostCondition
from shared.process.launcher_client import spawn
from shared.process.threads import PartitionedThreads

# libvirt writes to each of these directories before it starts a guest.
LIBVIRT_DIRECTORIES: Final = tuple(
    Path(parent, "libvirt") for parent in ("/run", "/etc", "/var/lib", "/var/log")
)
# The control groups of libvirtd and of the guests.
LIBVIRT_CGROUPS: Final = ("system.slice/libvirtd.service", "machine.slice")
LOW_SHARE: Final = 0.9
# One guest needs some dozens of threads and descriptors.
FULL_REMAINDER: Final = 32
# For the probes that start a process or write to a disk.
INTERVAL_ROUNDS: Final = 2
_HIDDEN: Final = (FileNotFoundError, PermissionError)

_threads: Final = PartitionedThreads(1, "machine-check")


class Usage(NamedTuple):
    """The usage of a limited kernel resource. `name` is a plural noun phrase."""

    name: str
    used: int
    limit: int


def machine_probes(data_directory: Path, *, uses_libvirtd: bool) -> list[Probe]:
    """Return the probes of this machine, whose agent has its state in `data_directory`."""
    directories = (data_directory, *(LIBVIRT_DIRECTORIES if uses_libvirtd else ()))
    processes = partial(Probe, dependency=Dependency.PROCESSES, interval_rounds=INTERVAL_ROUNDS)
    return [
        processes(name="the kernel's limits", check=partial(_threads.run, "limits", _check_limits)),
        processes(name="the agent's launcher", check=partial(_threads.run, "spawn", _check_spawn)),
        processes(name="the agent's thread pool", check=_check_thread_pools),
        *(
            Probe(
                name=f"the directory {x}",
                dependency=Dependency.SYSTEM_DISK,
                check=partial(_threads.run, x, check_directory, x),
                interval_rounds=INTERVAL_ROUNDS,
            )
            for x in directories
        ),
    ]


def check_directory(directory: Path) -> None:
    """Durably write to a nameless file. A missing or forbidden directory is not an error."""
    with (
        suppress(FileNotFoundError, PermissionError),
        tempfile.TemporaryFile(dir=directory, buffering=0) as file,
    ):
        file.write(b"\0")
        os.fdatasync(file.fileno())


def _check_spawn() -> None:
    """Start a thread and a program."""
    thread = Thread(name="check")
    thread.start()
    thread.join()
    try:
        with spawn(["true"]):
            pass
    except BlockingIOError as error:
        raise OSError(errno.ENOSPC, "no further process can be started") from error


async def _check_thread_pools() -> None:
    """Wait for a thread of each pool that the starts of guests share with other work."""
    await asyncio.to_thread(int)
    await anyio.to_thread.run_sync(int)


def _check_limits() -> list[HostCondition]:
    return [x for x in map(shortage_of, read_usages()) if x is not None]


def shortage_of(usage: Usage) -> HostCondition | None:
    """Return the condition for a resource that is exhausted or nearly so."""
    if usage.used < LOW_SHARE * usage.limit:
        return None
    return HostCondition(
        dependency=Dependency.PROCESSES,
        failure=Failure.FULL if usage.limit - usage.used < FULL_REMAINDER else Failure.LOW,
        detail=f"{usage.used} of {usage.limit} {usage.name} are in use",
    )


def read_usages(root: Path = Path("/")) -> Iterator[Usage]:
    """Yield the usage of tasks and file descriptors, for the machine, the agent and libvirt.

    Counters that are missing or forbidden, as in some containers, are skipped.
    """
    proc, own = root / "proc", ""
    with suppress(*_HIDDEN):
        tasks = int((proc / "loadavg").read_text().split()[3].partition("/")[2])
        limits = (int((proc / "sys/kernel" / x).read_text()) for x in ("pid_max", "threads-max"))
        yield Usage("tasks of the machine", tasks, min(limits))
    with suppress(*_HIDDEN):
        files, _, files_max = map(int, (proc / "sys/fs/file-nr").read_text().split())
        yield Usage("open files of the machine", files, files_max)
    descriptors_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    descriptors = len(list((proc / "self/fd").iterdir()))
    yield Usage("file descriptors of the agent", descriptors, descriptors_max)
    with suppress(*_HIDDEN):
        own = (proc / "self/cgroup").read_text().rpartition("0::/")[2].strip()
    for name in dict.fromkeys(
        y for x in (own, *LIBVIRT_CGROUPS) for y in (Path(x), *Path(x).parents)
    ):
        group = root / "sys/fs/cgroup" / name
        # The group may not exist, and "max" stands for no limit.
        with suppress(*_HIDDEN, ValueError):
            used, limit = (int((group / x).read_text()) for x in ("pids.current", "pids.max"))
            yield Usage(f"tasks of the control group /{name}", used, limit)
