"""Measures how the CPU time of one VM's commands on S3 depends on the other VMs in the store.

The other VMs are invented. Each has an entry in the catalog, and 1 GiB in the index of the shared
repository, which is the only other repository that a command opens. The S3 server is MinIO on this
machine, and the VM's disk is empty.
"""

import base64
import hashlib
import json
import os
import resource
import sys
import uuid
from pathlib import Path
from typing import Final

from bench.real_hosts import run
from bench.results import BenchmarkResult
from tests.support.pool import running_pool
from tests.support.s3 import has_s3_server, s3_repository, staging_in
from vmpool.backup.targets.repository_files import seal
from vmpool.backup.targets.restic import run_restic
from vmpool.backup.targets.s3_requests import put_object
from vmpool.backup.targets.tags import MOVED

VM_COUNTS: Final = (100, 1_000)
ROUNDS: Final = 2
GROWTH_MAX: Final = 1.3
# A blob holds about 1 MiB, and a pack 16 blobs.
PACKS_PER_VM: Final = 64
VMS_PER_INDEX: Final = 50
COMMANDS: Final = ("run --vm db --to", "list db --from", "scrub db --from", "restore db --from")


def measure_s3_growth(data: Path) -> list[BenchmarkResult]:
    """Return the lowest CPU time of each command with restic, in a large store and a small one."""
    if not has_s3_server():
        print("the growth on S3 is not measured: it needs restic and minio")
        return []
    data.mkdir(parents=True)
    with s3_repository(data) as bucket, running_pool(data / "pool", hosts=1) as pool:
        vmpool = (Path(sys.executable).with_name("vmpool"), "--data", pool.data)
        run(*vmpool, "vm", "create", "db", "--disk", "64MiB", "--memory", "64MiB", "--start")
        costs = []
        for count in VM_COUNTS:
            (staging := data / f"staging{count}").mkdir()
            with staging_in(staging, store := f"{bucket}/{count}"):
                run(*vmpool, "backup", *COMMANDS[0].split(), store, "--new")
                _invent_vms(store, count - 1)
                commands = [(*vmpool, "backup", *x.split(), store) for x in COMMANDS]
                costs.append([min(_cpu_s(*x) for _ in range(ROUNDS)) for x in commands])
    return [
        BenchmarkResult(
            name=f"backup {command.split()[0]} of one VM among {VM_COUNTS[1]} on S3, CPU",
            value=large,
            unit="s",
            floor_name=f"among {VM_COUNTS[0]}",
            floor=small,
            goal=round(GROWTH_MAX * small, 3),
        )
        for command, small, large in zip(COMMANDS, *costs, strict=True)
    ]


def _cpu_s(*argv: object) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    run(*argv)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def _invent_vms(repository: str, count: int) -> None:
    master = json.loads(run_restic(repository, "cat", "masterkey"))
    key = b"".join(map(base64.b64decode, (master["encrypt"], *map(master["mac"].get, "kr"))))
    (entry,) = json.loads(run_restic(repository, "snapshots"))

    def store(kind: str, value: object) -> None:
        content = seal(key, value)
        put_object(f"{repository}/{kind}/{hashlib.sha256(content).hexdigest()}", content)

    for number in range(count):
        store("snapshots", entry | {"tags": [f"{MOVED}={uuid.uuid4()}", f"name=vm{number}"]})
    for _ in range(0, count, VMS_PER_INDEX):
        store("index", {"packs": [_invent_pack() for _ in range(VMS_PER_INDEX * PACKS_PER_VM)]})


def _invent_pack() -> dict[str, object]:
    blobs = [
        {"id": os.urandom(32).hex(), "type": "data", "offset": n << 20, "length": 1 << 20}
        for n in range(16)
    ]
    return {"id": os.urandom(32).hex(), "blobs": blobs}
