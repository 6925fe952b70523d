"""Web UI tasks, by mouse and by keyboard alone, while the leader dies midway.

The test continues its task without waiting for the next leader. The leader dies in only three
tasks, because all others reconnect in the same way. tests/e2e/lab/test_web_ui_tasks.py kills it in
each task that installed machines can run.
"""

from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any, Final

import pytest

from tests.e2e.cluster.checks import create
from tests.support.browser import (
    BROWSER,
    CONNECTION_ERRORS,
    logged_in,
    needs_browser,
    running_browser,
)
from tests.support.cluster import PASSWORD, USER, RunningCluster
from tests.support.input_devices import InputDevice, Keyboard, Mouse
from tests.support.page_tasks import (
    INSTALLED_CASES,
    SUBJECT,
    TASKS,
    Steps,
    UiSession,
    finish,
    losing_leader,
    open_console,
    shut_down_vm,
    start_vm,
)
from tests.support.pool import until
from tests.support.webdriver.drivers import CHROMIUM

pytestmark = [pytest.mark.nats, pytest.mark.nightly, needs_browser]

# In Chromium, tests/e2e/lab/test_web_ui_tasks.py runs the other cases on installed machines.
CASES: Final = [
    x for x in product(TASKS, (Mouse, Keyboard)) if BROWSER != CHROMIUM or x not in INSTALLED_CASES
]


@pytest.mark.parametrize(("task", "hand_of"), CASES)
def test_each_task_completes_and_some_survive_the_leader(
    cluster: RunningCluster,
    tmp_path: Path,
    task: Callable[[UiSession], Steps],
    hand_of: Callable[[Any], InputDevice],
) -> None:
    vm = create(cluster, SUBJECT)
    server = f"https://{cluster.addresses[cluster.wait_for_leader()]}"
    with (
        running_browser() as browser,
        logged_in(browser, server, USER, PASSWORD, tolerated=CONNECTION_ERRORS) as page,
    ):
        hosts = tuple(cluster.host_uuids)
        steps = task(UiSession(page, hand_of(page), cluster.call_with_retry, vm, tmp_path, hosts))
        next(steps)
        # tests/e2e/lab/test_web_ui_tasks.py kills the leader in each other task.
        if task in {start_vm, shut_down_vm, open_console}:
            with losing_leader(page):
                cluster.parts[cluster.wait_for_leader()].kill()
        is_done = finish(steps)
        until(lambda: cluster.call_with_retry(is_done), what="the task is done")
