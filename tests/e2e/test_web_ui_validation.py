"""Validation in the web UI. The tests play the job worker, and end each job with their own report."""

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgspec
import pytest

from shared.xenapi.validation import Area, CheckResult, HostFacts, Outcome, Report, bound_report
from tests.support.browser import logged_in, needs_browser, open_form, open_view, region, table_row
from tests.support.pool import RunningPool, running_pool, until
from tests.support.vms import vm_record

pytestmark = needs_browser

PASSWORD: Final = "correct horse"
PASSED: Final = CheckResult(
    area=Area.HOST, subject="host1", check="start", outcome=Outcome.PASSED, duration_s=2.5
)
SKIPPED: Final = CheckResult(
    area=Area.HA,
    subject="host1",
    check="fence device",
    outcome=Outcome.SKIPPED,
    reason="The host has no fence device.",
    remedy="Configure the host's BMC as its fence device.",
)
FAILED: Final = CheckResult(
    area=Area.MIGRATION,
    subject="host1 to host2",
    check="live migration",
    outcome=Outcome.FAILED,
    reason="The connection to port 49152 of host2 was refused.",
    remedy="Open the migration ports in the firewall of host2, and run `vmpool doctor` there.",
    duration_s=0.4,
)
FACTS: Final = {"QEMU": "10.0.2", "CPU": "AMD EPYC 7313P 16-Core Processor"}


@pytest.fixture(scope="module")
def simulated_pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    """A pool without VMs that starts no job workers, because their dispatcher is paused."""
    with running_pool(tmp_path_factory.mktemp("validation"), hosts=2) as pool:
        os.kill(pool.pid, signal.SIGSTOP)
        try:
            yield pool
        finally:
            os.kill(pool.pid, signal.SIGCONT)


def pending_task(xenapi: Any) -> str:
    """Wait until a validation is queued, and return its task."""

    def find() -> list[str]:
        tasks = xenapi.task.get_all_records().items()
        return [ref for ref, task in tasks if task["status"] == "pending"]

    (task,) = until(find, what="a validation is queued")
    return task


def finish(xenapi: Any, task: str, *checks: CheckResult, hosts: int = 1) -> None:
    """End a validation with a report of these checks, and the facts of this number of hosts."""
    facts = tuple(HostFacts(name=f"host{number + 1}", facts=FACTS) for number in range(hosts))
    report = bound_report(Report(version="1.2.3", hosts=facts, checks=checks))
    xenapi.task.end_job(xenapi.task.get_uuid(task), "", [], msgspec.json.encode(report).decode())


def validate(xenapi: Any, *checks: CheckResult, hosts: int = 1) -> None:
    """Run a validation of the whole pool that ends with these checks."""
    finish(xenapi, xenapi.pool.validate([], [], []), *checks, hosts=hosts)


def results(page: Any) -> list[str]:
    """Return the result in each displayed row of the table of checks."""
    texts: list[str] = page.locator("table[aria-label='Checks'] .badge").all_inner_texts()
    return texts


def test_a_validation_is_started_followed_and_reported(
    page: Any, xenapi: Any, simulated_pool: RunningPool
) -> None:
    open_view(page, "Validation")
    open_form(page, "Start validation").get_by_role("button", name="Validate whole pool").click()
    task = pending_task(xenapi)
    xenapi.pool.report_validation(task, 0.4, "host2: suspend and resume")
    page.reload()
    progress = region(page, "Validation in progress")
    progress.get_by_text("host2: suspend and resume").wait_for()
    progress.get_by_text("40 %").wait_for()

    finish(xenapi, task, PASSED, SKIPPED, FAILED)

    summary = region(page, "Last report")
    summary.get_by_text("1 failed, 1 skipped, 1 passed").wait_for()
    progress.wait_for(state="detached")
    assert results(page) == ["failed", "skipped", "passed"]
    failure = table_row(page, "host1 to host2: live migration").inner_text()
    assert FAILED.reason in failure
    assert FAILED.remedy.replace("`", "") in failure
    assert {simulated_pool.user, "Whole pool", "1.2.3"} <= {
        *summary.get_by_role("definition").all_inner_texts()
    }
    page.get_by_role("link", name="Versions and hardware").click()
    table_row(page, "host1: QEMU").get_by_text(FACTS["QEMU"]).wait_for()
    with page.expect_download() as download:
        page.get_by_role("button", name="Download report").click()
    downloaded = json.loads(Path(download.value.path()).read_text())
    assert downloaded == json.loads(xenapi.pool.get_validation())


def test_selected_objects_are_validated_with_the_keyboard(
    page: Any, xenapi: Any, hosts: dict[str, str]
) -> None:
    open_view(page, "Validation")
    page.get_by_role("button", name="Start validation").press("Enter")
    form = page.get_by_role("form", name="Start validation")
    for section, name in (("Hosts", "host2"), ("Storage", "Shared storage")):
        form.locator("summary", has_text=section).press("Enter")
        form.get_by_label(name).press("Space")
    form.get_by_role("button", name="Validate 2 selected").press("Enter")

    task = pending_task(xenapi)
    (job,) = (each for each in xenapi.task.get_jobs() if each.get("task") == task)
    finish(xenapi, task, PASSED)

    (sr,) = xenapi.SR.get_by_name_label("Shared storage")
    assert (job["hosts"], job["srs"], job.get("networks", "")) == (hosts["host2"], sr, "")
    region(page, "Last report").get_by_text("Selected hosts, storage or networks only").wait_for()


