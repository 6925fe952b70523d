"""Measures the memory of all that vmpool runs on a host, beside that of Python alone: `python -m bench.agents`."""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final
from unittest.mock import patch

from rich.console import Console

from bench.figures import Figure, table
from tests.support.pool import RunningPool, processes_naming, running_pool
from tests.support.vms import vm_record

HOSTS: Final = 5
# Until each host has had another lease, and has started what that needs.
SETTLE_S: Final = 8.0
# Goals in MiB. RSS counts the libraries again for each process; PSS gives each its share of them.
GOALS: Final = {"Rss": 74.0, "Pss": None}


def agents(data: Path) -> list[Figure]:
    """Measure simulated hosts with a guest each, with high availability enabled."""
    # With a path of their own the programs are not forked from one that has imported all of vmpool.
    with (
        patch.dict(os.environ, PYTHONPATH=str(data)),
        running_pool(data, hosts=HOSTS, hypervisor="simulated") as pool,
        pool.session() as api,
    ):
        for number, host in enumerate(api.host.get_all()):
            api.VM.start_on(api.VM.create(vm_record(f"vm{number}")), host, False, False)
        api.pool.enable_ha([], {})
        return _figures(pool, "memory of a host")


def _figures(pool: RunningPool, name: str) -> list[Figure]:
    hosts = [pool.data / f"host{number + 1}" for number in range(HOSTS)]
    with subprocess.Popen([sys.executable, "-c", "open(0).read()"], stdin=subprocess.PIPE) as bare:
        time.sleep(SETTLE_S)
        return [
            Figure(
                name=f"{name}, {size.upper()}",
                value=sum(_mib(processes_naming(host), size) for host in hosts) / HOSTS,
                unit="MiB",
                floor_name="Python alone",
                floor=_mib([bare.pid], size),
                goal=goal,
            )
            for size, goal in GOALS.items()
        ]


def _mib(pids: Iterable[int], size: str) -> float:
    texts = (Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in pids)
    return sum(int(text.split(f"\n{size}:")[1].split()[0]) for text in texts) / 1024


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="v") as temporary:
        Console().print(table(agents(Path(temporary))))
