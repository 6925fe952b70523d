"""The reports of machines about their packages, the preview of a patch run, and its record."""

from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.migration.disk_migration import STORAGE_MIGRATION_CAPABILITY
from pool_master.core.rules.alerts import active_alerts
from shared.alerts import catalog
from shared.xenapi.jobs import PatchJob, UpdateJob
from shared.xenapi.patching import UPDATES_MAX, PackageUpdate, PatchResponse, PatchStep
from shared.xenapi.refs import NULL
from tests.support.facts import (
    HOST,
    HOST_2,
    POOL,
    VM,
    VM_UUID,
    a_pool,
    host_uuid,
    running,
    vm_started,
)
from tests.support.jobs import end_first_job, queued_jobs
from tests.support.spec import Example, Outcome, given
from tests.support.storage import an_sr, vbd_created, vdi_created
from tests.unit.pool_master.core.maintenance.patches import (
    KERNEL,
    LIBRARY,
    encoded,
    raise_alerts,
    report,
    with_machines,
)

DAY_S: Final = 86_400
FIRST, SECOND = host_uuid(1), host_uuid(2)
UPDATE: Final = {"version": "99.0", "packages": f"debian12_amd64={'a' * 64}"}


def two_machines(*facts: ev.Event) -> Example:
    capabilities = ("hvm", STORAGE_MIGRATION_CAPABILITY)
    return with_machines(given(*a_pool(2, capabilities=capabilities), *facts))


def with_local_guest() -> Example:
    disk = (*an_sr(1, type="file"), vdi_created())
    created, *started = running(name_label="web")
    return two_machines(*disk, created, vbd_created(), *started)


def preview(example: Example, *options: object) -> Any:
    return example.answer("pool.preview_patch", FIRST, *options)


def refusal(outcome: Outcome) -> str:
    assert outcome.refusal is not None
    return " ".join(outcome.refusal.description)


def alert_texts(example: Example) -> list[str]:
    return [x.body for x in active_alerts(raise_alerts(example).pool, catalog.HOST_NEEDS_PATCHING)]


# --- reports


def test_security_updates_raise_an_alert_once_the_oldest_is_a_week_old() -> None:
    other = PackageUpdate(package="sudo", installed="1", available="2", is_security=True)
    example = report(report(two_machines(), 2, updates=(KERNEL,)), 1, updates=(LIBRARY,))
    assert alert_texts(report(example.after(6 * DAY_S), 1, updates=(LIBRARY, other))) == []
    (text,) = alert_texts(example.after(DAY_S))
    assert "libssl3, sudo" in text
    assert example.answer("host.get_patch_status", HOST)["security_updates"] == "2"
    newer = PackageUpdate(package="curl", installed="1", available="2", is_security=True)
    assert alert_texts(report(example, 1, updates=(newer,))) == []


def test_checks_that_fail_for_a_week_raise_an_alert() -> None:
    def check(example: Example, number: int, problem: str = "the mirror is gone") -> Example:
        response = PatchResponse(request=number, step=PatchStep.CHECK, problem=problem)
        return report(example, 1, response=response)

    example = check(two_machines(), 1)
    assert alert_texts(check(example.after(6 * DAY_S), 2)) == []
    (text,) = alert_texts(example.after(DAY_S))
    assert "the mirror is gone" in text
    assert alert_texts(check(example, 3, "")) == []


def test_the_reboots_of_a_run_raise_no_alert_unless_it_stops() -> None:
    example = two_machines().when_called("pool.patch").then_apply()
    assert alert_texts(report(example, 1, reboot_reasons=("a new kernel",))) == []
    assert "a new kernel" in alert_texts(end_first_job(example, PatchJob, "failed"))[0]


def test_a_machine_can_neither_flood_the_log_nor_inject_control_characters() -> None:
    example = report(two_machines(), 1, reboot_reasons=("a\x1b[2J\nb",))
    assert example.answer("host.get_patch_status", HOST)["reboot_reasons"].isprintable()
    response = encoded(response=PatchResponse(request=1))
    assert "retry later" in refusal(example.when_called("pool.report_packages", FIRST, response))
    example.when_called("pool.check_packages").then_apply()
    example.when_called("pool.report_packages", FIRST, response).then_apply()
    example.when_called("pool.report_packages", FIRST, response).then_nothing_new()
    for wrong in (encoded(updates=(LIBRARY,) * (UPDATES_MAX + 1)), "[" * 5_000, "1"):
        assert "INVALID_VALUE" in refusal(example.when_called("pool.report_packages", FIRST, wrong))


# --- runs


