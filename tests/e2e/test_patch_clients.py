"""`vmpool pool patch` and its dialog in the web UI. The test responds in place of the machines."""

from collections.abc import Iterator
from typing import Any, Final

import pytest

from shared.xenapi.patching import PatchResponse
from tests.support.browser import logged_in, needs_browser, needs_playwright, open_form, region
from tests.support.cli import vmpool
from tests.support.jobs import fail_jobs, jobs_of
from tests.support.pool import RunningPool, polling_in_background, running_pool, until
from tests.support.vms import vm_record
from tests.unit.pool_master.core.maintenance.patches import KERNEL, LIBRARY, encoded

PROBLEM: Final = "libssl3 has failed"


@pytest.fixture(scope="module")
def pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    """One machine with a running guest and a pending kernel, whose checks succeed."""
    with running_pool(tmp_path_factory.mktemp("patch"), hosts=1) as pool, pool.session() as api:
        (host,) = api.host.get_all_records().values()
        api.pool.set_machines(api.pool.get_all()[0], {host["uuid"]: {"name": "host1"}})
        api.VM.start(api.VM.create(vm_record("web")), False, False)
        requests = iter(range(1_000))

        def report(run: str) -> None:
            response = PatchResponse(request=next(requests), run=run)
            api.pool.report_packages(
                host["uuid"], encoded(updates=(LIBRARY, KERNEL), response=response)
            )

        def complete_checks() -> None:
            for job in (x for x in jobs_of(api, "patch") if x["is_check"] == "true"):
                report(job["run"])
                api.task.end_job(job["id"])

        report("")
        with polling_in_background(complete_checks, pause_s=0.2):
            yield pool


def runs(api: Any) -> list[dict[str, str]]:
    return [job for job in jobs_of(api, "patch") if job["is_check"] == "false"]


def test_the_command_stops_no_guest_unasked_and_resumes_a_stopped_run(pool: RunningPool) -> None:
    assert "Security updates are pending on host1 (1)" in vmpool(pool, "host", "list").stderr
    refused = vmpool(pool, "pool", "patch", "--yes", code=1)
    assert "libssl3 1 -> 2 (security)" in refused.stdout
    assert "--guests shutdown shuts them down" in refused.stdout
    assert "nothing was changed: host1 must reboot" in refused.stderr

    started, command = list[dict[str, str]](), ("pool", "patch", "host1", "--guests=shutdown", "-y")
    with pool.session() as api:

        def fail_only_the_first_run() -> None:
            for job in runs(api):
                api.task.end_job(job["id"], "" if started else PROBLEM)
                started.append(job)

        with polling_in_background(fail_only_the_first_run, pause_s=0.2):
            assert f"the run stopped: {PROBLEM}" in vmpool(pool, *command, code=1).stderr
            assert "VM web is shut down and started again" in vmpool(pool, *command).stdout
    assert [job["guests"] for job in started] == ["shutdown"] * 2


@needs_browser
@needs_playwright
@pytest.mark.nightly
def test_the_dialog_previews_starts_and_ends_a_run(pool: RunningPool, browser: Any) -> None:
    with logged_in(browser, pool.server, pool.user, pool.password) as page, pool.session() as api:
        page.get_by_role("link", name="Pool", exact=True).click()
        form = open_form(page, "Patch machines")
        form.get_by_text("This host must reboot").wait_for()
        until(lambda: not jobs_of(api, "patch"), what="the check has ended")
        form.get_by_text("1 machine will be patched").wait_for()
        form.get_by_role("button", name="Start patching").click()
        form.get_by_text("host1 cannot be patched").wait_for()
        assert runs(api) == []

        form.get_by_label("If a host must reboot").select_option("shutdown")
        form.get_by_text("web is shut down and started again").wait_for()
        form.get_by_role("button", name="Start patching").click()
        (job,) = until(lambda: runs(api), what="the run has begun")
        assert job["guests"] == "shutdown"

        fail_jobs(api, "patch", PROBLEM)
        software = region(page, "Software")
        software.get_by_text(PROBLEM).wait_for()
        software.get_by_role("button", name="Resume patching").wait_for()
        software.get_by_role("button", name="End patch run").click()
        software.get_by_role("button", name="Patch machines").wait_for()
