"""A locked VIF can use only its own addresses, against a real kernel and libvirtd."""

import json
import subprocess
from functools import cache
from pathlib import Path

import pytest

from deploy.lab.preflight import lab_unavailable_reason
from tests.integration.agent import lock_scenario
from tests.support.lab.lone_host import isolated_argv

pytestmark = [
    pytest.mark.lab,
    pytest.mark.libvirt,
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]


@cache
def results() -> dict[str, str]:
    argv = isolated_argv(lock_scenario.__name__, *lock_scenario.STORIES)
    output = subprocess.check_output(argv, text=True, cwd=Path(__file__).parents[3])
    return dict(json.loads(x) for x in output.splitlines() if x.startswith('["'))


@pytest.mark.parametrize("name", lock_scenario.STORIES)
def test_a_locked_vif(name: str) -> None:
    assert results()[name] == "ok", results()[name]
