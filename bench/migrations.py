"""Measures live migrations beside `virsh migrate` of a twin between the same two hosts: `python -m bench.migrations`."""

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

from bench.figures import Figure, median_pair, table
from bench.real_hosts import TWIN, define_twin, real_hosts, run, took_s
from deploy.lab.guest import real_guests_unavailable_reason
from host_agent.core.domains.xml import domain_name
from shared.process.programs import die_with_parent
from tests.support.pool import meanwhile

MIB: Final = 1 << 20
MEMORY_MIB: Final = 128
# For each round, how many other processes want each processor meanwhile.
QUIET: Final = (0,) * 5
BUSY: Final = (10,) * 3
SETTLE_S: Final = 1.0
# Agents open libvirt's own ports only to guests of the pool.
TWINS_PORT: Final = 48152
# Name, goal, in which rounds, and which of the results of `_moved`.
ROWS: Final = (
    (f"live migration, {MEMORY_MIB} MiB", 1.3, QUIET, 0),
    ("standstill of its guest", 0.15, QUIET, 1),
    ("the same on a busy machine", 1.0, BUSY, 1),
)


def migrations(data: Path) -> list[Figure]:
    """Measure both in turns. The standstill is the longest silence of a guest that says something every 5 ms."""
    if reason := real_guests_unavailable_reason():
        print(f"no guest migrates: {reason}")
        return []
    from tests.e2e.sdk.test_sdk_storage import a_disk, plugged

    with real_hosts(data, "moves") as stage:
        api, (here, there) = stage.api, stage.lab.hosts
        sizes = ("static_max", "dynamic_max", "dynamic_min", "static_min")
        memory = {f"memory_{each}": str(MEMORY_MIB * MIB) for each in sizes}
        guest = stage.guest("ours", PV_args="vmpool.tick_ms=5 vmpool.fill=64", **memory)
        plugged(api, guest.vm, a_disk(api, stage.sr, virtual_size=str(64 * MIB)))
        disk = stage.disks.with_name("twin.qcow2")
        run("qemu-img", "create", "-f", "qcow2", disk, "64M")
        how = ("--live", "--p2p", "--persistent", "--undefinesource", "--unsafe")
        to = (there.migrate_uri, f"tcp://{there.address}:{TWINS_PORT}")
        rounds = []
        for load in (*QUIET, *BUSY):
            api.VM.start_on(guest.vm, stage.hosts[here.name], False, False)
            domain = domain_name(api.VM.get_uuid(guest.vm))
            define_twin(here.migrate_uri, domain, disk, disk.with_suffix(".xml"))
            move = partial(api.VM.pool_migrate, guest.vm, stage.hosts[there.name], {})
            ours = _moved(guest.console, move, load)
            api.VM.hard_shutdown(guest.vm)
            run("virsh", "-c", here.migrate_uri, "start", TWIN)
            move = partial(run, "virsh", "-c", here.migrate_uri, "migrate", *how, TWIN, *to)
            rounds.append((load, ours, _moved(guest.console.with_stem(TWIN), move, load)))
            for verb in ("destroy", "undefine"):
                run("virsh", "-c", there.migrate_uri, verb, TWIN)
    pairs = (
        median_pair([(ours[n], theirs[n]) for load, ours, theirs in rounds if load in loads])
        for _, _, loads, n in ROWS
    )
    return [
        Figure(name=name, value=value, unit="s", floor_name="virsh migrate", floor=floor, goal=goal)
        for (name, goal, _, _), (value, floor) in zip(ROWS, pairs, strict=True)
    ]


def _moved(console: Path, move: Callable[[], object], load: int) -> tuple[float, float]:
    """Return how long a migration takes, and the longest time in which its guest's console did not grow."""
    time.sleep(SETTLE_S)
    size, grown_at, silent_s = 0, time.perf_counter(), 0.0

    def look() -> None:
        nonlocal size, grown_at, silent_s
        if (now := console.stat().st_size) != size:
            silent_s = max(silent_s, time.perf_counter() - grown_at)
            size, grown_at = now, time.perf_counter()

    with meanwhile(look, pause_s=0.001):
        with _busy(load):
            moving_s = took_s(move)
        time.sleep(SETTLE_S)
    return moving_s, silent_s


@contextmanager
def _busy(load: int) -> Iterator[None]:
    """Let so many processes for each processor compute during the block."""
    argv = ("sh", "-c", "while :; do :; done")
    with ExitStack() as stack:
        for _ in range(load * len(os.sched_getaffinity(0))):
            process = stack.enter_context(subprocess.Popen(argv, preexec_fn=die_with_parent))
            stack.callback(process.kill)
        yield


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Then the guests are ended, too.
    with tempfile.TemporaryDirectory(prefix="v") as temporary:
        Console().print(table(migrations(Path(temporary))))
