"""The controller merges what the state shows to be unnecessary, and gives way to other work."""

from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.recovery.restarts import decide_restarts
from pool_master.core.rules.storage.disks import backing_locations
from pool_master.core.rules.storage.merges import (
    FAILURES_TOLERATED,
    INTERRUPTIONS_TOLERATED,
    cancel_blocking_merges,
)
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.storage.coalescing import ALERT_DEPTH, decide_deep_chains
from pool_master.core.storage.live_disks import LIVE_SNAPSHOT_CAPABILITY
from shared.protocol.storage import DeleteDisk
from shared.xenapi.refs import VdiRef
from tests.support.controllers import active_alerts
from tests.support.facts import GIB, HOST, MASTER, OTHER_VM, VM, host_described, vm_started
from tests.support.merges import an_image, coalesce, next_action, report_result, running_merge
from tests.support.spec import Example
from tests.support.storage import OTHER_VBD, SR, VBD, VDI, a_disk, vbd_created

MIB: Final = 1 << 20
CLONE: Final = VdiRef("clone")


def chain(*sizes: int, is_written: bool = False) -> Example:
    """Return a halted VM whose disk is based on images of these sizes: "0" is the lowest."""
    capabilities = (LIVE_SNAPSHOT_CAPABILITY,)
    return a_disk(
        *(host_described(number, capabilities=capabilities) for number in (1, 2)),
        *(an_image(str(n), str(n - 1) if n else "", size=size) for n, size in enumerate(sizes)),
        sev.VdiRebased(vdi=VDI, parent=VdiRef(str(len(sizes) - 1)), is_found=is_written),
    )


def settle(example: Example) -> tuple[str, ...]:
    """Let all merges succeed, and return the images below the disk."""
    while coalesce(example).pool.in_flight(StorageOperationRecord):
        report_result(example)
    return backing_locations(example.pool, example.pool.vdis[VDI])


def is_idle(example: Example) -> bool:
    return not coalesce(example).pool.in_flight(StorageOperationRecord)


def alerts(example: Example, name: str) -> list[str]:
    return [alert.body for alert in active_alerts(example, name)]


def suspended() -> tuple[ev.Event, ...]:
    return vm_started(), ev.VmSuspended(vm=VM, image="memory.1")


@pytest.mark.parametrize(
    "state",
    [(), (vm_started(),), suspended(), (sev.VbdDestroyed(vbd=VBD),)],
    ids=["halted", "running", "suspended", "unattached"],
)
def test_an_existing_chain_is_repaired_down_to_the_last_base(state: tuple[ev.Event, ...]) -> None:
    example = chain(*[0] * 12, is_written=True).and_given(*state)
    assert settle(example) == ()
    assert list(example.pool.vdis) == [VDI]


def test_an_image_is_committed_although_a_snapshot_depends_on_it_too() -> None:
    example = coalesce(chain(0, 0).and_given(an_image("snapshot", "1", managed=True)))
    action = next_action(example)
    assert (action.top, action.base, len(action.siblings)) == ("1", "0", 1)
    assert settle(example) == ("0",)
    for disk in (example.pool.vdis[VDI], example.pool.vdis[VdiRef("snapshot")]):
        assert (disk.parent, disk.is_pristine) == ("0", True)


def test_an_image_that_another_disk_depends_on_is_not_written() -> None:
    assert settle(chain(0, 0).and_given(an_image(CLONE, "0", managed=True))) == ("1", "0")


def test_images_that_two_guests_have_open_are_not_merged() -> None:
    example = chain(0, 0).and_given(
        an_image(CLONE, "1", managed=True),
        vbd_created(OTHER_VBD, vm=OTHER_VM, vdi=CLONE),
        vm_started(),
        ev.VmStarted(vm=OTHER_VM, host=HOST, domid=2, incarnation=1),
    )
    assert is_idle(example)


def test_a_guest_does_not_write_an_image_that_a_halted_vm_depends_on() -> None:
    clone = an_image(CLONE, "1", managed=True), vbd_created(OTHER_VBD, vm=OTHER_VM, vdi=CLONE)
    assert is_idle(chain(0, 0).and_given(*clone, vm_started()))
    assert settle(chain(0, 0).and_given(*clone)) == ("0",), "a host merges them offline"


def test_a_live_commit_is_cancelled_when_a_halted_vm_gets_a_dependent_disk() -> None:
    example = coalesce(chain(0, 0).and_given(an_image(CLONE, "1", managed=True), vm_started()))
    assert not running_merge(coalesce(example)).is_cancelling
    example.and_given(vbd_created(OTHER_VBD, vm=OTHER_VM, vdi=CLONE))
    assert running_merge(coalesce(example)).is_cancelling


def test_an_offline_merge_copies_the_smaller_image() -> None:
    action = next_action(coalesce(chain(10 * MIB, 120 * MIB)))
    assert (action.top, action.target, action.base) == ("0", "1", "")


