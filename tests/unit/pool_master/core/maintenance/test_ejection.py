"""Removing machines from the pool: preconditions, responsibility and status."""

import pytest

from pool_master.core.explain.host_reasons import host_reasons
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import HostBecameUnreachable
from pool_master.core.maintenance.ejection import decide_unstarted_ejections
from pool_master.core.rules.allowed.host_operations import UNREACHABLE
from pool_master.core.state.ejection import KEY_REVOCATION_PROGRESS
from shared.xenapi.enums import TaskStatus
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.jobs import RemovalJob, UpdateJob
from shared.xenapi.refs import NULL_HOST, SrRef, derive_ref
from tests.support.facts import HOST, HOST_2, POOL, VM, a_pool, host_uuid, running, task
from tests.support.jobs import end_first_job, queued_jobs
from tests.support.spec import Example, given
from tests.support.storage import an_sr, vdi_created

MACHINE = {host_uuid(1): {"name": "n1", "needed": ""}}


def joined(machines: dict[str, dict[str, str]] = MACHINE) -> Example:
    """A pool of which the leader's machine has said which machines it can remove."""
    example = given(*a_pool(2)).when_called("pool.set_machines", POOL, machines).then_apply()
    return example.skip_commands(0)


def test_a_removal_is_queued_and_its_task_ends_with_the_job() -> None:
    example = joined().when_called("pool.eject", HOST).then_apply()
    (asked,) = queued_jobs(example, RemovalJob)
    assert (asked.machine, asked.machine_name, asked.is_cancelling) == (host_uuid(1), "n1", False)
    example.when_called("pool.report_ejection", asked.task, 0.5, "the VMs leave n1").then_apply()
    shown = example.pool.tasks[task(1)]
    assert (shown.progress, shown.name_description) == (0.5, "the VMs leave n1")
    assert shown.resident_on == HOST
    assert any(
        "the VMs leave n1" in each.advice for each in host_reasons(example.pool, example.host())
    )

    example.record([ev.HostDeclaredDead(host=HOST, evidence="no lease since 10 s")])
    told = [alert.name for alert in example.pool.alerts.values()]
    assert told == ["HOST_STOPPED"], "nobody need look why"
    example.record([ev.HostForgotten(host=HOST)])
    assert example.pool.tasks[task(1)].resident_on == NULL_HOST
    assert len(queued_jobs(example, RemovalJob)) == 1, "its place as master is not taken yet"
    end_first_job(example, RemovalJob)
    assert example.pool.tasks[task(1)].status is TaskStatus.SUCCESS
    assert queued_jobs(example, RemovalJob) == []


def test_the_job_worker_decides_whether_a_cancellation_is_too_late() -> None:
    example = joined().when_called("pool.eject", HOST).then_apply()
    example.when_called("task.cancel", task(1)).then_apply()
    (asked,) = queued_jobs(example, RemovalJob)
    assert asked.is_cancelling
    end_first_job(example, RemovalJob, "it is cancelled", "TASK_CANCELLED", task(1))
    assert example.pool.tasks[task(1)].status is TaskStatus.CANCELLED


def test_only_the_machine_service_reports_the_progress_of_a_removal() -> None:
    """From some point on its host gets no lease, and would end its guests."""
    example = joined().when_called("pool.eject", HOST).then_apply()
    example.when_called("task.set_progress", task(1), 0.9).then_refused(
        "OPERATION_NOT_ALLOWED",
        "a host's lease depends on this task's progress; use pool.report_ejection",
    )


def test_a_host_that_leaves_takes_no_vms_unless_its_removal_has_failed() -> None:
    example = joined().when_called("pool.eject", HOST).then_apply()
    example.record([ev.HostDisabled(host=HOST)])
    example.when_called("host.enable", HOST).then_refused(
        "OTHER_OPERATION_IN_PROGRESS", "host", HOST, "eject", task(1)
    )
    assert "enable" not in example.answer("host.get_allowed_operations", HOST)
    assert not any(
        "Enable it" in each.advice for each in host_reasons(example.pool, example.host())
    )
    end_first_job(example, RemovalJob, "n2 does not respond", "HOST_OFFLINE")
    assert example.pool.hosts[HOST].enabled


@pytest.mark.parametrize(
    ("was_enabled", "progress"), [(False, 0.0), (True, KEY_REVOCATION_PROGRESS)]
)
def test_a_removal_that_fails_enables_no_host_that_was_disabled_or_has_lost_its_keys(
    progress: float, *, was_enabled: bool
) -> None:
    example = joined() if was_enabled else joined().and_given(ev.HostDisabled(host=HOST))
    example.when_called("pool.eject", HOST).then_apply().record([ev.HostDisabled(host=HOST)])
    (asked,) = queued_jobs(example, RemovalJob)
    example.when_called("pool.report_ejection", asked.task, progress, "it leaves").then_apply()
    end_first_job(example, RemovalJob, "it takes too long")
    assert not example.pool.hosts[HOST].enabled


