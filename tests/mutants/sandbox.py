"""The sandbox in which every mutant runs.

Problem: a mutant of fencing or pruning code can kill every process, delete a parent directory, load
softdog, or reset the machine.

Mechanism: bubblewrap runs the command in new PID, mount, network, IPC and UTS namespaces, without
capabilities, and never as root. The command sees the system's programs and a copy of the project,
all read-only, and a minimal /dev. Only two small tmpfs are writable.

Safety: the machine's other directories are absent, because a socket accepts connections even on a
read-only mount. The kernel limits the number of processes and the memory of each. The caller's
process polls their total memory. test_sandbox.py checks all of this.
"""

import os
import select
import subprocess
import sys
from collections import defaultdict
from collections.abc import Generator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

SYSTEM_PATHS: Final = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc", "/sys", "/proc/sys")
NOBODY: Final = 65534
POLL_INTERVAL_S: Final = 0.25
OUTPUT_BYTES_MAX: Final = 64 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    memory_bytes: int = 3 << 30
    scratch_bytes: int = 2 << 30  # for each of /tmp and /dev/shm
    threads: int = 1_000


class LimitExceeded(Exception):
    """The command has used too much memory, or has written too much output."""


def sandboxed(
    argv: Sequence[str], mounts: Mapping[Path, Path], *, limits: Limits, directory: Path
) -> list[str]:
    """Return the command line that runs `argv` in the sandbox, in `directory`.

    `mounts` maps paths in the sandbox to the files or directories that appear there, read-only.
    """
    command = ["bwrap", "--die-with-parent", "--new-session", "--clearenv"]
    command += [f"--unshare-{name}" for name in ("pid", "net", "ipc", "uts", "cgroup-try")]
    command += ["--proc", "/proc", "--dev", "/dev", "--dir", "/run"]
    for path in ("/tmp", "/dev/shm"):
        command += ["--perms", "1777", "--size", str(limits.scratch_bytes), "--tmpfs", path]
    python = {Path(path): Path(path) for path in (sys.base_prefix, sys.prefix)}
    system = {Path(path): Path(path) for path in SYSTEM_PATHS if Path(path).exists()}
    for target, source in sorted({**system, **python, **mounts}.items()):
        # bubblewrap would create the parent directories for their owner only.
        command += [word for parent in target.parents[-2::-1] for word in ("--dir", str(parent))]
        command += ["--ro-bind", str(source), str(target)]
    command += ["--remount-ro", "/dev", "--remount-ro", "/", "--chdir", str(directory)]
    search_path = f"{sys.prefix}/bin:/usr/bin:/usr/sbin:/bin:/sbin"
    for name, value in {"PATH": search_path, "HOME": "/tmp", "LANG": "C.UTF-8"}.items():
        command += ["--setenv", name, value]
    command += ["--cap-drop", "ALL"]
    if os.geteuid() == 0:
        # Even without capabilities, root may write to much of /proc, and has no process limit.
        command += ["--cap-add", "CAP_SETUID", "--cap-add", "CAP_SETGID", "setpriv"]
        command += [f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups", "--inh-caps=-all"]
    command += ["prlimit", f"--nproc={limits.threads}", f"--data={limits.memory_bytes}", "--core=0"]
    return [*command, "choom", "-n", "1000", "--", *argv]


def output_lines(command: Sequence[str], limits: Limits) -> Generator[str]:
    """Run a `sandboxed` command, and yield its output lines, and "" while it is silent.

    All its processes are killed when the command exits, or when the generator is closed.

    Raises:
        LimitExceeded: The processes together exceed the memory limit, or OUTPUT_BYTES_MAX.
    """
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    ) as process:
        assert process.stdout is not None
        pending, total = b"", 0
        try:
            while total <= OUTPUT_BYTES_MAX:
                if not select.select([process.stdout], [], [], POLL_INTERVAL_S)[0]:
                    if _resident_bytes(process.pid) > limits.memory_bytes:
                        raise LimitExceeded("memory")
                    yield ""
                    continue
                if not (received := os.read(process.stdout.fileno(), 1 << 20)):
                    return
                total += len(received)
                *lines, pending = (pending + received).split(b"\n")
                yield from (line.decode(errors="replace") for line in lines)
            raise LimitExceeded("output")
        finally:
            process.kill()


def _resident_bytes(ancestor: int) -> int:
    """Return the resident memory of a process's descendants. A PID namespace adopts its orphans."""
    children: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError, IndexError):
            fields = Path(f"/proc/{name}/stat").read_bytes().rpartition(b")")[2].split()
            children[int(fields[1])].append((int(name), int(fields[21])))
    family = children.pop(ancestor, [])
    for pid, _ in family:
        family += children.pop(pid, [])
    return sum(pages for _, pages in family) * os.sysconf("SC_PAGE_SIZE")
