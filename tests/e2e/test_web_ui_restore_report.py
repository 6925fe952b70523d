"""The web UI shows the report of a pool whose log was rewound."""

from pathlib import Path
from typing import Any

import pytest

from tests.support.browser import logged_in, needs_browser, open_view, region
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
