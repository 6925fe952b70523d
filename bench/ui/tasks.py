"""Measures the clicks and the time that common tasks take in the web UI.

Run it with `python -m bench.ui.tasks`; it requires Chromium. The UI time runs from the first click
to the last, with a script that clicks as fast as possible. The pool time runs from the last click
until the API shows the result.
"""

import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tests.support.browser import logged_in, region, running_browser
from tests.support.input_devices import Mouse
from tests.support.page_tasks import SUBJECT, TASKS, UiSession, finish
from tests.support.pool import RunningPool, running_pool, until
from tests.support.vms import vm_record

HOSTS = ("host1", "host2", "host3")


class TimedMouse(Mouse):
    """A Mouse that records the time of its first action in `began`."""

    began = 0.0

    def __getattribute__(self, name: str) -> Any:
        if name in {"press", "write", "choose", "migrate"} and not self.began:
            self.began = time.perf_counter()
        return super().__getattribute__(name)


def main() -> None:
    with (
        TemporaryDirectory() as directory,
        running_pool(Path(directory), hosts=len(HOSTS)) as pool,
        running_browser() as browser,
    ):
        print(f"{'task':24} clicks    UI, s  pool, s")
        for number, task in enumerate(TASKS):
            with logged_in(browser, pool.server, pool.user, pool.password) as page:
                task_directory = Path(directory) / f"task{number}"
                task_directory.mkdir()
                measure(pool, page, task, task_directory)


def measure(pool: RunningPool, page: Any, task: Any, directory: Path) -> None:
    """Perform one task in the web UI, print its clicks and times, and reset the pool."""
    with pool.session() as xenapi:
        vm = xenapi.VM.create(vm_record(SUBJECT))
        region(page, "Not running").get_by_role("link", name=SUBJECT).wait_for()
        mouse = TimedMouse(page)
        steps = task(UiSession(page, mouse, lambda call: call(xenapi), vm, directory, HOSTS))
        next(steps)
        is_done = finish(steps)
        clicked = time.perf_counter()
        until(lambda: is_done(xenapi), what="the task has taken effect")
        done = time.perf_counter()
        print(
            f"{task.__name__:24} {mouse.clicks:6} {clicked - mouse.began:8.2f} {done - clicked:8.2f}",
            flush=True,
        )
        reset_pool(xenapi)


def reset_pool(xenapi: Any) -> None:
    """Destroy all VMs except templates and control domains, and enable all hosts."""
    for ref, vm in xenapi.VM.get_all_records().items():
        if vm["is_a_template"] or vm["is_control_domain"]:
            continue
        if vm["power_state"] == "Running":
            xenapi.VM.hard_shutdown(ref)
        xenapi.VM.destroy(ref)
    for host in xenapi.host.get_all():
        xenapi.host.enable(host)


if __name__ == "__main__":
    main()
