"""Measures live migrations against `virsh migrate` between the same two hosts.

Run it with `python -m bench.migrations`. virsh migrates a twin of the VM.
"""

import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from rich.console import Console

from bench.real_hosts import TWIN, define_twin, real_hosts, run, time_call
from bench.results import BenchmarkResult, median_pair, results_table
from deploy.lab.guest import real_guests_unavailable_reason
from host_agent.core.domains.xml import domain_name
from shared.process.programs import die_with_parent
from tests.support.pool import polling_in_background

MIB: Final = 1 << 20
MEMORY_MIB: Final = 128
# The number of busy processes per CPU in each round.
IDLE_ROUNDS: Final = (0,) * 5
BUSY_ROUNDS: Final = (10,) * 3
SETTLE_DELAY_S: Final = 1.0
# Agents open libvirt's default migration ports only for the pool's guests.
TWIN_PORT: Final = 48152
# The name, the goal in seconds, the rounds to use, and the index in `_time_migration`'s result.
ROWS: Final = (
    (f"live migration, {MEMORY_MIB} MiB", 1.3, IDLE_ROUNDS, 0),
    ("guest downtime", 0.15, IDLE_ROUNDS, 1),
    ("guest downtime on a busy machine", 1.0, BUSY_ROUNDS, 1),
)


def measure_migrations(data: Path) -> list[BenchmarkResult]:
    """Measure the duration and downtime of migrations by vmpool and virsh, alternately.

    The downtime is the longest gap in the console output of a guest that prints every 5 ms. Nothing
    is measured if real guests cannot run.
    """
    if reason := real_guests_unavailable_reason():
        print(f"migrations are not measured: {reason}")
        return []
    from tests.e2e.sdk.devices import a_disk, plugged

    with real_hosts(data, "moves") as lab_pool:
        api, (source, destination) = lab_pool.api, lab_pool.lab.hosts
        sizes = ("static_max", "dynamic_max", "dynamic_min", "static_min")
        memory = {f"memory_{each}": str(MEMORY_MIB * MIB) for each in sizes}
        guest = lab_pool.guest("ours", PV_args="vmpool.tick_ms=5 vmpool.fill=64", **memory)
        plugged(api, guest.vm, a_disk(api, lab_pool.sr, virtual_size=str(64 * MIB)))
        disk = lab_pool.disks.with_name("twin.qcow2")
        run("qemu-img", "create", "-f", "qcow2", disk, "64M")
        options = ("--live", "--p2p", "--persistent", "--undefinesource", "--unsafe")
        uris = (destination.migrate_uri, f"tcp://{destination.address}:{TWIN_PORT}")
        rounds = []
        for load in (*IDLE_ROUNDS, *BUSY_ROUNDS):
            api.VM.start_on(guest.vm, lab_pool.hosts[source.name], False, False)
            domain = domain_name(api.VM.get_uuid(guest.vm))
            define_twin(source.migrate_uri, domain, disk, disk.with_suffix(".xml"))
            move = partial(api.VM.pool_migrate, guest.vm, lab_pool.hosts[destination.name], {})
            ours = _time_migration(guest.console, move, load)
            api.VM.hard_shutdown(guest.vm)
            run("virsh", "-c", source.migrate_uri, "start", TWIN)
            move = partial(run, "virsh", "-c", source.migrate_uri, "migrate", *options, TWIN, *uris)
            rounds.append((load, ours, _time_migration(guest.console.with_stem(TWIN), move, load)))
            for verb in ("destroy", "undefine"):
                run("virsh", "-c", destination.migrate_uri, verb, TWIN)
    pairs = (
        median_pair([(ours[n], theirs[n]) for load, ours, theirs in rounds if load in loads])
        for _, _, loads, n in ROWS
    )
    return [
        BenchmarkResult(
            name=name, value=value, unit="s", floor_name="virsh migrate", floor=baseline, goal=goal
        )
        for (name, goal, _, _), (value, baseline) in zip(ROWS, pairs, strict=True)
    ]


def _time_migration(console: Path, migrate: Callable[[], object], load: int) -> tuple[float, float]:
    """Run `migrate`, and return its duration and the guest's downtime, in seconds.

    The downtime is the longest time in which the file `console` did not grow. `load` is the number
    of busy processes per CPU during the migration.
    """
    time.sleep(SETTLE_DELAY_S)
    size, grown_at, downtime_s = 0, time.perf_counter(), 0.0

    def poll() -> None:
        nonlocal size, grown_at, downtime_s
        if (now := console.stat().st_size) != size:
            downtime_s = max(downtime_s, time.perf_counter() - grown_at)
            size, grown_at = now, time.perf_counter()

    with polling_in_background(poll, pause_s=0.001):
        with _cpu_load(load):
            duration_s = time_call(migrate)
        time.sleep(SETTLE_DELAY_S)
    return duration_s, downtime_s


@contextmanager
def _cpu_load(load: int) -> Iterator[None]:
    """Run `load` busy loops per CPU during the block."""
    argv = ("sh", "-c", "while :; do :; done")
    with ExitStack() as stack:
        for _ in range(load * len(os.sched_getaffinity(0))):
            process = stack.enter_context(subprocess.Popen(argv, preexec_fn=die_with_parent))
            stack.callback(process.kill)
        yield


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Clean up the guests on SIGTERM.
    with tempfile.TemporaryDirectory(prefix="v") as temporary:
        Console().print(results_table(measure_migrations(Path(temporary))))
