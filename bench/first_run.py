"""Measures `make run` until its pool can be used, in a new copy and with empty caches: `python -m bench.first_run`.

The system's packages are there already; Python's are downloaded.
"""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Final

from rich.console import Console

from bench.figures import Figure, table
from bench.real_hosts import run
from tests.support.lab.networks import own_network
from tests.support.pool import WAIT_S_MAX, processes_naming, until

PROJECT: Final = Path(__file__).parents[1]
GOAL_S: Final = 20.0


def first_run(data: Path) -> list[Figure]:
    """Measure it beside a second run, which has only to start a new pool."""
    tree = data / "tree"
    for name in run("git", "-C", PROJECT, "ls-files").splitlines():
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(PROJECT / name, tree / name)
    first, second = (_ready_after_s(tree, data / name) for name in ("1", "2"))
    name = "make run, empty caches"
    return [Figure(name=name, value=first, unit="s", floor_name="again", floor=second, goal=GOAL_S)]


def _ready_after_s(tree: Path, data: Path) -> float:
    caches = dict.fromkeys(("XDG_CACHE_HOME", "PIP_CACHE_DIR", "UV_CACHE_DIR"), f"{tree}/.cache")
    pool = {"DATA": str(data), "LISTEN": "127.0.0.1:0", "POOL": own_network("first").name}
    ready, said = data / "demo-ready.json", data.with_suffix(".out")
    began = time.perf_counter()
    with said.open("wb") as output:
        make = subprocess.Popen(
            ["make", "-C", tree, "run"],
            env=os.environ | caches | pool,
            stdout=output,
            stderr=output,
            process_group=0,
        )
    try:
        until(lambda: ready.exists() or make.poll() is not None, what="the pool can be used")
        assert ready.exists(), said.read_text()
        return time.perf_counter() - began
    finally:
        if make.poll() is None:
            os.killpg(make.pid, signal.SIGTERM)
        make.wait(WAIT_S_MAX)
        until(lambda: not processes_naming(data), what="the pool has ended")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Then the pool is ended, too.
    with tempfile.TemporaryDirectory(prefix="v") as temporary:
        Console().print(table(first_run(Path(temporary))))
