"""A short run of `make faults`: the pool recovers from each fault in the documented time.

The times are in docs/reference/performance.md#failures.
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

import pytest

from bench.faults.draw import DECLARED_DEAD_S
from bench.faults.run import PREDECESSOR_AUTHORITY_S
from bench.faults.sandbox import unavailable_reason
from pool_master.shell.election.leadership import CLOCK_DRIFT_MAX, TAKEOVER_TIMEOUT_S

RUN_S_MAX: Final = 600
pytestmark = [
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.timeout(RUN_S_MAX + 40),
    pytest.mark.skipif((reason := unavailable_reason()) is not None, reason=str(reason)),
]

# The factor by which a time limit for an idle machine is extended on a busy one.
BUSY: Final = 1.5
# The time within which a host is declared dead by an established leader, and by a new leader that
# first waits for its predecessor's authority to expire.
STEADY_S, NEW_S = DECLARED_DEAD_S + 2.0, DECLARED_DEAD_S + 2.0 + PREDECESSOR_AUTHORITY_S
FAULTS: Final = (
    "kill leader=3",
    "stop leader=2",
    "kill leader=5+server-kill log-leader=5",
    # Longer than any leader waits: a host that returns earlier is not declared dead, and its
    # guests start on the same host.
    "power-cut host=60",
    "server-pause log-leader=8",
    "unplug host=60",
    "fill-disk leader=3",
)


def strike(tmp_path: Path, *faults: str) -> list[dict[str, Any]]:
    """Return what was measured of each fault; whatever it was, nothing is lost or runs twice."""
    found = tmp_path / "found.json"
    only = [word for fault in faults for word in ("--only", fault)]
    options = ["--faults", str(len(faults)), "--seed", "ci", "--json", str(found), *only]
    done = subprocess.run(
        [sys.executable, "-m", "bench.faults", *options],
        check=False,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=RUN_S_MAX,
    )
    print(done.stdout)  # noqa: T201 - shown where the test fails
    assert done.returncode == 0
    rows: list[dict[str, Any]] = json.loads(found.read_text())["rows"]
    assert all((row["lost"], row["doubled"], row["wrong"]) == (0, 0, []) for row in rows)
    assert all(row["acknowledged"] > 0 for row in rows)
    return rows


def test_the_pool_recovers_from_every_kind_of_fault_in_the_documented_time(tmp_path: Path) -> None:
    killed, stopped, both, dead, frozen, cut, full = strike(tmp_path, *FAULTS)
    assert killed["leader_s"] <= 5.0 * BUSY
    # Faster than any master may take over from a leader that is merely unresponsive.
    assert stopped["leader_s"] < TAKEOVER_TIMEOUT_S * (1.0 - CLOCK_DRIFT_MAX)
    assert both["leader_s"] <= 12.0 * BUSY
    for row in (dead, cut):
        assert row["hosts_lost"] == 1
        is_new = row["is_early"] or row["elections"]
        assert row["guest_s"] <= (NEW_S if is_new else STEADY_S) * BUSY
    assert (frozen["unanswered"], frozen["hosts_lost"]) == (0, 0)
    assert full["hosts_lost"] == 0
    # A master that exits because of its disk responds to waiting clients and restarts. It does not
    # block them until its connections are cut.
    assert full["recovered_s"] <= 8.0 * BUSY
