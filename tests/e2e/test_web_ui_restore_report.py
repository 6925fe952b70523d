"""The web UI shows the reports of a pool whose log was rewound, and of a failover."""

import json
from pathlib import Path
from typing import Any

import pytest

from shared.xenapi.restore_report import ENTRIES_MAX
from tests.support.browser import (
    answer_calls,
    logged_in,
    needs_browser,
    open_view,
    region,
    reload_with,
)
from tests.support.pool import running_pool

pytestmark = [needs_browser, pytest.mark.nightly]


def test_the_alerts_view_has_the_cause_the_warning_and_the_result(
    browser: Any, tmp_path: Path
) -> None:
    with running_pool(tmp_path / "pool", hosts=1) as pool:
        with pool.session() as xenapi:
            xenapi.pool.declare_rewound()
        with logged_in(browser, pool.server, pool.user, pool.password) as page:
            open_view(page, "Alerts")
            report = region(page, "Restore report")
            report.get_by_text("has lost its latest changes").wait_for()
            report.get_by_text("All access rights are as they were").wait_for()
            # A new pool first waits for the leases that an unknown leader may have granted.
            report.get_by_text("All disks are verified").wait_for(timeout=150_000)
            assert not report.get_by_text("In progress").count()


def test_a_restore_report_at_its_limit_is_not_shown_as_complete(page: Any, xenapi: Any) -> None:
    entries = [{"kind": "decision", "uuid": str(n), "text": "A disk"} for n in range(ENTRIES_MAX)]
    uuid = xenapi.pool.get_uuid(xenapi.pool.get_all()[0])
    alert = xenapi.message.create("STAND_IN", "1", "Pool", uuid, "The pool was restored.")
    try:
        reload_with(page, "message", name="POOL_RESTORED")
        answer_calls(page, "pool.get_restore_report", lambda: entries)
        open_view(page, "Alerts")
        report = region(page, "Restore report")
        report.get_by_text("A disk").first.wait_for()
        assert f"Only the first {ENTRIES_MAX} entries" in report.inner_text()
    finally:
        xenapi.message.destroy(alert)


def test_the_report_of_a_large_failover_has_all_steps(page: Any) -> None:
    vm = {"uuid": "", "name": "web", "host": "host1", "restarted_on": "host2", "waits": {}}
    steps = [[n, f"Step {n}"] for n in range(51)]
    report = {"time": "2020-01-01T00:00:00Z", "summary": "Many hosts failed", "notes": []}
    answer = json.dumps(report | {"steps": steps, "vms": [vm | {"obstacle": ""}]})
    answer_calls(page, "pool.get_last_failover", lambda: answer)
    open_view(page, "Alerts")
    card = region(page, "Last failover")
    card.get_by_text("Many hosts failed").click()
    card.get_by_text("Step 49").wait_for()

    card.get_by_role("button", name="Show more (1)").click()

    card.get_by_text("Step 50").wait_for()