@pytest.mark.parametrize("has_pulled", [True, False])
def test_a_live_pull_that_was_not_logged_is_completed_after_a_snapshot(has_pulled: bool) -> None:
    example = coalesce(chain(0, is_written=True).and_given(vm_started()))
    report_result(example, "SR_BACKEND_FAILURE").and_given(
        an_image("1", "0"), sev.VdiRebased(vdi=VDI, parent=VdiRef("1"), is_found=False)
    )
    # If the guest's QEMU has closed image "0", the host refuses to commit into that image.
    for _ in range(FAILURES_TOLERATED):
        assert not next_action(coalesce(example.after(60))).is_pull
        report_result(example, "OPERATION_NOT_ALLOWED")
    pull = next_action(coalesce(example.after(60)))
    assert (pull.top, pull.target) == ("0", "1")
    if not has_pulled:
        report_result(example, "OPERATION_NOT_ALLOWED").after(60)
    assert settle(example) == (("1",) if has_pulled else ("0",))
    assert alerts(example, "DISK_MERGE_FAILED") == []


def test_a_live_commit_that_a_shutdown_hid_from_the_log_is_completed_offline() -> None:
    example = coalesce(chain(10 * MIB, 120 * MIB).and_given(vm_started()))
    report_result(example, "VM_BAD_POWER_STATE").and_given(ev.VmHalted(vm=VM, reason="shutdown"))
    # The disk's header already names image "0", so the host refuses to remove that image.
    for _ in range(FAILURES_TOLERATED):
        assert next_action(coalesce(example.after(60))).is_pull
        report_result(example, "SR_BACKEND_FAILURE")
    commit = next_action(coalesce(example.after(60)))
    assert (commit.top, commit.target) == ("1", "0")
    assert alerts(example, "DISK_MERGE_FAILED") == []


def test_a_pull_that_lacks_space_does_not_become_a_commit_that_needs_more() -> None:
    example = chain(10 * MIB, 120 * MIB)
    for _ in range(2 * FAILURES_TOLERATED):
        assert next_action(coalesce(example.after(3_600))).is_pull
        report_result(example, "SR_FULL", str(10 * MIB), "0")


@pytest.mark.parametrize(("written", "left"), [(GIB, ("0",)), (20 * GIB, ())])
def test_a_large_base_is_copied_only_if_that_may_free_enough(
    written: int, left: tuple[str, ...]
) -> None:
    grown = sev.VdiMeasured(vdi=VDI, virtual_size=GIB, physical_utilisation=written)
    assert settle(chain(100 * GIB, is_written=True).and_given(grown)) == left


@pytest.mark.parametrize(
    ("state", "call"),
    [
        ((), ("VM.start", VM, False, False)),
        ((), ("VM.snapshot", VM, "next", [])),
        ((), ("VDI.resize", VDI, str(2 * GIB))),
        ((), ("VDI.destroy", VDI)),
        ((), ("SR.scan", SR)),
        (suspended(), ("VM.resume", VM, False, True)),
        (suspended(), ("VM.snapshot", VM, "next", [])),
        ((vm_started(),), ("VM.snapshot", VM, "next", [])),
    ],
)
def test_a_call_cancels_the_merge_and_runs_only_after_its_host_has_stopped(
    state: tuple[ev.Event, ...], call: tuple[Any, ...]
) -> None:
    example = coalesce(chain(0, 0, 0).and_given(*state))
    refusal = example.when_called(*call).refusal
    assert refusal is not None
    assert refusal.retry_timeout_s, "the API retries the call"
    example.record(cancel_blocking_merges(example.pool, refusal), MASTER)
    assert running_merge(example).is_cancelling
    assert example.when_called(*call).refusal is not None

    assert is_idle(report_result(example, "TASK_CANCELLED")), (
        "no other merge gets ahead of the call"
    )
    example.when_called(*call).then_apply()


def test_merging_resumes_as_soon_as_the_deletion_that_interrupted_it_is_done() -> None:
    example = coalesce(chain(0, 0).and_given(an_image(CLONE, "1", managed=True)))
    report_result(
        report_result(example, "TASK_CANCELLED").when_called("VDI.destroy", CLONE).then_apply()
    )
    assert not is_idle(example)


def test_a_merge_does_not_hide_where_a_vm_can_start() -> None:
    example = coalesce(chain(0, 0))
    assert len(example.answer("VM.get_possible_hosts", VM)) == 2
    example.answer("VM.assert_can_boot_here", VM, HOST)


def test_a_scheduled_start_waits_until_the_host_of_the_merge_is_declared_lost() -> None:
    example = coalesce(chain(0, 0)).and_given(
        ev.VmRestartScheduled(vm=VM, cause=RestartCause.SCHEDULE, is_unconditional=True)
    )

    def starts() -> bool:
        events = decide_restarts(example.pool, example.next_context("restarts"))
        return any(isinstance(event, ev.OperationAccepted) for event in events)

    assert running_merge(coalesce(example)).is_cancelling
    assert not starts()
    example.when_lost(running_merge(example).host).then_apply()
    assert is_idle(example.after(1))
    assert starts()


