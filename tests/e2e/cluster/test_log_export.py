"""A simulated pool continues from the exported event log of a real pool."""

import json
import re
from pathlib import Path
from typing import Final

import pytest

from tests.support.cli import run_vmpool, vmpool
from tests.support.pool import RunningPool, running_pool, until
from tests.support.repetitions import shortened
from tests.support.vms import vm_record
from vmpool.simulator.runs.incident import load_incident

pytestmark = pytest.mark.nats
# A seed takes several seconds, and each command has a timeout.
SEEDS_PER_COMMAND: Final = 10


def use(pool: RunningPool) -> None:
    """Leave one VM running, one paused, one halted."""
    with pool.session() as session:
        for name in ("runs", "stands", "rests"):
            vm = session.VM.create(vm_record(name))
            if name != "rests":
                session.VM.start(vm, name == "stands", False)


@pytest.mark.parametrize(
    ("seeds", "faults"),
    [
        (2, "none"),
        # Each real pool's log produces different runs, which may find new bugs.
        pytest.param(shortened(40), "", marks=pytest.mark.nightly, id="with faults"),
    ],
)
def test_a_simulation_continues_from_the_exported_log_of_a_real_pool(
    tmp_path: Path, seeds: int, faults: str
) -> None:
    file = tmp_path / "log.jsonl"
    with running_pool(tmp_path, hosts=2) as pool:
        use(pool)
        told = vmpool(pool, "log", "export", str(file)).stdout
        lines = [json.loads(line) for line in file.read_text().splitlines()]
        assert f"{len(lines)} records" in told or lines
        # The master's log replica lags briefly behind the event log.
        copied = until(
            lambda: vmpool(pool, "log", "export", "--from-replica").stdout.splitlines()[
                : len(lines)
            ],
            what="the log is copied",
        )
        vmpool(pool, "log", "savepoint", str(tmp_path / "saved"))
    assert len(load_incident(tmp_path / "saved").hosts) == 2
    # Each export has its own signature at the end of its last line.
    unsigned = re.compile(r',"checkpoint":\{[^{}]*\}(?=\}$)')
    exported = file.read_text().splitlines()[: len(copied)]
    assert [unsigned.sub("", x) for x in copied] == [unsigned.sub("", x) for x in exported]
    assert [line["position"] for line in lines] == list(range(1, len(lines) + 1))
    types = [event["type"] for line in lines for event in line["events"]]
    assert types.count("VmStarted") == 2
    assert [line["hash"] for line in lines[:-1]] == [line["previous_hash"] for line in lines[1:]]
    words = ["sim", "--from-log", str(file), "--faults", faults, "--jobs", "1", "--json"]
    for first in range(0, seeds, SEEDS_PER_COMMAND):
        count = min(SEEDS_PER_COMMAND, seeds - first)
        done = run_vmpool(tmp_path, *words, "--seed", str(first), "--seeds", str(count))
        outcome = json.loads(done.stdout)
        assert (outcome["seeds"], outcome["violations"]) == (count, [])
        assert outcome["events"] > count * len(types)
