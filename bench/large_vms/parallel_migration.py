"""Compares migrations over one and over several TLS connections.

VMPOOL_OTHER_QEMU may name the QEMU of another release. Every pair of the two is then measured.

See docs/design/migration.md#network-bandwidth-and-stalls.
"""

import os
import secrets
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import product
from pathlib import Path
from typing import Final

from bench.large_vms._qemu import MIB, QEMU, Qemu, lab_guest, running_qemu, wait_until
from bench.results import BenchmarkResult, median

CONNECTIONS: Final = 4
FILLED_MIB: Final = 256
LIMIT_MIB: Final = 32
INTERRUPTIONS: Final = 15
_FIGURES: Final = ("duration", "CPU time of both processes", "CPU time of the busiest thread")
_Programs = tuple[str, str]


def measure(data: Path) -> list[BenchmarkResult]:
    """Return the costs, the limited rate and the faults of both kinds of migration."""
    (data / "keys.psk").write_text(f"qemu:{secrets.token_hex(32)}\n")
    # Without this file, each destination would spend seconds on generating the parameters.
    generate = (
        "openssl",
        "genpkey",
        "-genparam",
        "-algorithm",
        "DH",
        "-pkeyopt",
        "group:ffdhe2048",
    )
    subprocess.run([*generate, "-out", data / "dh-params.pem"], check=True)
    programs = {"this": QEMU, "other": os.environ.get("VMPOOL_OTHER_QEMU", "")}
    results = []
    for source, destination in product(filter(programs.get, programs), repeat=2):
        pair, kinds = (programs[source], programs[destination]), (CONNECTIONS, 1)
        runs = [[migration_costs(data, pair, each) for each in kinds] for _ in range(3)]
        rows = [
            (
                name,
                f"s/{FILLED_MIB} MiB",
                [median([run[kind][index] for run in runs]) for kind in (0, 1)],
            )
            for index, name in enumerate(_FIGURES)
        ]
        rows.append((f"limit {LIMIT_MIB}", "MiB/s", [limited_rate(data, pair, x) for x in kinds]))
        single = survived_interruptions(data, pair, 1)
        for name, yanks in (("cancelled", False), ("cancelled with yank", True)):
            survived = survived_interruptions(data, pair, CONNECTIONS, yanks=yanks)
            rows.append((name, f"of {INTERRUPTIONS}", [survived, single]))
        results += [
            BenchmarkResult(
                name=f"{source} to {destination} QEMU, {CONNECTIONS} connections: {name}",
                value=value,
                unit=unit,
                floor_name="one connection",
                floor=floor,
            )
            for name, unit, (value, floor) in rows
        ]
    return results


def migration_costs(data: Path, programs: _Programs, connections: int) -> tuple[float, ...]:
    """Return the _FIGURES of one migration, in seconds."""
    with _pair(data, programs, FILLED_MIB) as (source, destination):
        before = source.thread_cpu_s() | destination.thread_cpu_s()
        threads, cpu_s, start_s = {}, source.cpu_s() + destination.cpu_s(), time.monotonic()
        _begin(source, destination, connections, rate_mib=MIB)

        def sample() -> bool:
            time.sleep(0.02)
            threads.update(source.thread_cpu_s() | destination.thread_cpu_s())
            return source.has_migrated() and destination.has_migrated()

        wait_until(sample, "the migration", timeout_s=60)
        busiest_s = max(used - before.get(thread, 0) for thread, used in threads.items())
        return time.monotonic() - start_s, source.cpu_s() + destination.cpu_s() - cpu_s, busiest_s


def limited_rate(data: Path, programs: _Programs, connections: int) -> float:
    """Return the rate of a migration with a bandwidth limit, in MiB/s."""
    with _pair(data, programs, 4 * LIMIT_MIB) as (source, destination):
        start_s = time.monotonic()
        _begin(source, destination, connections, rate_mib=LIMIT_MIB)
        wait_until(source.has_migrated, "the migration")
        return 4 * LIMIT_MIB / (time.monotonic() - start_s)


def survived_interruptions(
    data: Path, programs: _Programs, connections: int, *, yanks: bool = False
) -> int:
    """Return how many interrupted migrations have left the guest running on its source.

    The destination keeps running, is killed, or hangs, and the migration is then cancelled. The
    delays concentrate on the TLS handshakes. With `yanks`, all connections are also closed by force.
    """
    survived, faults = 0, (signal.SIGCONT, signal.SIGKILL, signal.SIGSTOP)
    for number in range(INTERRUPTIONS):
        fault, delay_s = faults[number % 3], 0.5 * (number / INTERRUPTIONS) ** 3
        with _pair(data, programs, 48) as (source, destination):
            try:
                _begin(source, destination, connections, rate_mib=24)
                time.sleep(delay_s)
                os.kill(destination.pid, fault)
                time.sleep(0 if fault is signal.SIGCONT else delay_s)
                _cancel(source, yanks=yanks)
                survived += source.call("query-status")["running"]
            except OSError as error:
                print(f"{connections} connections, {fault.name} after {delay_s:.3f} s: {error}")
    return survived


def _cancel(source: Qemu, *, yanks: bool) -> None:
    source.call("migrate_cancel")
    if yanks and {"type": "migration"} in source.call("query-yank"):
        with suppress(OSError):  # The migration may have ended since.
            source.call("yank", instances=[{"type": "migration"}])
    ends = {"cancelled", "failed"}
    wait_until(lambda: source.call("query-migrate")["status"] in ends, "the cancellation")
    time.sleep(0.05)  # QEMU cleans up after it has reported the end.


@contextmanager
def _pair(data: Path, programs: _Programs, filled_mib: int) -> Iterator[tuple[Qemu, Qemu]]:
    """Yield a source whose guest has filled its memory, and a waiting destination."""
    console = data / "console"
    console.write_text("")

    def start(program: str, endpoint: str, *options: str) -> AbstractContextManager[Qemu]:
        guest = lab_guest(f"vmpool.fill={filled_mib}", memory_mib=filled_mib + 32)
        tls = f"tls-creds-psk,id=tls,dir={data},endpoint={endpoint}"
        return running_qemu(console, *guest, "-object", tls, *options, program=program)

    with (
        start(programs[0], "client") as source,
        start(programs[1], "server", "-S", "-incoming", "defer") as destination,
    ):
        wait_until(lambda: "tick" in console.read_text(), "the guest")
        yield source, destination


def _begin(source: Qemu, destination: Qemu, connections: int, *, rate_mib: int) -> None:
    states = {"multifd": connections > 1, "return-path": True}  # libvirt enables the return path.
    for qemu in (source, destination):
        capabilities = [{"capability": name, "state": state} for name, state in states.items()]
        qemu.call("migrate-set-capabilities", capabilities=capabilities)
        qemu.call("migrate-set-parameters", tls_creds="tls", multifd_channels=connections)
    source.call("migrate-set-parameters", max_bandwidth=rate_mib * MIB)
    destination.call("migrate-incoming", uri="tcp:127.0.0.1:0")
    (address,) = destination.call("query-migrate")["socket-address"]
    source.call("migrate", uri=f"tcp:127.0.0.1:{address['port']}")