def test_a_restart_that_waits_for_the_disk_of_a_running_guest_does_not_block_merges() -> None:
    example = chain(0, 0).and_given(
        vm_started(),
        vbd_created(OTHER_VBD, vm=OTHER_VM),
        ev.VmRestartScheduled(vm=OTHER_VM, cause=RestartCause.SCHEDULE, is_unconditional=True),
    )
    assert not is_idle(example)
    assert not running_merge(coalesce(example)).is_cancelling
    example.and_given(ev.VmHalted(vm=VM, reason="shutdown"))
    assert running_merge(coalesce(example)).is_cancelling


def test_a_failing_merge_is_retried_with_backoff_and_raises_one_alert() -> None:
    example = chain(0, 0)
    for delay_s in (0.5, 10, 20, 40):
        report_result(coalesce(example), "SR_BACKEND_FAILURE", "", "", "Input/output error")
        assert is_idle(example.after(delay_s - 0.25))
        example.after(0.25)
    (alert,) = alerts(example, "DISK_MERGE_FAILED")
    assert "failed 4 times: SR_BACKEND_FAILURE Input/output error" in alert
    assert settle(example) == ("0",)
    assert not alerts(example, "DISK_MERGE_FAILED")


def test_a_merge_that_is_always_interrupted_raises_an_alert() -> None:
    example = chain(0, 0)
    for _ in range(INTERRUPTIONS_TOLERATED + 1):
        assert not alerts(example, "DISK_MERGE_FAILED")
        report_result(coalesce(example.after(1)), "TASK_CANCELLED")
    assert alerts(example, "DISK_MERGE_FAILED")


def test_a_merge_waits_for_space_while_smaller_ones_go_ahead() -> None:
    def used(mib: int) -> ev.Event:
        return sev.SrMeasured(sr=SR, physical_size=GIB, physical_utilisation=mib * MIB)

    example = coalesce(chain(500 * MIB, 120 * MIB, MIB).and_given(used(956)))
    report_result(example, "SR_FULL", str(120 * MIB), str(60 * MIB))
    (alert,) = alerts(example, "DISK_MERGE_FAILED")
    assert all(part in alert for part in ("merge", "120", "60"))
    assert next_action(coalesce(example)).top == "2"
    report_result(report_result(example))
    assert is_idle(example)
    assert alerts(example, "DISK_MERGE_FAILED")

    assert settle(example.and_given(used(800))) == ("0",)


@pytest.mark.parametrize("state", [(), (vm_started(),)], ids=["halted", "running"])
def test_a_pull_that_lacks_space_is_replaced_by_an_overlay_and_a_commit(
    state: tuple[ev.Event, ...],
) -> None:
    written = sev.VdiMeasured(vdi=VDI, virtual_size=GIB, physical_utilisation=20 * GIB)
    example = coalesce(chain(100 * GIB, is_written=True).and_given(written, *state))
    report_result(example, "SR_FULL", str(80 * GIB), str(GIB))
    targets = []
    while coalesce(example).pool.in_flight(StorageOperationRecord):
        targets.append(getattr(next_action(example), "target", ""))
        report_result(example)
    assert [target for target in targets if target] == ["0"]
    assert sorted(example.pool.vdis) == sorted([VDI, "0"])
    assert not alerts(example, "DISK_MERGE_FAILED")


def test_an_overlay_is_tried_once_for_each_pull_that_lacks_space() -> None:
    example = report_result(coalesce(chain(GIB, is_written=True)), "SR_FULL", str(GIB), "0")
    report_result(coalesce(example), "SR_FULL", str(MIB), "0")
    assert is_idle(example)
    assert alerts(example, "DISK_MERGE_FAILED")


def test_a_merged_image_that_could_not_be_deleted_is_deleted_later() -> None:
    example = report_result(coalesce(chain(0, 0)))
    assert isinstance(next_action(example), DeleteDisk)
    report_result(example, "SR_BACKEND_FAILURE", "", "", "Stale file handle")
    assert settle(example.after(1)) == ("0",)
    assert "1" not in example.pool.vdis


def test_a_deep_chain_raises_one_alert_until_it_is_short_again() -> None:
    def measure(example: Example) -> list[str]:
        example.record(decide_deep_chains(example.pool, example.next_context("depth")), MASTER)
        return alerts(example, "DISK_CHAIN_TOO_DEEP")

    assert not measure(chain(*[0] * (ALERT_DEPTH - 2)))
    example = chain(*[0] * (ALERT_DEPTH - 1))
    assert len(measure(example)) == len(measure(example)) == 1
    settle(example)
    assert not measure(example)
