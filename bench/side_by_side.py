"""Compares the performance of this checkout with another, such as an earlier commit.

Usage, as root: python -m bench.side_by_side TREE [--rounds 8] [--calls]

TREE is a Git worktree with its own `.venv`:

    git worktree add /tmp/before COMMIT && /tmp/before/deploy/setup.sh

Each tree runs an installed pool on a machine with its own network. Both pools run at the same time
and are measured alternately, so other load affects them equally. CPU times cover all processes of a
machine.

`--calls` counts system calls and requires strace. Nothing else is measured then, because strace
slows everything down.
"""

import argparse
import http.client
import json
import os
import subprocess
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from bench.results import median, percentile
from shared.process.programs import die_with_parent
from shared.tls.contexts import TlsSettings
from tests.support.lab.machines import CleanMachine, clean_machines
from tests.support.pool import until
from tests.support.vms import vm_record

THIS_CHECKOUT = Path(__file__).parents[1]
SEQUENTIAL_STARTS = 50
BURST = 100
CLIENTS = 20
IDLE_SAMPLE_S = 20.0
READY_TIMEOUT_S = 200.0
COUNTED_CALLS = ("fsync", "fdatasync", "write", "writev", "pwrite64", "sendto", "sendmsg", "read")
COUNTED_CALLS += ("recvfrom", "recvmsg", "epoll_wait", "epoll_pwait", "futex", "getpid", "openat")
REPLAYED_EVENTS = 100_000
# Measures CPU time, which does not depend on other load. The script also runs in the other tree, so
# the names that it uses must exist there.
REPLAY_SCRIPT = f"""
import gc, time
from bench import in_memory
from pool_master.__main__ import GC_THRESHOLDS
gc.set_threshold(*GC_THRESHOLDS)
in_memory.REPLAY_EVENTS = {REPLAYED_EVENTS}
made = in_memory.records({REPLAYED_EVENTS}, vms=1_000)
took_s = []
for _ in range(3):
    began = time.process_time()
    in_memory._replay(made)
    took_s.append(time.process_time() - began)
print({REPLAYED_EVENTS} / min(took_s))
"""


