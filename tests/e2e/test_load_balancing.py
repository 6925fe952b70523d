"""The CLI and the web UI show and apply the recommendations of load balancing.

The pool runs in real time, so the test waits 16 minutes for its hosts to become overloaded. Its
processes are killed during that time.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import pytest

from tests.support.browser import logged_in, needs_browser, open_view, region
from tests.support.cli import json_output, vmpool
from tests.support.pool import MASTER_UNAVAILABLE_ERRORS, RunningPool, running_pool, until
from tests.support.vms import vm_record

pytestmark = [needs_browser, pytest.mark.nightly, pytest.mark.timeout(2_400)]

OVERLOAD_TIMEOUT_S: Final = 1_200.0
# The host and the number of fully used VCPUs of each VM. A host has 16 CPUs.
GUESTS: Final = {
    **{"web": ("host1", 6), "db": ("host1", 9)},
    **{"mail": ("host2", 6), "files": ("host2", 8), "build": ("host3", 16)},
}


@pytest.fixture
def pool(tmp_path: Any) -> Iterator[RunningPool]:
    with running_pool(tmp_path, hosts=5) as running:
        yield running


def start_guests(pool: RunningPool, xenapi: Any) -> None:
    """Start the guests, and wait until their hosts are busy. Only `web` and `mail` may move."""
    for name, (host, vcpus) in GUESTS.items():
        size = dict.fromkeys(("VCPUs_max", "VCPUs_at_startup"), str(vcpus))
        xenapi.VM.create(vm_record(name, platform={"vmpool-is-busy": "1"}, **size))
        vmpool(pool, "vm", "start", name, "--on", host)
    for name in ("web", "mail"):
        vmpool(pool, "vm", "set", name, "balance=on")
    assert "No host is overloaded." in vmpool(pool, "host", "balance").stdout
    until(
        lambda: len(xenapi.event.get_log({"type": "HostLoadChanged"})) >= 3,
        what="three hosts are busy",
    )


def count_overload_alerts(pool: RunningPool) -> int:
    with suppress(*MASTER_UNAVAILABLE_ERRORS), pool.session() as xenapi:
        names = [alert["name"] for alert in xenapi.message.get_all_records().values()]
        xenapi.session.logout()
        return names.count("HOST_OVERLOADED")
    return 0


def test_recommendations_are_shown_and_applied(
    pool: RunningPool, xenapi: Any, browser: Any
) -> None:
    start_guests(pool, xenapi)
    for part in ("master", "nats", "host1"):
        pool.kill(part)
    until(
        lambda: count_overload_alerts(pool) == 3,
        what="three hosts are overloaded",
        timeout_s=OVERLOAD_TIMEOUT_S,
        interval_min_s=10.0,
    )
    listing = vmpool(pool, "host", "balance").stdout
    assert "migrate web to host" in listing
    assert "placed by a user" in listing
    assert "host3 is overloaded" in vmpool(pool, "why", "host3").stdout

    with logged_in(browser, pool.server, pool.user, pool.password) as page:
        open_view(page, "Hosts")
        card = region(page, "Load balancing")
        card.get_by_text("None: placed by a user (1 VM)").wait_for()
        row = card.get_by_role("row", name="host1")
        row.get_by_text("Migrate web to host").wait_for()
        row.get_by_role("button", name="Apply").click()
        row.get_by_text("None: the pool awaits new measurements").wait_for()

    rows = json_output(pool, "host", "balance", "--apply")
    assert [(row["host"], row["vm"]) for row in rows if row["is_applied"]] == [("host2", "mail")]
    for name, percent in (("web", 94), ("mail", 88)):
        explanation = " ".join(vmpool(pool, "why", name).stdout.split())
        assert f"{GUESTS[name][0]} was {percent} % busy for " in explanation
        assert f"{name} is Running on {GUESTS[name][0]}" not in explanation
