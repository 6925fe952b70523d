"""Pool updates: who may choose the packages, and the reported status."""

import pytest

from shared.xenapi.errors import OperationNotAllowed, ValueNotSupported
from shared.xenapi.jobs import UpdateJob
from tests.support.facts import POOL, a_pool
from tests.support.jobs import end_first_job, queued_jobs
from tests.support.spec import Example, given

PACKAGES = f"debian12_amd64={'ab' * 32} debian13_amd64={'cd' * 32}"
WANTED = {"version": "0.2.0", "packages": PACKAGES}


def begun() -> Example:
    return given(*a_pool(1)).when_called("pool.set_software_update", POOL, WANTED).then_apply()


def test_a_stopped_update_resumes_when_it_is_set_again() -> None:
    example = begun()
    example.when_called("pool.report_software_update", POOL, PACKAGES, "n1").then_apply()
    end_first_job(example, UpdateJob, "no room")
    assert queued_jobs(example, UpdateJob) == []
    assert example.pool.record.software_update == {**WANTED, "step": "n1", "error": "no room"}
    example.when_called("pool.set_software_update", POOL, WANTED).then_apply()
    assert example.pool.record.software_update == WANTED
    assert end_first_job(example, UpdateJob).pool.record.software_update == {}


def test_the_job_gets_the_requested_number_of_hosts() -> None:
    example = begun()
    assert [job.parallel for job in queued_jobs(example, UpdateJob)] == [1]
    example.when_called("pool.set_software_update", POOL, {**WANTED, "parallel": "16"}).then_apply()
    assert [job.parallel for job in queued_jobs(example, UpdateJob)] == [16]


def test_one_that_was_ended_or_replaced_does_not_come_back() -> None:
    example = begun()
    (first,) = queued_jobs(example, UpdateJob)
    for now in ({**WANTED, "packages": PACKAGES.split(maxsplit=1)[0]}, {}):
        example.when_called("pool.set_software_update", POOL, now).then_apply()
        late = example.when_called("pool.report_software_update", POOL, PACKAGES, "n1")
        assert isinstance(late.refusal, OperationNotAllowed)
        example.when_called("task.end_job", first.id).then_nothing_new()
        assert example.pool.record.software_update == now


@pytest.mark.parametrize(
    "wrong",
    [
        {"version": "../0.2.0"},
        {"packages": "debian12_amd64=ab"},
        {"packages": ""},
        {"step": "nothing"},
        *({"parallel": text} for text in ("0", "17", "", "2 ", "true")),
    ],
)
def test_only_packages_of_vmpool_are_taken(wrong: dict[str, str]) -> None:
    asked = given(*a_pool(1)).when_called("pool.set_software_update", POOL, {**WANTED, **wrong})
    assert isinstance(asked.refusal, ValueNotSupported)
