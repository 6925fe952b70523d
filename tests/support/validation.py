"""Finds a validation's worker, and lists the objects that a validation must leave unchanged."""

from pathlib import Path
from typing import Any

from tests.support.pool import RunningPool, processes_naming


def inventory(xenapi: Any) -> dict[str, set[str]]:
    """Return the references of the pool's VMs, devices, disks and networks, by class."""
    classes = ("VM", "VBD", "VIF", "VDI", "network")
    return {name: {*getattr(xenapi, name).get_all()} for name in classes}


def worker_pids(pool: RunningPool) -> list[int]:
    """Return the process IDs of the pool's job workers."""
    processes = processes_naming(pool.data).items()
    return [pid for pid, words in processes if "vmpool.machine.jobs.worker" in words]


def scratch_directory(worker: int) -> Path:
    """Return the directory for the temporary files of a validation's worker."""
    entries = Path(f"/proc/{worker}/environ").read_text().split("\0")
    (path,) = (x.removeprefix("TMPDIR=") for x in entries if x.startswith("TMPDIR="))
    return Path(path)