class InstalledPool(CleanMachine):
    """A single-machine pool that runs the code of the checkout `tree`."""

    tree: Path

    @property
    def program(self) -> str:  # type: ignore[override]
        """The path of the checkout's `vmpool` command."""
        return f"{self.tree}/.venv/bin/vmpool"

    def initialize(self) -> None:
        """Create the pool, start its services, and wait until its host is live."""
        self.vmpool("pool", "init", "--name", self.name)
        uri = f"simulated:{self.fabric}{self.name}?host={self.name}"
        with (self.directory / "output").open("ab") as output:
            process = subprocess.Popen(
                self.argv(self.program, "pool", "run"),
                env={**os.environ, "VMPOOL_AGENT_HYPERVISOR_URI": uri},
                stdout=output,
                stderr=output,
                preexec_fn=die_with_parent,
            )
        self._started.append(process)
        until(self._is_ready, what=f"the pool of {self.tree} is ready", timeout_s=READY_TIMEOUT_S)

    def client(self) -> Client:
        """Return a new client that is logged in as root."""
        password = (self.directory / "etc/vmpool/password").read_text().strip()
        return Client(self.address, self.directory / "etc/pki/CA/cacert.pem", password)

    def _is_ready(self) -> bool:
        try:
            metrics = self.client().call("host_metrics.get_all_records")
        except OSError, http.client.HTTPException, Refused:
            return False
        return any(record["live"] for record in metrics.values())

    def service_processes(self) -> dict[int, str]:
        """Return the service name of each of the pool's processes, by PID."""
        children: dict[int, list[int]] = {}
        names = {}
        for stat in Path("/proc").glob("[0-9]*/stat"):
            try:
                pid, _, rest = stat.read_text().partition(" ")
                words = stat.with_name("cmdline").read_bytes().decode().split("\0")
            except OSError:
                continue
            children.setdefault(int(rest.rpartition(")")[2].split()[1]), []).append(int(pid))
            names[int(pid)] = _service_name(words)
        found, new = {}, [self._started[-1].pid]
        while new:
            found[new[0]] = names.get(new[0], "")
            new += children.get(new.pop(0), [])
        return found

    def cpu_s(self) -> Counter[str]:
        """Return the CPU seconds that the running processes have used so far, by service."""
        seconds: Counter[str] = Counter()
        for pid, name in self.service_processes().items():
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            seconds[name] += (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")  # type: ignore[assignment]
        return seconds


def _service_name(words: Sequence[str]) -> str:
    for name in ("nats-arbiter", "nats-server", "vmpool-master", "vmpool-agent", "watchdog"):
        if any(name in word for word in words[:4]):
            return name
    return "vmpool-machine"


class Refused(Exception):
    """An API call returned an error."""


class Client:
    """A minimal JSON-RPC client with one session and a persistent connection.

    It uses as little CPU time as possible, because it shares the CPUs with the pool.
    """

    def __init__(self, address: str, authority: Path, password: str) -> None:
        context = TlsSettings(authority=str(authority)).client_context()
        self._connection = http.client.HTTPSConnection(address, context=context, timeout=60)
        self.session = ""
        self.session = self.call("session.login_with_password", "root", password, "2.21", "bench")

    def call(self, method: str, *parameters: Any) -> Any:
        """Call an API method and return its result; raise Refused if it returns an error."""
        arguments = [self.session, *parameters] if self.session else parameters
        body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": arguments})
        headers = {"Content-Type": "application/json"}
        self._connection.request("POST", "/jsonrpc", body.encode(), headers)
        response = json.loads(self._connection.getresponse().read())
        if "error" in response:
            raise Refused(response["error"])
        return response["result"]


@dataclass
class Samples:
    """The samples of one pool.

    The CPU times are by service. `one_cpu_ms` (sequential starts) and `burst_cpu_ms` are
    milliseconds per start, summed over all rounds. `idle_cpu_ms` is milliseconds per second.
    """

    rounds: int = 0

    start_ms: list[float] = field(default_factory=list)
    burst_per_s: list[float] = field(default_factory=list)
    one_cpu_ms: Counter[str] = field(default_factory=Counter)
    burst_cpu_ms: Counter[str] = field(default_factory=Counter)
    idle_cpu_ms: Counter[str] = field(default_factory=Counter)
    replayed_per_s: float = 0.0


class Workload:
    """The VMs and clients that generate load on one pool, and the resulting samples."""

    def __init__(self, pool: InstalledPool) -> None:
        self.pool = pool
        self.samples = Samples()
        self._clients = [pool.client() for _ in range(CLIENTS)]
        self._client = self._clients[0]
        (self._host,) = self._client.call("host.get_all")
        self._vms = [self._client.call("VM.create", vm_record(f"vm{n}")) for n in range(BURST)]

    def start(self, client: Client, vm: str) -> None:
        """Start a VM, and wait until it runs."""
        client.call("VM.start_on", vm, self._host, False, False)

    def stop(self, vms: Sequence[str]) -> None:
        """Shut down VMs concurrently, and wait briefly for the pool's follow-up work."""

        def client(number: int) -> None:
            for vm in vms[number::CLIENTS]:
                self._clients[number].call("VM.hard_shutdown", vm)

        with ThreadPoolExecutor(CLIENTS) as running:
            list(running.map(client, range(CLIENTS)))
        time.sleep(0.5)

    def measure_sequential_starts(self) -> None:
        """Start VMs one after another, record latency and CPU time, and stop them again."""
        before = self.pool.cpu_s()
        for vm in self._vms[:SEQUENTIAL_STARTS]:
            began = time.perf_counter()
            self.start(self._client, vm)
            self.samples.start_ms.append((time.perf_counter() - began) * 1_000)
        time.sleep(0.5)  # Include the CPU time for writing the log replica and publishing events.
        self.samples.one_cpu_ms += _ms_per_unit(self.pool.cpu_s() - before, SEQUENTIAL_STARTS)
        self.stop(self._vms[:SEQUENTIAL_STARTS])

    def measure_burst(self) -> None:
        """Start all VMs from concurrent clients, record rate and CPU time, and stop them."""
        before = self.pool.cpu_s()
        barrier = threading.Barrier(CLIENTS + 1)

        def client(number: int) -> None:
            barrier.wait()
            for vm in self._vms[number::CLIENTS]:
                self.start(self._clients[number], vm)

        with ThreadPoolExecutor(CLIENTS) as running:
            each = [running.submit(client, number) for number in range(CLIENTS)]
            barrier.wait()
            began = time.perf_counter()
            for future in each:
                future.result()
        self.samples.burst_per_s.append(BURST / (time.perf_counter() - began))
        time.sleep(0.5)
        self.samples.burst_cpu_ms += _ms_per_unit(self.pool.cpu_s() - before, BURST)
        self.stop(self._vms)


def _ms_per_unit(cpu_s: Counter[str], count: float) -> Counter[str]:
    """Convert CPU seconds to milliseconds, and divide them by `count`."""
    return Counter({name: took * 1_000 / count for name, took in cpu_s.items()})  # type: ignore[misc]


def measure(loads: list[Workload], rounds: int) -> None:
    """Measure starts, idle CPU usage and the replay rate of all pools, and stop the pools."""
    for load in loads:
        load.measure_sequential_starts()  # to warm up
        load.samples = Samples(rounds=rounds)
    for number in range(rounds):
        ordered = loads if number % 2 == 0 else loads[::-1]
        for load in ordered:
            load.measure_sequential_starts()
        for load in ordered:
            load.measure_burst()
        print(*(f"{median(load.samples.start_ms):.1f} ms" for load in loads), flush=True)
    time.sleep(5)
    before = [load.pool.cpu_s() for load in loads]
    time.sleep(IDLE_SAMPLE_S)
    for load, used in zip(loads, before, strict=True):
        load.samples.idle_cpu_ms = _ms_per_unit(load.pool.cpu_s() - used, IDLE_SAMPLE_S)
    for load in loads:
        load.pool.stop()
    for load in loads * 2:
        rate = _replayed_per_s(load.pool.tree)
        load.samples.replayed_per_s = max(load.samples.replayed_per_s, rate)


def _replayed_per_s(tree: Path) -> float:
    """Return the events that the code in `tree` replays per second of CPU time."""
    argv = [tree / ".venv/bin/python", "-c", REPLAY_SCRIPT]
    return float(subprocess.run(argv, cwd=tree, capture_output=True, check=True).stdout)


def count_system_calls(load: Workload) -> dict[str, Counter[str]]:
    """Count each service's system calls while SEQUENTIAL_STARTS VMs start and stop."""
    counted: dict[str, Counter[str]] = {}
    with tempfile.TemporaryDirectory() as directory:
        tracers = {}
        for pid, name in load.pool.service_processes().items():
            if name in {"vmpool-machine", "nats-arbiter"}:
                continue
            output = Path(directory) / f"{name}.{pid}"
            argv = ["strace", "-f", "-c", "-U", "calls,name", "-o", str(output), "-p", str(pid)]
            tracers[output] = subprocess.Popen(argv, stderr=subprocess.DEVNULL)
        time.sleep(1)
        load.measure_sequential_starts()
        for tracer in tracers.values():
            tracer.terminate()
            tracer.wait()
        for output in tracers:
            calls = counted.setdefault(output.stem, Counter())
            for line in output.read_text().splitlines():
                match line.split():
                    case [count, name] if count.isdigit() and name != "total":
                        calls[name] += int(count)
    return counted


def _rows() -> list[tuple[str, Callable[[Samples], float]]]:
    return [
        ("VM.start_on, p50 (ms)", lambda x: median(x.start_ms)),
        ("VM.start_on, p99 / p50", lambda x: percentile(x.start_ms, 0.99) / median(x.start_ms)),
        (f"burst of {BURST} (starts/s)", lambda x: median(x.burst_per_s)),
        ("CPU per sequential start (ms)", lambda x: sum(x.one_cpu_ms.values()) / x.rounds),
        ("CPU per start in a burst (ms)", lambda x: sum(x.burst_cpu_ms.values()) / x.rounds),
        ("replay (events per second of CPU)", lambda x: x.replayed_per_s),
        ("CPU of an idle pool (ms/s)", lambda x: sum(x.idle_cpu_ms.values())),
    ]


def _print_comparison(console: Console, loads: Sequence[Workload]) -> None:
    table = Table()
    for column in ("benchmark", *(str(load.pool.tree) for load in loads), "ratio"):
        table.add_column(column)
    for name, value in _rows():
        values = [value(load.samples) for load in loads]
        table.add_row(name, *(f"{each:,.4g}" for each in values), f"{values[1] / values[0]:.2f}")
    console.print(table)
    for load in loads:
        rounds = load.samples.rounds
        console.print(
            str(load.pool.tree),
            *(
                f"\n  {label}: " + ", ".join(f"{n} {x / by:.2f}" for n, x in used.most_common())
                for label, used, by in (
                    ("CPU ms per sequential start", load.samples.one_cpu_ms, rounds),
                    ("CPU ms per start in a burst", load.samples.burst_cpu_ms, rounds),
                    ("CPU ms per second when idle", load.samples.idle_cpu_ms, 1),
                )
            ),
        )


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.side_by_side",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("tree", type=Path, help="the checkout to compare with")
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--calls", action="store_true", help="only count system calls")
    arguments = parser.parse_args()
    trees = [arguments.tree.resolve(), THIS_CHECKOUT]

    def machine(folder: Path, network: Any, number: int) -> InstalledPool:
        pool = InstalledPool(folder, network, number)
        pool.tree = trees[number - 1]
        return pool

    console = Console()
    with (
        tempfile.TemporaryDirectory(prefix="vmpool-bench-", dir="/var/tmp") as directory,
        clean_machines(Path(directory), "bench", len(trees), machine) as pools,
    ):
        for pool in pools:
            pool.initialize()
        loads = [Workload(pool) for pool in pools]
        if arguments.calls:
            for load in loads:
                for program, calls in count_system_calls(load).items():
                    counts = ", ".join(
                        f"{n} {x / SEQUENTIAL_STARTS:.1f}" for n, x in calls.most_common(14)
                    )
                    console.print(f"{load.pool.tree} {program}: {counts}")
            return
        measure(loads, arguments.rounds)
        _print_comparison(console, loads)


if __name__ == "__main__":
    main()
