"""Measures the run time of common `vmpool` commands against `virsh list`.

Usage: python -m bench.commands [--cpu]

On a busy machine, use --cpu to measure CPU time instead of elapsed time.
"""

import argparse
import compileall
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from rich.console import Console

from bench.results import BenchmarkResult, median_pair, results_table
from bench.scale.cluster import running_realistic_pool
from bench.scale.pools import SMALL
from tests.support.realistic_pool import vm_name

PAIRS = 15
ROOT = Path(__file__).parents[1]
VMPOOL = str(Path(sys.executable).with_name("vmpool"))
VM = vm_name(0)
# The goals in seconds, on an idle machine. CONTRIBUTING.md explains how to meet them.
COMMANDS = {
    "--version": 0.05,
    "status": 0.12,
    "vm list": 0.15,
    f"vm show {VM}": 0.15,
}
COMPLETION_LINE, COMPLETION_GOAL_S = "vmpool vm show v", 0.15
# The libraries that every command needs to query a pool, and the factor by which all imports of a
# command may take longer than these.
LIBRARIES, IMPORT_RATIO_MAX = "typer, rich.console, rich.table, http.client, orjson", 1.4
# Enable colors, and use a line width that long names exceed.
TERMINAL = {"FORCE_COLOR": "1", "TERM": "xterm", "COLUMNS": "80"}

Clock = Callable[[], float]


def measure_commands(data: Path, clock: Clock = time.perf_counter) -> list[BenchmarkResult]:
    """Measure common commands, tab completion and import time in a small realistic pool."""
    compile_byte_code()
    with running_realistic_pool(data, SMALL, masters=1) as pool:
        directory = pool.client_directory()
        vmpool = [VMPOOL, "--data", str(directory)]
        results = [
            compare_with_virsh(f"vmpool {command}", [*vmpool, *command.split()], goal, clock=clock)
            for command, goal in COMMANDS.items()
        ]
        completion = ["env", f"VMPOOL_DATA={directory}", "_VMPOOL_COMPLETE=complete_bash"]
        completion += [
            f"COMP_WORDS={COMPLETION_LINE}",
            f"COMP_CWORD={COMPLETION_LINE.count(' ')}",
            VMPOOL,
        ]
        results.append(
            compare_with_virsh(
                f"{COMPLETION_LINE}<Tab>", completion, COMPLETION_GOAL_S, clock=clock
            )
        )
        return [*results, _measure_imports([*vmpool, "vm", "show", VM])]


def compile_byte_code() -> None:
    """Compile the modules that commands import, as the Debian package does.

    Otherwise, with PYTHONDONTWRITEBYTECODE, every command would compile them again.
    """
    for package in ("vmpool", "shared", "pool_master"):
        compileall.compile_dir(ROOT / package, quiet=1)


def compare_with_virsh(
    name: str, argv: list[str], goal: float, *, clock: Clock = time.perf_counter, pairs: int = PAIRS
) -> BenchmarkResult:
    """Time a command and `virsh list` alternately, and return the pair with the median ratio.

    The command formats its output as for a terminal. If virsh is not installed, the baseline is the
    start of Python. `goal` is in seconds, and `pairs` is the number of repetitions.
    """
    baseline_argv, baseline_name = ["virsh", "-c", "test:///default", "list"], "virsh list"
    if shutil.which("virsh") is None:
        baseline_argv, baseline_name = [sys.executable, "-c", "pass"], "Python alone"
    time_command = partial(_time_command, clock)
    time_command(argv)
    value, baseline = median_pair(
        [(time_command(argv), time_command(baseline_argv)) for _ in range(pairs)]
    )
    return BenchmarkResult(
        name=name, value=value, unit="s", floor_name=baseline_name, floor=baseline, goal=goal
    )


def _time_command(clock: Clock, argv: list[str]) -> float:
    began = clock()
    subprocess.run(argv, env=os.environ | TERMINAL, check=True, capture_output=True)
    return clock() - began


def _measure_imports(argv: list[str]) -> BenchmarkResult:
    """Measure the import time of the command `argv` against that of LIBRARIES alone."""
    libraries = ["-c", f"import gc; gc.disable(); import {LIBRARIES}"]
    value, baseline = median_pair(
        [(_imports_ms(argv), _imports_ms(libraries)) for _ in range(PAIRS)]
    )
    return BenchmarkResult(
        name="imports of vmpool vm show",
        value=value,
        unit="ms",
        floor_name="typer, rich, HTTP",
        floor=baseline,
        goal=round(IMPORT_RATIO_MAX * baseline),
    )


def _imports_ms(arguments: list[str]) -> float:
    """Run Python with `arguments`, and return the total time of its imports."""
    argv = [sys.executable, "-X", "importtime", *arguments]
    lines = subprocess.run(argv, check=True, capture_output=True, text=True).stderr.splitlines()
    # Each line after the heading is "import time: SELF | CUMULATIVE | MODULE", in microseconds.
    return sum(int(line.split()[2]) for line in lines[1:]) / 1_000


def _children_cpu_s() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.commands", description=__doc__)
    parser.add_argument(
        "--cpu", action="store_true", help="measure CPU time instead of elapsed time"
    )
    clock = _children_cpu_s if parser.parse_args().cpu else time.perf_counter
    with tempfile.TemporaryDirectory(prefix="v") as directory:
        Console().print(results_table(measure_commands(Path(directory), clock)))


if __name__ == "__main__":
    main()
