"""Complete replicas from other pools are retained as long as this pool decides.

The replicating account gets VMs only by requesting them from this pool.
"""

from datetime import timedelta
from typing import Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.subject_events import SubjectCreated
from pool_master.core.protection.host_replication.controller import decide_replication
from pool_master.core.protection.site_replication.primary_site import SWITCHOVER_REQUEST_TIMEOUT
from pool_master.core.protection.site_replication.recovery_site import (
    complete_replicas,
    decide_replica_retention,
)
from pool_master.core.state.alert import AlertRaised
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.subject import SubjectConfig
from shared.settings.definitions import SITE_HANDOVER, SITE_REPLICA_RETENTION
from shared.xenapi.enums import Role
from shared.xenapi.jobs import JobStatus, SiteReplicationJob
from shared.xenapi.refs import SubjectRef
from tests.support.facts import GIB, VM, a_pool, vm_created, vm_started
from tests.support.jobs import end_first_job, queued_jobs
from tests.support.spec import Example, given
from tests.support.storage import (
    SR,
    disk_observation,
    host_succeeded,
    record,
    vbd_created,
    vdi_created,
)
from tests.unit.pool_master.core.protection.site_replication.replicas import (
    HOURS,
    UUID,
    a_replica,
    completed,
    kept,
    original,
    pruned,
    replica_of,
    setting,
)

DISKS: Final = {
    "0": {"name": "root", "size": str(GIB), "type": "system", "bootable": "true"},
    "1": {"name": "data", "size": str(2 * GIB), "type": "user", "bootable": "false"},
}


def test_the_primary_site_sets_retention_but_the_minimum_period_applies() -> None:
    example = a_replica(setting(SITE_REPLICA_RETENTION.key, "14"))
    for number in range(3):
        example = completed(example, number).after(HOURS)
        assert decide_replica_retention(example.pool, example.next_context("prune")) == []
    example = pruned(example.after(11 * HOURS))
    assert kept(example) == [original(2), original(1)]
    example = pruned(example.after(365 * 24 * HOURS))
    assert kept(example) == [original(2)], "the last one stays for ever"


def test_an_accounts_minimum_retention_overrides_the_pool_wide_setting() -> None:
    config = SubjectConfig(
        subject_identifier="home", other_config={SITE_REPLICA_RETENTION.key: "2"}
    )
    account = SubjectCreated(
        subject=SubjectRef("home"), uuid=UUID, config=config, roles=(Role.REPLICATOR,)
    )
    example = a_replica(setting(SITE_REPLICA_RETENTION.key, "99"), account)
    for number in range(2):
        example = completed(example, number)
    assert len(kept(pruned(example.after(HOURS)))) == 2
    example.and_given(setting(SITE_REPLICA_RETENTION.key, "0"))
    assert len(kept(pruned(example.after(2 * HOURS)))) == 1


def test_the_disks_of_an_old_replica_are_deleted_with_it() -> None:
    example = a_replica()
    example = example.and_given(*a_disk_of(example))
    disk = example.pool.vbds[next(iter(example.pool.vbds))].config.VDI
    for number in range(2):
        example = completed(example, number)
        example = host_succeeded(
            example, example._commands, disk_observation("x", GIB)
        ).then_apply()
    _, old = complete_replicas(example.pool, example.pool.vms[replica_of(example)])
    example = pruned(example)
    assert len(kept(example)) == 1, "half of one is none"
    context = example.next_context("copies")
    example = example.and_given(*decide_replication(example.pool, context))
    (deleting,) = example.pool.in_flight(StorageOperationRecord).values()
    assert deleting.vdi != disk
    assert old.ref in example.pool.vms


def a_disk_of(example: Example) -> list[ev.Event]:
    """A disk that the replica has."""
    return [vdi_created(), vbd_created(vm=replica_of(example))]


