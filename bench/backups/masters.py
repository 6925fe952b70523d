"""Compares a backup run on three masters with one on a single master. Requires root.

Each master's link has the same limit, and three further hosts have the VMs. The baseline's store is
in a directory that only the leader's machine has. All pool settings are the defaults.
"""

import io
import os
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.results import BenchmarkResult
from tests.e2e.lab.pools import START_S_MAX, client_of, is_replicated, joins, live
from tests.support.lab.machines import CleanMachine, clean_machines
from tests.support.lab.protected import wait_for_leader
from tests.support.pool import until
from vmpool.client.disks import disks_of
from vmpool.client.pool_client import PoolClient
from vmpool.client.transfers import IMPORT_PATH, upload

LINK_MBIT: Final = 100
VMS_PER_HOST: Final = 6
SHAPING: Final = ("root", "tbf", "rate", f"{LINK_MBIT}mbit", "burst", "256k", "latency", "50ms")
DISK_BYTES: Final = 64 << 20


def measure_masters(data: Path) -> list[BenchmarkResult]:
    """Make a full backup of all VMs to a private store, and then to a shared one."""
    (shared := data / "store").mkdir(parents=True)
    with clean_machines(data, "masters", 6, CleanMachine) as machines:
        masters = _create_pool(machines)
        with client_of(masters) as client:
            for host in machines[3:]:
                _create_vms(client, masters[0], host.name)
            for number in range(1, 4):
                cable = masters[0].network.cable(number)
                subprocess.run(["tc", "qdisc", "add", "dev", cable, *SHAPING], check=True)
            wait_for_leader(masters).command("mkdir", "/var/lib/backups")
            one = _megabits_per_s(client, "one", "/var/lib/backups")
            three = _megabits_per_s(client, "three", str(shared))
    assert one <= LINK_MBIT, "the data has bypassed the limited links"
    result = BenchmarkResult(
        name="backup run on three masters",
        value=three,
        unit="Mbit/s",
        floor_name="one master",
        floor=one,
        goal=2.5 * one,
        is_time=False,
    )
    return [result]


def _create_pool(machines: Sequence[CleanMachine]) -> Sequence[CleanMachine]:
    """Join all machines, and return those that are masters."""
    first = machines[0]
    first.vmpool("pool", "init", "--name", first.name)
    first.start("pool", "run")
    until(lambda: live([first]) == 1, what="the first host is live", timeout_s=START_S_MAX)
    for machine in machines[1:]:
        joins(first, machine)
    until(lambda: is_replicated(first), what="the log has three replicas", timeout_s=START_S_MAX)
    until(lambda: live(machines[:3]) == len(machines), what="all are live", timeout_s=START_S_MAX)
    return machines[:3]


def _create_vms(client: PoolClient, master: CleanMachine, host: str) -> None:
    sizes = ("--count", str(VMS_PER_HOST), "--disk", f"{DISK_BYTES >> 20}MiB", "--memory", "64MiB")
    (ref,) = client.call("host.get_by_name_label", host)
    config, name = {"location": "/var/lib/vmpool/bench"}, f"bench-{host}"
    client.call("SR.create", ref, config, "0", name, "", "file", "user", False, {})
    master.vmpool("vm", "create", host, "--sr", name, *sizes)
    content = os.urandom(DISK_BYTES)
    for ref, vm in client.call("VM.get_all_records").items():
        for vdi in disks_of(client, ref) if vm["name_label"].startswith(host) else ():
            upload(
                client, IMPORT_PATH, io.BytesIO(content), lambda *_: None, size=DISK_BYTES, vdi=vdi
            )


def _megabits_per_s(client: PoolClient, schedule: str, target: str) -> float:
    (pool,) = client.call("pool.get_all")
    client.call("pool.set_backup_schedule", pool, {"target": target}, schedule)
    until(lambda: not client.call("task.get_jobs"), what="the store has been scanned")
    began = time.monotonic()
    task = client.call("Async.VM_backup.run", [], schedule)
    until(lambda: client.call("task.get_status", task) != "pending", what="the run has ended")
    assert client.call("task.get_status", task) == "success", client.call("task.get_record", task)
    return 3 * VMS_PER_HOST * DISK_BYTES * 8e-6 / (time.monotonic() - began)
