"""Measures disk imports and exports, and the latency of VM.start_on during exports.

The baseline for transfers is `qemu-img convert`. It reads the same file and writes the same format
to a new file. For imports it also flushes the file, as vmpool does.

The machine's speed varies over time, so vmpool and the baseline are measured alternately, and the
result is the pair with the median ratio. Before each transfer, the kernel finishes the pending work
of the previous one.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

from bench.results import BenchmarkResult, median, median_pair
from pool_master.core.schema.default_records import OWNED_BOOT_VBD
from tests.support.pool import RunningPool, running_pool
from tests.support.vms import halted_vm, vm_record
from vmpool.client.disks import create_disk
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.settings import Target
from vmpool.client.transfers import EXPORT_PATH, IMPORT_PATH, download, upload

SIZE: Final = 1024**3
CHUNK_BYTES: Final = 16 * 1024**2
ROUNDS: Final = 5
EXPORTS: Final = 4
STARTS: Final = 3


def measure_disks(data: Path) -> list[BenchmarkResult]:
    """Run all benchmarks of this module with a 1 GiB disk of random data."""
    source = data / "source.raw"
    with source.open("wb") as file:
        for _ in range(SIZE // CHUNK_BYTES):
            file.write(os.urandom(CHUNK_BYTES))
        os.fsync(file.fileno())
    with running_pool(data / "pool", hosts=1, hypervisor="embed") as pool:
        with client_of(pool) as client:
            exported, converted = data / "exported", data / "converted"
            direct = ("-f", "raw", "-O", "qcow2", "-t", "none", source, converted)
            imported = _Importer(client, source)
            results = [
                _compare_with_qemu_img(
                    "import",
                    data,
                    imported.import_disk,
                    direct,
                    imported.destroy_disk,
                    converted.unlink,
                )
            ]
            imported.import_disk()
            (image,) = (data / "pool").glob(f"**/{client.call('VDI.get_location', imported.vdi)}")
            # Warm the page cache. Imports bypass it, so the first reader would wait for the disk.
            shutil.copyfile(image, os.devnull)

            def export() -> None:
                download(client, EXPORT_PATH, exported, _ignore_progress, vdi=imported.vdi)

            cached = ("-f", "qcow2", "-O", "raw", image, converted)
            results.append(
                _compare_with_qemu_img(
                    "export", data, export, cached, exported.unlink, converted.unlink
                )
            )
        return [
            *results,
            _measure_starts_during_exports(pool, imported.vdi, "disks", _disk_urls),
            _measure_starts_during_exports(pool, imported.vdi, "whole VMs", _vm_urls),
        ]


@contextmanager
def client_of(pool: RunningPool) -> Iterator[PoolClient]:
    """Yield a PoolClient that is logged in as root, like the client of the CLI."""
    target = Target(
        servers=(pool.server,), user="root", password=pool.password, ca_file="", is_insecure=False
    )
    with open_client(target) as client:
        yield client


def _ignore_progress(_done: int, _size: int) -> None:
    pass


@dataclass(slots=True)
class _Importer:
    """Imports a file into a new VDI. `vdi` is the reference of the latest one."""

    client: PoolClient
    source: Path
    vdi: str = ""

    def import_disk(self) -> None:
        self.vdi = create_disk(self.client, "bench", SIZE)
        with self.source.open("rb") as file:
            upload(
                self.client,
                IMPORT_PATH,
                file,
                _ignore_progress,
                size=SIZE,
                vdi=self.vdi,
                format="raw",
            )

    def destroy_disk(self) -> None:
        self.client.call("VDI.destroy", self.vdi)


def _compare_with_qemu_img(
    name: str,
    directory: Path,
    ours: Callable[[], None],
    conversion: Sequence[str | Path],
    *cleanups: Callable[[], None],
) -> BenchmarkResult:
    """Time the transfer `ours` and `qemu-img convert` alternately.

    Args:
        name: "import" or "export".
        directory: a directory in the file system that both write to.
        ours: runs vmpool's transfer.
        conversion: the arguments of `qemu-img convert`.
        cleanups: two functions, which delete the output of `ours` and of the conversion.
    """

    def convert() -> None:
        subprocess.run(["qemu-img", "convert", *conversion], check=True)

    pairs = list[tuple[float, float]]()
    for number in range(ROUNDS):
        durations = [0.0, 0.0]
        for which in (0, 1) if number % 2 else (1, 0):
            _commit_file_system_journal(directory)
            began = time.perf_counter()
            (ours, convert)[which]()
            durations[which] = time.perf_counter() - began
            cleanups[which]()
        pairs.append((durations[0], durations[1]))
    value, baseline = median_pair(pairs)
    return BenchmarkResult(
        name=f"{name} of a full disk, {SIZE >> 20} MiB",
        value=value,
        unit="s",
        floor_name="qemu-img convert",
        floor=baseline,
        goal=1.2 * baseline,
    )


def _commit_file_system_journal(directory: Path) -> None:
    """Force a journal commit, which makes the file system discard deleted blocks."""
    with tempfile.TemporaryFile(dir=directory) as file:
        file.write(b"last")
        file.flush()
        os.fsync(file.fileno())


def _measure_starts_during_exports(
    pool: RunningPool,
    vdi: str,
    label: str,
    urls_of: Callable[[PoolClient, Sequence[str]], list[str]],
) -> BenchmarkResult:
    """Compare the latency of VM.start_on during continuous exports with an idle pool.

    `urls_of` returns the export URLs for clones of `vdi`, and `label` names the exported objects in
    the result.
    """
    pairs = list[tuple[float, float]]()
    with pool.session() as xenapi, client_of(pool) as client:
        vm, host = halted_vm(xenapi, "bench"), xenapi.host.get_all()[0]
        for _ in range(ROUNDS):
            # Use new disks in each round. If a client is killed before it follows its redirect, the
            # pool notices only much later.
            urls = urls_of(client, [client.call("VDI.clone", vdi, {}) for _ in range(EXPORTS)])
            quiet = _median_start_ms(xenapi, vm, host)
            with _continuous_exports([f"{pool.server}{url}" for url in urls]):
                pairs.append((_median_start_ms(xenapi, vm, host), quiet))
    busy, quiet = median_pair(pairs)
    return BenchmarkResult(
        name=f"VM.start_on while {EXPORTS} {label} are exported, p50",
        value=busy,
        unit="ms",
        floor_name="in an idle pool",
        floor=quiet,
        goal=1.5 * quiet,
    )


def _disk_urls(client: PoolClient, disks: Sequence[str]) -> list[str]:
    return [_url(client, EXPORT_PATH, vdi=vdi) for vdi in disks]


def _vm_urls(client: PoolClient, disks: Sequence[str]) -> list[str]:
    """Create a VM for each disk, and return the VMs' export URLs."""
    urls = []
    for vdi in disks:
        vm = client.call("VM.create", vm_record("exported"))
        client.call("VBD.create", OWNED_BOOT_VBD | {"VM": vm, "VDI": vdi})
        urls.append(_url(client, "/export", ref=vm))
    return urls


def _url(client: PoolClient, path: str, **query: str) -> str:
    return f"{path}?{urlencode({**query, 'session_id': client.connection()[1]})}"


@contextmanager
def _continuous_exports(urls: Sequence[str]) -> Iterator[None]:
    """Download the URLs repeatedly in a child process while the block runs."""
    clients = [sys.executable, "-m", "bench.exporting", *urls]
    with subprocess.Popen(clients, stdout=subprocess.PIPE) as exporting:
        assert exporting.stdout is not None
        try:
            for _ in urls:
                exporting.stdout.readline()
            yield
            assert exporting.poll() is None, "the exports have failed"
        finally:
            exporting.kill()


def _median_start_ms(xenapi: Any, vm: str, host: str) -> float:
    """Start and stop a VM several times, and return the median start time in milliseconds."""
    durations = []
    for _ in range(STARTS):
        began = time.perf_counter()
        xenapi.VM.start_on(vm, host, False, False)
        durations.append((time.perf_counter() - began) * 1_000)
        xenapi.VM.hard_shutdown(vm)
    return median(durations)