def test_a_replica_completes_once_and_cannot_be_backdated() -> None:
    example = a_replica(keep=(9,)).after(HOURS)
    now = example.next_context("").now
    example = completed(example, 1, snapshot_time=now)
    asked = ("VM.complete_replica", replica_of(example), original(1), now)
    example.when_called(*asked).then_nothing_new()
    for number, moment in ((2, now - timedelta(days=9)), (3, now + timedelta(days=9))):
        example = completed(example, number, snapshot_time=moment)
    found = complete_replicas(example.pool, example.pool.vms[replica_of(example)])
    moments = [record(example, "VM", each.ref)["held_replica"]["snapshot_time"] for each in found]
    assert moments == [f"{now:%Y-%m-%dT%H:%M:%SZ}"] * 3


def test_a_replica_gets_the_disks_of_its_original() -> None:
    example = a_replica()
    vm = replica_of(example)
    example = example.when_called("VM.set_replica_disks", vm, DISKS).then_apply()
    example = host_succeeded(
        example, example._commands, disk_observation("a", GIB), disk_observation("b", 2 * GIB)
    ).then_apply()
    devices = [record(example, "VBD", x) for x in record(example, "VM", vm)["VBDs"]]
    disks = [record(example, "VDI", x["VDI"]) for x in devices]
    assert [(x["name_label"], x["virtual_size"]) for x in disks] == [
        ("root", GIB),
        ("data", 2 * GIB),
    ]
    example.when_called("VM.set_replica_disks", vm, DISKS).then_nothing_new()
    for device in DISKS:
        example.when_called("VM.set_resume_point", vm, device, UUID).then_apply()
    example.when_called("VM.set_replica_disks", vm, {"0": DISKS["0"]}).then_apply()
    assert len(record(example, "VM", vm)["VBDs"]) == 1
    assert example.answer("VM.get_resume_points", vm) == {"0": {"base": UUID}}


def test_only_replicas_get_disks_and_become_complete() -> None:
    example = given(*a_pool(1), vm_created())
    now = example.next_context("").now
    for method, *values in (("VM.set_replica_disks", DISKS), ("VM.complete_replica", UUID, now)):
        refusal = example.when_called(str(method), VM, *values).refusal
        assert refusal is not None
        assert refusal.code == "OPERATION_NOT_ALLOWED"


def test_blocked_operations_also_apply_to_a_replica() -> None:
    blocked = dict.fromkeys(("reverting", "snapshot"), "mine")
    example = a_replica()
    vm, now = replica_of(example), example.next_context("").now
    example = example.when_called("VM.set_blocked_operations", vm, blocked).then_apply()
    for method, *values in (("VM.set_replica_disks", DISKS), ("VM.complete_replica", UUID, now)):
        refusal = example.when_called(str(method), vm, *values).refusal
        assert refusal is not None
        assert refusal.code == "OPERATION_BLOCKED"


def test_a_full_sr_refuses_replicas_deletes_none_and_alerts_daily() -> None:
    example = a_replica(setting(SITE_REPLICA_RETENTION.key, "48"))
    example = example.and_given(*a_disk_of(example))
    full = sev.SrMeasured(sr=SR, physical_size=100 * GIB, physical_utilisation=91 * GIB)
    example = example.and_given(full)
    for asked in (
        ("VM.set_replica_disks", DISKS),
        ("VM.complete_replica", original(1), "20260101T00:00:00Z"),
    ):
        method, *values = asked
        refusal = example.when_called(method, replica_of(example), *values).refusal
        assert refusal is not None
        assert "less than a tenth of its capacity" in refusal.parameters[0]
    for after_s, told in ((0.0, 1), (HOURS, 0), (24 * HOURS, 1)):
        events = decide_replica_retention(
            example.after(after_s).pool, example.next_context("prune")
        )
        assert [x.name for x in events if isinstance(x, AlertRaised)] == [
            "SITE_REPLICAS_REFUSED"
        ] * told
        example = example.and_given(*events)


def test_no_replica_is_taken_inside_a_reserve_that_exceeds_a_tenth() -> None:
    measured = sev.SrMeasured(sr=SR, physical_size=100 * GIB, physical_utilisation=80 * GIB)
    example = a_replica().and_given(measured)
    example = example.when_called("SR.set_space_reserve", SR, 30 * GIB).then_apply()
    refusal = example.when_called("VM.set_replica_disks", replica_of(example), DISKS).refusal
    assert refusal is not None
    assert "20 GiB free, 30 GiB reserved" in refusal.parameters[0]


