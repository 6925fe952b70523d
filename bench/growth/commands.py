"""Runs the cases of `cases.py` as real processes."""

import os
import subprocess
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final

from bench.commands import VMPOOL
from bench.growth.cases import Case
from bench.growth.meter import Cost, LeaderMeter
from bench.scale.cluster import RealisticCluster
from tests.support.realistic_pool import vm_name

COMMAND_TIMEOUT_S: Final = 180


def measure_commands(pool: RealisticCluster, cases: list[Case]) -> dict[str, Cost]:
    """Return the cost of each case, by its command line."""
    values, data = placeholders(pool), str(pool.client_directory())
    meter, costs = LeaderMeter(pool.leader_pid), {}
    for case in cases:
        words = ["--data", data, *case.line.format_map(values).split()]
        costs[case.line] = meter.measure(partial(_run, words, case.code))
    return costs


def placeholders(pool: RealisticCluster) -> dict[str, str]:
    """Tag every tenth VM, and return the values that depend on the pool."""
    with pool.session() as xenapi:
        for number in range(9, pool.size.vms, 10):
            xenapi.VM.add_tags(*xenapi.VM.get_by_name_label(vm_name(number)), "tenth")
        vm = xenapi.VM.get_record(*xenapi.VM.get_by_name_label(vm_name(10)))
        other = next(x for x in xenapi.host.get_all() if x != vm["resident_on"])
        return {"vm": vm["uuid"], "other_host": xenapi.host.get_name_label(other)}


def _run(words: list[str], expected_code: int) -> Cost:
    argv = ["timeout", str(COMMAND_TIMEOUT_S), VMPOOL, *words]
    with (
        TemporaryFile("w+") as errors,
        subprocess.Popen(
            argv, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=errors
        ) as process,
    ):
        # The counters of a process can be read until it is reaped.
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        read_bytes = int(Path(f"/proc/{process.pid}/io").read_text().split()[1])
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = code = os.waitstatus_to_exitcode(status)
        errors.seek(0)
        error = "" if code == expected_code else f"FAILED ({code}): {errors.read().strip()[-160:]}"
    return Cost(usage.ru_utime + usage.ru_stime, read_bytes, error=error)
