"""Measures the commands for one VM in a store of many VMs, against a store with a tenth of them."""

import resource
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

from bench.results import BenchmarkResult, median_pair
from shared.xenapi.refs import derive
from tests.support.backup_store import BackedUpVm
from vmpool.backup.store.directory import Store

VMS: Final = 100
POINTS: Final = 10
ROUNDS: Final = 3
GROWTH_MAX: Final = 1.3
COMMANDS: Final = {
    "backup list UUID": ("list", derive("vm0", "VM")),
    "backup scrub UUID": ("scrub", derive("vm0", "VM")),
    "backup list NAME": ("list", "vm0"),
}


def measure_growth(data: Path) -> list[BenchmarkResult]:
    """Return the CPU seconds of each command with --from, alternately in both stores."""
    stores = [_create_store(data / str(count), count) for count in (VMS, VMS // 10)]
    results = []
    for name, words in COMMANDS.items():
        rounds = [(_cpu_s(stores[0], words), _cpu_s(stores[1], words)) for _ in range(ROUNDS)]
        value, baseline = median_pair(rounds)
        results.append(
            BenchmarkResult(
                name=f"{name} among {VMS} VMs, CPU",
                value=value,
                unit="s",
                floor_name=f"{VMS // 10} VMs",
                floor=baseline,
                goal=round(baseline * GROWTH_MAX, 3),
            )
        )
    shutil.rmtree(data)
    return results


def _create_store(directory: Path, count: int) -> Store:
    (store := Store(directory)).initialize()
    for name in (f"vm{number}" for number in range(count)):
        vm = BackedUpVm(store, derive(name, "VM"), name)
        for block in range(POINTS):
            vm.back_up({block: 1})
    return store


def _cpu_s(store: Store, words: tuple[str, ...]) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    vmpool = str(Path(sys.executable).with_name("vmpool"))
    command = (vmpool, "backup", *words, "--from", store.name)
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