@pytest.mark.parametrize("method", ["pool.patch", "pool.check_packages"])
def test_no_request_is_made_while_a_machine_may_not_understand_it(method: str) -> None:
    example = two_machines()
    machines = {**example.pool.record.machines, "old": {"name": "pi"}}
    example.when_called("pool.set_machines", POOL, machines).then_apply()
    assert "pi has not reported" in refusal(example.when_called(method, [FIRST]))


def test_a_machine_that_forbids_patching_is_skipped_or_refused() -> None:
    example = report(two_machines(), 1, disabled="root forbids it")
    assert "root forbids it" in refusal(example.when_called("pool.patch", [FIRST]))
    assert "INVALID_VALUE" in refusal(example.when_called("pool.patch", ["--option=x"]))
    (job,) = queued_jobs(example.when_called("pool.patch").then_apply(), PatchJob)
    assert job.machines == SECOND


def test_a_stopped_run_resumes_with_its_machine_even_if_others_are_selected() -> None:
    example = two_machines().when_called("pool.patch").then_apply()
    (stopped,) = queued_jobs(example, PatchJob)
    example.when_called("pool.report_patch_machine", POOL, stopped.run, FIRST, "boot").then_apply()
    assert queued_jobs(end_first_job(example, PatchJob, "not back"), PatchJob) == []
    assert "has not ended" in refusal(example.when_called("pool.check_packages"))
    (job,) = queued_jobs(example.when_called("pool.patch", [SECOND]).then_apply(), PatchJob)
    assert (job.machines, job.machine, job.boot_id) == (f"{FIRST} {SECOND}", FIRST, "boot")
    late = example.when_called("pool.report_patch_machine", POOL, stopped.run, "", "")
    assert "no longer in progress" in refusal(late)


def test_runs_and_updates_exclude_each_other_but_a_check_gives_way() -> None:
    example = two_machines().when_called("pool.check_packages").then_apply()
    example.when_called("pool.set_software_update", POOL, UPDATE).then_apply()
    assert (len(queued_jobs(example, UpdateJob)), queued_jobs(example, PatchJob)) == (1, [])
    assert "has not ended" in refusal(example.when_called("pool.patch"))
    end_first_job(example, UpdateJob).when_called("pool.patch").then_apply()
    for call in (("pool.set_software_update", POOL, UPDATE), ("pool.patch",)):
        assert "has not ended" in refusal(example.when_called(*call))


def test_a_check_always_ends_and_marks_the_machines_that_were_silent() -> None:
    example = two_machines().when_called("pool.check_packages").then_apply()
    (job,) = queued_jobs(example, PatchJob)
    report(example, 2, response=PatchResponse(request=1, run=job.run))
    assert end_first_job(example, PatchJob, "timed out").pool.record.software_update == {}
    assert "has not responded" in preview(example)["obstacles"][0]
    assert example.answer("pool.preview_patch", SECOND)["obstacles"] == []


# --- previews


def test_only_an_update_that_needs_a_reboot_moves_guests() -> None:
    example = report(two_machines(*running()), 1, updates=(LIBRARY, KERNEL))
    assert [x["action"] for x in preview(example, True)["guests"]] == ["stay"]
    found = preview(example, False, "shutdown")
    assert found["reboot_reasons"] == ["linux-image-amd64 is updated"]
    assert (found["method"], found["guests"][0]["action"]) == ("migrate", "migrate")


def test_guests_with_local_disks_are_stopped_only_on_request() -> None:
    example = report(with_local_guest(), 1, updates=(KERNEL,))
    found = preview(example)
    assert (found["method"], found["guests"][0]["action"]) == ("", "blocked")
    assert found["options"]["migrate"]["error"].startswith("web: it has a disk")
    assert found["options"]["shutdown"]["downtime"] > 60
    assert preview(example, False, "shutdown")["guests"][0]["action"] == "shutdown"
    example.when_called(
        "pool.add_to_other_config", POOL, "guests-at-host-stop", "shutdown"
    ).then_apply()
    assert preview(example)["method"] == "shutdown"


def test_guests_are_not_stopped_on_a_host_that_would_stay_disabled() -> None:
    example = report(with_local_guest(), 1, updates=(KERNEL,)).and_given(ev.HostDisabled(host=HOST))
    assert preview(example, False, "shutdown")["method"] == ""


def test_a_guest_has_an_old_qemu_until_it_gets_a_new_process() -> None:
    example = report(two_machines(*running()), 1, outdated_vms=(VM_UUID,))
    assert [x["destination"] for x in preview(example)["outdated"]] == [HOST_2]
    example.and_given(ev.VmHalted(vm=VM, reason="test"), vm_started(incarnation=2))
    assert preview(example)["outdated"] == []
    local = report(with_local_guest(), 1, outdated_vms=(VM_UUID,))
    assert [x["destination"] for x in preview(local)["outdated"]] == [NULL]