# --- a VM that another pool asks for


def a_replicated_vm(*more: ev.Event) -> Example:
    order = ("VM.replicate_to_pool", VM, "attic", 900, [1])
    return given(*a_pool(1), vm_created(), *more).when_called(*order).then_apply()


def work(example: Example) -> SiteReplicationJob:
    (found,) = queued_jobs(example, SiteReplicationJob)
    return found


def test_a_switchover_request_lasts_while_it_is_renewed() -> None:
    example = a_replicated_vm(*[vm_started()])
    assert not work(example).is_awaited
    outcome = example.when_called("VM.switch_over", VM)
    assert [x.name for x in outcome.events if isinstance(x, AlertRaised)] == ["VM_SWITCHED_OVER"]
    example = outcome.then_apply()
    until = example.answer("VM.get_site_replication", VM)["handover_until"]
    example.when_called("VM.switch_over", VM).then_nothing_new()
    outcome = example.after(SWITCHOVER_REQUEST_TIMEOUT.total_seconds() * 0.8).when_called(
        "VM.switch_over", VM
    )
    assert not [x for x in outcome.events if isinstance(x, AlertRaised)], "it is the same wish"
    example = outcome.then_apply()
    assert example.answer("VM.get_site_replication", VM)["handover_until"] > until
    assert work(example).is_awaited
    example = end_first_job(example, SiteReplicationJob, "it does not shut down")
    assert not work(example).is_awaited


def test_a_halted_vm_that_was_copied_completely_can_be_handed_over() -> None:
    example = a_replicated_vm()
    told = ("", "", example.next_context("copy").now, 4096, work(example).halted_incarnation)
    example = example.when_called("VM.report_site_replica", VM, *told).then_apply()
    assert queued_jobs(example, SiteReplicationJob) == []
    example = example.when_called("VM.switch_over", VM, True).then_apply()
    assert (work(example).status, work(example).is_running_remotely) == (JobStatus.RUNNING, True)
    example.after(SWITCHOVER_REQUEST_TIMEOUT.total_seconds() + 1)
    assert work(example).status is JobStatus.SCHEDULED, "no replica is due"


@pytest.mark.parametrize("is_forbidden", [True, False])
def test_a_switchover_is_refused_if_forbidden_or_the_vm_is_not_replicated(
    *, is_forbidden: bool
) -> None:
    forbidden = setting(SITE_HANDOVER.key, "refused")
    example = a_replicated_vm(forbidden) if is_forbidden else given(*a_pool(1), vm_created())
    refusal = example.when_called("VM.switch_over", VM).refusal
    assert refusal is not None
    assert refusal.code == "OPERATION_NOT_ALLOWED"


def test_a_completed_switchover_is_not_requested_again() -> None:
    example = a_replica()
    example.when_called("VM.switch_over", replica_of(example)).then_nothing_new()


def test_a_replica_has_the_quiescence_of_its_original() -> None:
    example = a_replica()
    vm, now = replica_of(example), example.next_context("").now
    example.when_called("VM.complete_replica", vm, original(1), now, "failed").then_apply()
    (replica,) = complete_replicas(example.pool, example.pool.vms[vm])
    assert replica.snapshot_quiescence == "failed"


def test_a_slower_failover_does_not_revert_a_vm_that_has_started() -> None:
    example = completed(a_replica(), 1)
    vm = replica_of(example)
    (replica,) = complete_replicas(example.pool, example.pool.vms[vm])
    example = example.when_called("VM.revert", replica.ref).then_apply()
    example = example.when_called("VM.promote_replica", vm).then_apply()
    example = example.when_called("VM.revert", replica.ref).then_apply()
    assert "start" in record(example, "VM", vm)["allowed_operations"], "a halted VM may revert"

    example.and_given(vm_started(vm, incarnation=example.pool.vms[vm].incarnation + 1))
    refusal = example.when_called("VM.revert", replica.ref).refusal
    assert refusal is not None
    assert "shut the VM down first" in refusal.parameters[0]
