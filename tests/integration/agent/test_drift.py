"""The agent repairs each item of a guest's host state, against a real kernel and libvirtd."""

import json
import shlex
import subprocess
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.hosts import default_cache
from deploy.lab.preflight import lab_unavailable_reason
from host_agent.shell.drift.checks import BRIDGE_CHECKS, GUEST_CHECKS, HOST_CHECKS
from shared.protocol.requests.drift import Item
from tests.integration.agent import drift_scenario
from tests.integration.agent.drift_scenario import ROWS, STORIES
from tests.support.lab.lone_host import isolated_argv
from tests.support.linux.machine import run_under_linux

pytestmark = [
    pytest.mark.lab,
    pytest.mark.libvirt,
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]
ROOT: Final = Path(__file__).parents[3]
QUICK: Final = (
    "bridge recreated",
    "ruleset flushed",
    "a_disconnected_nic_stays_out_until_it_is_connected",
    "a_nic_stays_out_without_its_lock",
    "no_repair_lifts_the_restrictions_of_a_port",
    "no_repair_waits_for_a_long_command",
)
SLOW: Final = tuple(x for x in (*ROWS, *STORIES) if x not in QUICK)


def parse_results(output: str) -> dict[str, str]:
    return dict(json.loads(x) for x in output.splitlines() if x.startswith('["'))


@cache
def results_of(names: tuple[str, ...]) -> dict[str, str]:
    argv = isolated_argv(drift_scenario.__name__, *names)
    return parse_results(subprocess.check_output(argv, text=True, cwd=ROOT))


def test_each_item_has_a_check_a_row_and_a_description() -> None:
    assert {*HOST_CHECKS, *BRIDGE_CHECKS, *GUEST_CHECKS} == {*Item}
    assert {x.item for x in ROWS.values()} == {*Item}
    page = (ROOT / "docs/reference/host-state.md").read_text()
    assert [x for x in Item if f"| `{x}` |" not in page] == []


@pytest.mark.parametrize(
    "name", [*QUICK, *(pytest.param(x, marks=pytest.mark.nightly) for x in SLOW)]
)
def test_drift_is_repaired_or_reported(name: str) -> None:
    results = results_of(QUICK if name in QUICK else SLOW)
    if (result := results.get(name, "an earlier row has failed")) == "unsupported":
        pytest.skip(f"this machine lacks: {ROWS[name].feature}")
    assert result == "ok", result


@pytest.mark.nightly
@pytest.mark.timeout(3600)
def test_drift_that_needs_the_drivers_of_a_distributions_kernel() -> None:
    names = [name for name, row in ROWS.items() if row.feature in {"vlan", "bond", "policer"}]
    command = (
        f"cd {ROOT}; modprobe tun; {shlex.join(isolated_argv(drift_scenario.__name__, *names))}"
    )
    ended = run_under_linux(command, cache=default_cache(), packages=(), timeout_s=3000)
    assert parse_results(ended.output) == dict.fromkeys(names, "ok"), ended.output