def test_an_earlier_report_is_not_taken_for_the_result_of_an_unfinished_validation(
    page: Any, xenapi: Any
) -> None:
    validate(xenapi, PASSED)
    open_view(page, "Validation")
    task = xenapi.pool.validate([], [], [])
    form = open_form(page, "Start validation")
    form.get_by_role("button", name="Validate whole pool").click()
    form.get_by_text("Another operation is in progress").wait_for()
    form.get_by_role("button", name="Cancel").click()

    page.get_by_role("button", name="Cancel validation").click()
    page.get_by_text("Cancelling…").wait_for()
    xenapi.task.end_job(xenapi.task.get_uuid(task), "", ["TASK_CANCELLED", task], "")
    page.get_by_text("The latest validation was cancelled").wait_for()

    task = xenapi.pool.validate([], [], [])
    xenapi.task.end_job(xenapi.task.get_uuid(task), "its worker died", [], "")
    notice = page.get_by_role("alert").filter(has_text="ended without a report")
    notice.get_by_text("its worker died").wait_for()

    validate(xenapi, PASSED, PASSED)
    page.get_by_text("0 failed, 0 skipped, 2 passed").wait_for()
    assert not notice.count()


def test_skipped_checks_never_count_as_passed(page: Any, xenapi: Any) -> None:
    step = region(page, "Getting started").get_by_role("listitem").filter(has_text="Validate")
    for checks, verdict, is_green, is_done in (
        ((PASSED,), "All checks passed", True, True),
        ((SKIPPED,), "Nothing was tested", False, False),
        ((PASSED, SKIPPED), "some checks were skipped", False, True),
        ((PASSED, FAILED), "found problems", False, False),
    ):
        validate(xenapi, *checks)
        open_view(page, "Validation")
        region(page, "Last report").get_by_text(verdict).wait_for()
        assert region(page, "Last report").get_by_role("img", name="OK").count() == is_green
        assert page.locator(".checks .is-good").count() == checks.count(PASSED)
        open_view(page, "Dashboard")
        step.wait_for()
        assert step.get_by_role("img", name="Done").count() == is_done, verdict


def test_the_checklist_stays_while_a_validation_has_vms(page: Any, xenapi: Any) -> None:
    task = xenapi.pool.validate([], [], [])
    job = xenapi.task.get_uuid(task)
    vm = xenapi.VM.import_record(vm_record("test guest"), [], [], {}, "", "validation", job)
    page.get_by_text("0 of 1 VM running").wait_for()

    open_view(page, "Dashboard")

    region(page, "Getting started").wait_for()
    xenapi.VM.destroy(vm)
    finish(xenapi, task, PASSED)


def test_a_test_vm_is_not_reported_as_unprotected(page: Any, xenapi: Any) -> None:
    own = xenapi.VM.create(vm_record("own guest"))
    job = xenapi.VM.get_uuid(own)
    vm = xenapi.VM.import_record(vm_record("test guest"), [], [], {}, "", "validation", job)
    page.get_by_text("0 of 2 VMs running").wait_for()

    open_view(page, "Dashboard")

    region(page, "Protection").get_by_text("1 VM without protection").wait_for()
    for each in (own, vm):
        xenapi.VM.destroy(each)


def test_a_users_task_is_not_taken_for_a_validation(page: Any, xenapi: Any) -> None:
    imitation = xenapi.task.create("pool.validate", "an imitation")
    validate(xenapi, PASSED, PASSED, PASSED)

    open_view(page, "Validation")

    page.get_by_text("0 failed, 0 skipped, 3 passed").wait_for()
    assert not region(page, "Validation in progress").count()
    xenapi.task.destroy(imitation)


def test_a_read_only_user_sees_the_report_and_why_no_validation_can_be_started(
    browser: Any, xenapi: Any, simulated_pool: RunningPool
) -> None:
    user = xenapi.subject.create({"subject_identifier": "vera", "other_config": {}})
    xenapi.subject.set_password(user, PASSWORD)
    xenapi.subject.add_to_roles(user, *xenapi.role.get_by_name_label("read-only"))
    validate(xenapi, FAILED)
    task = xenapi.pool.validate([], [], [])

    with logged_in(browser, simulated_pool.server, "vera", PASSWORD) as page:
        open_view(page, "Validation")
        page.get_by_text("requires the pool-operator role").wait_for()
        page.get_by_text(FAILED.reason).wait_for()
        for name in ("Start validation", "Cancel validation"):
            assert page.get_by_role("button", name=name).is_disabled()
    finish(xenapi, task, PASSED)


def test_the_report_of_100_hosts_is_usable_on_a_narrow_screen(page: Any, xenapi: Any) -> None:
    passed = [
        msgspec.structs.replace(PASSED, subject=f"host{host}", check=f"check {number}")
        for host in range(100)
        for number in range(30)
    ]
    failed = msgspec.structs.replace(FAILED, subject="x" * 200, reason="y" * 500)
    validate(xenapi, *passed, SKIPPED, failed, hosts=100)
    page.set_viewport_size({"width": 360, "height": 740})

    open_view(page, "Validation")

    summary = region(page, "Last report")
    summary.get_by_text("1 failed, 1 skipped, 3,000 passed").wait_for()
    omitted = json.loads(xenapi.pool.get_validation())["omitted"]["passed"]
    summary.get_by_text(f"{omitted:,} passed. The size of a report is limited.").wait_for()
    assert results(page)[:3] == ["failed", "skipped", "passed"]
    assert len(results(page)) < 100
    for part in ("main", ".checks"):
        assert page.locator(part).evaluate("part => part.scrollWidth <= part.clientWidth"), part
    page.get_by_role("searchbox").fill("host21 passed")
    table_row(page, "host21: check 29").wait_for()
    assert results(page) == ["passed"] * 30