def test_a_removal_that_never_starts_fails_with_the_reason() -> None:
    example = joined().when_called("pool.eject", HOST).then_apply()

    def minutes_later(minutes: int) -> list[ev.Event]:
        example.after(60.0 * minutes).record([ev.HostDisabled(host=HOST_2)])
        return decide_unstarted_ejections(example.pool)

    assert minutes_later(1) == []
    (end,) = minutes_later(5)
    assert isinstance(end, ev.TaskFailed)
    example.when_called("pool.report_ejection", task(1), 0.0, "the VMs leave n1").then_apply()
    assert minutes_later(5) == [], "it may take hours"


@pytest.mark.parametrize(
    ("machines", "why"),
    [
        ({}, "did not join with a token"),
        ({host_uuid(1): {"name": "n1", "needed": "n1 has the only copy"}}, "n1 has the only copy"),
    ],
)
def test_what_cannot_leave_is_refused_with_the_reason(
    machines: dict[str, dict[str, str]], why: str
) -> None:
    asked = joined(machines).when_called("pool.eject", HOST)
    assert isinstance(asked.refusal, OperationNotAllowed)
    assert why in asked.refusal.description[1]


def test_the_next_machine_leaves_after_the_first_as_the_pool_may_need_it_then() -> None:
    machines = {host_uuid(x): {"name": f"n{x}", "needed": ""} for x in (1, 2)}
    example = joined(machines).when_called("pool.eject", HOST).then_apply()
    example.when_called("pool.eject", HOST_2).then_refused(
        "OTHER_OPERATION_IN_PROGRESS", "pool", POOL, "eject", task(1)
    )
    end_first_job(example, RemovalJob)
    example.when_called("pool.eject", HOST_2).then_apply()


def test_machines_are_not_updated_while_one_leaves_nor_the_other_way_round() -> None:
    update = {"version": "0.2.0", "packages": f"debian12_amd64={'ab' * 32}"}
    example = joined().when_called("pool.set_software_update", POOL, update).then_apply()
    refused = example.when_called("pool.eject", HOST)
    assert isinstance(refused.refusal, OperationNotAllowed)
    end_first_job(example, UpdateJob, "n1 does not respond")
    example.when_called("pool.eject", HOST).then_apply()
    refused = example.when_called("pool.set_software_update", POOL, update)
    assert isinstance(refused.refusal, OperationNotAllowed)
    example.when_called("pool.set_software_update", POOL, {}).then_apply()


def test_a_machine_leaves_once_and_only_if_its_vms_have_somewhere_to_go() -> None:
    example = joined().when_called("pool.eject", HOST).then_apply()
    example.when_called("pool.eject", HOST).then_refused(
        "OTHER_OPERATION_IN_PROGRESS", "pool", POOL, "eject", task(1)
    )
    alone = (
        given(*a_pool(1), *running()).when_called("pool.set_machines", POOL, MACHINE).then_apply()
    )
    alone.when_called("pool.eject", HOST).then_refused("NO_HOSTS_AVAILABLE", VM)


def test_an_unreachable_host_must_be_declared_dead_first() -> None:
    example = joined().and_given(HostBecameUnreachable(host=HOST, evidence="no lease since 10.0 s"))
    example.when_called("pool.eject", HOST).then_refused("HOST_IS_LIVE", HOST, UNREACHABLE)
    example.and_given(ev.HostDeclaredDead(host=HOST, evidence="confirmed by an operator"))
    example.when_called("pool.eject", HOST).then_apply()


def test_a_machine_without_guests_leaves_by_its_uuid() -> None:
    example = joined({"voter": {"name": "n3", "needed": ""}, **MACHINE})
    asked = example.when_called("pool.eject_machine", host_uuid(1))
    assert isinstance(asked.refusal, OperationNotAllowed), "it is a host"
    example.when_called("pool.eject_machine", "voter").then_apply()
    assert [each.machine_name for each in queued_jobs(example, RemovalJob)] == ["n3"]


def test_a_hosts_own_storage_leaves_with_it_only_if_that_is_empty() -> None:
    kept, shared = (SrRef(derive_ref(name, "SR")) for name in ("kept", "shared"))
    srs = [*an_sr(1), *an_sr(1, sr=kept), vdi_created(sr=kept), *an_sr(1, 2, sr=shared)]
    example = given(*a_pool(2), *srs)
    example.when_lost().then_apply()
    example.when_called("host.destroy", HOST).then_apply()
    assert [*example.pool.srs] == [kept, shared]


def test_a_machine_without_a_name_is_refused() -> None:
    given(*a_pool(1)).when_called("pool.set_machines", POOL, {"id": {"needed": ""}}).then_refused(
        "INVALID_VALUE", "value", "the machine id has no name"
    )
