"""Runs the packet tests of security groups and private networks under Debian's kernel."""

import sys
from pathlib import Path

import pytest

from deploy.lab.hosts import default_cache
from deploy.lab.preflight import lab_unavailable_reason
from tests.support.linux.stock_kernel import run_under_stock_kernel

SECONDS_MAX = 3_600
pytestmark = [
    pytest.mark.nightly,
    pytest.mark.lab,
    pytest.mark.timeout(SECONDS_MAX + 300),
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]


@pytest.mark.parametrize("subject", ["connections", "packets", "mesh"])
def test_the_kernel_does_what_the_rules_say(subject):
    options = "-c /dev/null --noconftest -p no:cacheprovider --tb=short"
    ended = run_under_stock_kernel(
        f"cd {Path(__file__).parents[3]}; export PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 IS_DISPOSABLE=1; "
        f"{sys.executable} -m pytest {options} tests/contract/networks/kernel_{subject}.py",
        cache=default_cache(),
        packages=("wireguard-tools",),
        timeout_s=SECONDS_MAX,
    )
    assert (ended.code, " passed" in ended.output) == (0, True), ended.output
