"""The controller merges what the state shows to be unnecessary, and gives way to other work."""

from datetime import timedelta
from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.evacuation_events import EvacuationAccepted
from pool_master.core.log.ha_events import HostBecameUnreachable
from pool_master.core.log.halt_causes import HaltCause
from pool_master.core.reconciler.storage.scans import decide_scans
from pool_master.core.recovery.restarts import decide_restarts
from pool_master.core.rules.storage.disks import LAYERS_MAX, backing_locations
from pool_master.core.rules.storage.merges import (
    FAILURES_TOLERATED,
    INTERRUPTIONS_TOLERATED,
    OVERLAY_BYTES_MIN,
    RETRY_DELAY_MAX,
    SMALL_IMAGE_BYTES,
    cancel_blocking_merges,
    cancel_merge,
    failure_text,
    is_retry_due,
    needs_overlay,
    plan_merge,
    updated_retry_state,
)
from pool_master.core.rules.storage.pull_crash import DEPTH_MAX
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state.protection.host_replication import IdleReplication
from pool_master.core.state.storage import MergeRetry, StorageOperationRecord
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage import coalescing
from pool_master.core.storage.coalescing import (
    ALERT_DEPTH,
    OFFLINE_DELAY_S,
    REPLICA_ALERT_DEPTH,
    URGENT_IMAGES,
    decide_deep_chains,
    has_pending_merges,
    prepare_deep_chains,
)
from pool_master.core.storage.live_disks import LIVE_SNAPSHOT_CAPABILITY
from shared.backup.managed_state import HeldReplica
from shared.hardware.host_conditions import Dependency
from shared.protocol.codec import EPOCH, datetime_from_us
from shared.protocol.messages import CommandSucceeded
from shared.protocol.storage import UNKNOWN_CHILD_ADVICE, DeleteDisk, DiskObservation
from shared.xenapi.enums import HostOperation, OnBoot, VbdMode, VmOperation
from shared.xenapi.errors import SrFull
from shared.xenapi.refs import NULL_VDI, TaskRef, VdiRef, VmRef
from tests.support.controllers import active_alerts
from tests.support.facts import (
    GIB,
    HOST,
    MASTER,
    OTHER_VM,
    POOL,
    VM,
    VM_UUID,
    condition_began,
    host_described,
    host_ref,
    operation_accepted,
    vm_started,
)
from tests.support.merges import an_image, coalesce, next_action, report_result, running_merge
from tests.support.spec import Example
from tests.support.storage import (
    OTHER_VBD,
    OTHER_VDI,
    SR,
    SR_UUID,
    VBD,
    VDI,
    a_disk,
    pbd_ref,
    storage_observation,
    vbd_created,
    vdi_created,
)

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


@pytest.mark.parametrize("is_running", [False, True])
def test_without_live_pulls_a_running_guest_keeps_one_backing_image(is_running: bool) -> None:
    example = chain(0, 0, 0, is_written=True).and_given(*[vm_started()] * is_running)
    example.when_called("pool.add_to_other_config", POOL, "live-pull", "off").then_apply()
    assert settle(example) == ("0",) * is_running


def running_on(version: str, example: Example, *, used_gib: int = 0) -> Example:
    host = host_described(1, capabilities=(LIVE_SNAPSHOT_CAPABILITY,))
    space = sev.SrMeasured(sr=SR, physical_size=100 * GIB, physical_utilisation=used_gib * GIB)
    host = with_changes(host, software_version={"hypervisor": version})
    return example.and_given(host, space, vm_started())


@pytest.mark.parametrize(
    ("version", "used_gib", "remaining", "warnings"),
    [
        ("7.2.22", 78, ("0",), 0),
        ("7.2.22", 80, (), 1),
        ("10.0.10", 0, (), 0),
        ("10.0.10", 90, (), 0),
    ],
)
def test_a_qemu_that_can_crash_pulls_only_before_its_sr_fills_up(
    version: str, used_gib: int, remaining: tuple[str, ...], warnings: int
) -> None:
    example = running_on(version, chain(GIB, 0, is_written=True), used_gib=used_gib)
    assert settle(example) == remaining
    assert sum(x.name == "DISK_MERGE_RISKY" for x in example.pool.alerts.values()) == warnings


@pytest.mark.parametrize(
    ("images", "remaining"), [(DEPTH_MAX - 2,) * 2, (DEPTH_MAX - 1, DEPTH_MAX - 2)]
)
def test_a_qemu_that_can_crash_pulls_before_its_chain_is_too_deep(
    images: int, remaining: int
) -> None:
    snapshots = (an_image(f"snapshot{n}", str(n), managed=True) for n in range(images - 1))
    example = running_on("7.2.22", chain(*[0] * images, is_written=True).and_given(*snapshots))
    assert len(settle(example)) == remaining < ALERT_DEPTH - 1


@pytest.mark.parametrize("pull", ["none", "running", "failed"])
@pytest.mark.parametrize("version", ["7.2.22", "10.0.10"])
def test_a_crash_during_a_pull_names_the_bug_of_an_old_qemu(version: str, pull: str) -> None:
    host = host_described(1, capabilities=(LIVE_SNAPSHOT_CAPABILITY,))
    host = with_changes(host, software_version={"hypervisor": version})
    example = chain(0, is_written=True).and_given(host, vm_started())
    example.when_called("pool.add_to_other_config", POOL, "live-pull", "on").then_apply()
    if pull != "none":
        coalesce(example)
    if pull == "failed":
        report_result(example, "INTERNAL_ERROR", "QEMU has exited")
    example.and_given(ev.VmHalted(vm=VM, reason="it crashed", cause=HaltCause.CRASHED))
    (body,) = alerts(example, "VM_CRASHED")
    assert ("Debian 13" in body) is (version == "7.2.22" and pull != "none")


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


@pytest.mark.parametrize("is_unknown", [True, False])
def test_a_merge_that_finds_an_unknown_image_is_followed_by_a_scan(is_unknown: bool) -> None:
    why = f"x also depends on 1; {UNKNOWN_CHILD_ADVICE}" if is_unknown else "Input/output error"
    example = report_result(coalesce(chain(0, 0)), "SR_BACKEND_FAILURE", "", "", why).after(1)
    assert bool(decide_scans(example.pool, example.next_context("scans"))) is is_unknown
    assert is_idle(example) is is_unknown


@pytest.mark.parametrize("is_new", [True, False])
def test_the_alert_ends_when_a_found_image_makes_the_merge_unnecessary(is_new: bool) -> None:
    example = chain(0, 0)
    for _ in range(FAILURES_TOLERATED + 1):
        report_result(coalesce(example), "SR_BACKEND_FAILURE", "", "", "Input/output error")
        example.after(RETRY_DELAY_MAX.total_seconds())
    assert alerts(example, "DISK_MERGE_FAILED")
    example.and_given(
        with_changes(an_image("found", "0" if is_new else "", managed=True), is_found=True)
    )
    if not is_new:
        example.and_given(sev.VdiRebased(vdi=VdiRef("found"), parent=VdiRef("0"), is_found=True))
    assert not alerts(example, "DISK_MERGE_FAILED")


def test_a_merge_that_is_always_interrupted_raises_an_alert() -> None:
    example = chain(0, 0)
    for _ in range(INTERRUPTIONS_TOLERATED + 1):
        assert not alerts(example, "DISK_MERGE_FAILED")
        report_result(coalesce(example.after(1)), "TASK_CANCELLED")
    (alert,) = alerts(example, "DISK_MERGE_FAILED")
    assert f"interrupted {INTERRUPTIONS_TOLERATED + 1} times" in alert


def test_a_merge_waits_for_space_while_smaller_ones_go_ahead() -> None:
    def used(mib: int) -> ev.Event:
        return sev.SrMeasured(sr=SR, physical_size=GIB, physical_utilisation=mib * MIB)

    example = coalesce(chain(500 * MIB, 120 * MIB, MIB).and_given(used(956)))
    report_result(example, "SR_FULL", str(120 * MIB), str(60 * MIB))
    (alert,) = alerts(example, "DISK_MERGE_FAILED")
    assert "needs 120 MiB, but only 60 MiB are available" in alert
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


def edit(example: Example, image: str, **changes: Any) -> Example:
    """Change an image's record directly, for states that take many steps to reach."""
    example.pool.put(with_changes(example.pool.vdis[VdiRef(image)], **changes))
    return example


def edit_vm(example: Example, vm: VmRef, **changes: Any) -> Example:
    example.pool.put(with_changes(example.pool.vms[vm], **changes))
    return example


def with_unknown_child(example: Example, image: str) -> Example:
    example.pool.put(with_changes(example.pool.pbds[pbd_ref(2)], maybe_built_on=(image,)))
    return example


def evacuation(number: int) -> ev.Event:
    name, host = f"evacuation {number}", host_ref(number)
    return EvacuationAccepted(
        task=TaskRef(name), task_uuid=name, name_label=name, host=host, batch_size=1
    )


def more_chains(example: Example, count: int) -> Example:
    """Add unattached disks that each have one unnecessary image."""
    for name in (f"disk{number}" for number in range(count)):
        images = an_image(f"{name}.0"), an_image(f"{name}.1", f"{name}.0")
        example.and_given(*images, an_image(name, f"{name}.1", managed=True))
    return example


def merge_hosts(example: Example) -> list[int]:
    merges = coalesce(example).pool.in_flight(StorageOperationRecord).values()
    return sorted(1 if merge.host == HOST else 2 for merge in merges)


@pytest.mark.parametrize("is_live", [False, True])
def test_the_command_names_the_chain_and_for_a_live_merge_the_guest(is_live: bool) -> None:
    example = chain(0, 0, 0).and_given(
        an_image("a", "2", managed=True), an_image("b", "0", managed=True)
    )
    example.and_given(an_image("z", "2", managed=True), *[vm_started(incarnation=5)] * is_live)
    action, disk = next_action(coalesce(example)), example.pool.vdis[VDI].location
    assert (action.top, action.base, action.layers, action.storage.sr_uuid) == (
        "2",
        "1",
        ("0",),
        SR_UUID,
    )
    assert sorted((action.above, *action.siblings)) == sorted(("a", disk, "z"))
    guest = (
        (VM_UUID, 5, example.pool.vbds[VBD].device, 0.0)
        if is_live
        else ("", 0, "", OFFLINE_DELAY_S)
    )
    assert (action.vm_uuid, action.incarnation, action.device, action.delay_s) == guest
    assert action.above == disk or not is_live


@pytest.mark.parametrize("change", ["new disk", "disk on the base", "unknown child", "no child"])
def test_a_merge_that_has_become_unsafe_names_no_images(change: str) -> None:
    example = coalesce(chain(0, 0))
    if change == "unknown child":
        with_unknown_child(example, "1")
    elif change == "no child":
        example.and_given(sev.VdiRebased(vdi=VDI, parent=NULL_VDI, is_found=False))
    else:
        example.and_given(an_image(CLONE, "1" if change == "new disk" else "0", managed=True))
    action = next_action(example)
    assert (action.above, action.top, action.base) == ("", "", "")


@pytest.mark.parametrize("image", ["0", "1"])
def test_an_image_that_may_have_an_unknown_child_is_not_merged(image: str) -> None:
    assert is_idle(with_unknown_child(chain(0, 0), image))


@pytest.mark.parametrize(
    "changes", [{"missing": True}, {"image_of": VM}, {"format": "vhd"}], ids=str
)
@pytest.mark.parametrize("image", ["0", "1"])
def test_a_chain_with_an_unusual_image_is_not_merged(image: str, changes: dict[str, Any]) -> None:
    assert is_idle(edit(chain(0, 0), image, **changes))


@pytest.mark.parametrize(
    "facts",
    [
        [operation_accepted(VmOperation.START_ON)],
        [vm_started(), HostBecameUnreachable(host=HOST, evidence="no lease")],
        [vm_started(), evacuation(1)],
        [vm_started(), condition_began(HOST)],
        [vm_started(), host_described(1, capabilities=())],
        [sev.VbdDestroyed(vbd=VBD), vbd_created(mode=VbdMode.RO), vm_started()],
        [sev.VbdDestroyed(vbd=VBD), vm_started(), vbd_created()],
    ],
    ids=["start", "unreachable", "evacuation", "stalled", "incapable", "read-only", "unplugged"],
)
def test_no_merge_starts_in_a_guest_that_cannot_finish_it(facts: list[ev.Event]) -> None:
    assert is_idle(chain(0, 0).and_given(*facts))


@pytest.mark.parametrize("cause", ["evacuation", "another guest"])
def test_an_offline_merge_is_cancelled_once_for_an_evacuation_or_a_guest(cause: str) -> None:
    example = coalesce(chain(0, 0))
    assert not running_merge(coalesce(example)).is_cancelling
    number = 1 if running_merge(example).host == HOST else 2
    example.and_given(evacuation(number) if cause == "evacuation" else vm_started())
    assert running_merge(coalesce(example)).is_cancelling
    assert cancel_merge(running_merge(example)) == []
    report_result(report_result(example))
    assert cancel_merge(running_merge(report_result(coalesce(chain(0, 0))))) == []


@pytest.mark.parametrize(
    ("facts", "hosts"),
    [
        ([], [1, 1, 2, 2]),
        ([evacuation(1)], [2, 2]),
        ([condition_began(HOST, Dependency.STORAGE, subject=SR_UUID)], [2, 2]),
        ([sev.PbdDetached(pbd=pbd_ref(2))], [1, 1]),
    ],
)
def test_offline_merges_are_spread_over_the_hosts_that_can_do_them(
    facts: list[ev.Event], hosts: list[int]
) -> None:
    assert merge_hosts(more_chains(chain(0).and_given(*facts), 5)) == hosts


@pytest.mark.parametrize(
    ("facts", "hosts"),
    [([], [1, 2]), ([ev.HostDisabled(host=HOST)], [2, 2])],
)
def test_an_idle_and_enabled_host_is_preferred(facts: list[ev.Event], hosts: list[int]) -> None:
    example = more_chains(chain(0).and_given(*facts), 2)
    assert merge_hosts(example) == hosts
    assert not any(x.arguments.delay_s for x in merges_of(example)), "no VM could start"


def merges_of(example: Example) -> list[Any]:
    return list(example.pool.in_flight(StorageOperationRecord).values())


@pytest.mark.parametrize("images", [URGENT_IMAGES - 1, URGENT_IMAGES])
def test_a_long_chain_is_merged_beyond_the_limit_of_the_hosts(images: int) -> None:
    example = coalesce(more_chains(chain(*[0] * images).and_given(vm_started(), evacuation(1)), 2))
    example.and_given(ev.VmHalted(vm=VM, reason="shutdown"))
    assert merge_hosts(example) == [2] * (3 if images == URGENT_IMAGES else 2)
    assert not any(x.arguments.delay_s for x in merges_of(example))


def test_the_number_of_merges_in_the_pool_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(coalescing, "CONCURRENT_MERGES_MAX", 3)
    example = coalesce(chain(0, 0))
    assert len(merge_hosts(more_chains(example.and_given(vm_started()), 5))) == 3


def test_the_lowest_merge_is_first_and_the_next_follows_without_a_delay() -> None:
    example = more_chains(coalesce(chain(0, 0, 0)), 1)
    assert next_action(example).top == "1"
    action = next_action(report_result(report_result(example)))
    assert (action.top, action.delay_s) == ("2", 0.0)


@pytest.mark.parametrize("restart", ["done", "under way", "destroyed", "none"])
def test_a_live_merge_is_not_recorded_after_its_guest_was_restarted(restart: str) -> None:
    """The new guest's host has restored the old chain, and the guest may have written to it."""
    example = coalesce(chain(0, 0).and_given(vm_started()))
    if restart == "done":
        example.and_given(ev.VmHalted(vm=VM, reason="shutdown"), vm_started(incarnation=2))
    elif restart == "destroyed":
        example.and_given(ev.VmHalted(vm=VM, reason="shutdown"), ev.VmDestroyed(vm=VM))
    else:
        incarnation = 2 if restart == "under way" else 1
        example.and_given(operation_accepted(VmOperation.HARD_REBOOT, 9, incarnation=incarnation))
    report_result(example)
    assert example.pool.vdis[VDI].parent == ("0" if restart == "none" else "1")
    assert bool(example.pool.vdis[VdiRef("1")].merge_retry) is (restart != "none")


@pytest.mark.parametrize(("sizes", "target"), [((0, 0), "0"), ((MIB, 3 * MIB), "1")])
def test_the_target_and_the_sr_are_measured_after_a_merge(
    sizes: tuple[int, int], target: str
) -> None:
    example = chain(*sizes)
    for name, size in (("0", 3 * GIB if target == "1" else GIB), ("1", 2 * GIB)):
        example.and_given(
            sev.VdiMeasured(
                vdi=VdiRef(name), virtual_size=size, physical_utilisation=sizes[int(name)]
            )
        )
    merge = running_merge(coalesce(example))
    disks = (
        DiskObservation(location=x, virtual_size=1, physical_utilisation=7 if x == target else 8)
        for x in (target, "other")
    )
    observed = with_changes(storage_observation(*disks), physical_utilisation=9 * GIB)
    body = CommandSucceeded(
        command_id=merge.command_id, task=merge.task, vm_uuid="", incarnation=0, storage=observed
    )
    example.when_host_reports(body, number=1 if merge.host == HOST else 2).then_apply()
    image = example.pool.vdis[VdiRef(target)]
    assert (image.physical_utilisation, image.config.virtual_size) == (7, (2 + int(target)) * GIB)
    assert example.pool.srs[SR].physical_utilisation == 9 * GIB


@pytest.mark.parametrize(("step", "parent"), [(0, "1"), (1, "0")])
def test_a_merge_whose_host_dies_is_repeated_elsewhere(step: int, parent: str) -> None:
    example = coalesce(chain(0, 0))
    example = report_result(example) if step else example
    example.when_lost(running_merge(example).host).then_apply()
    assert example.pool.vdis[VDI].parent == parent
    assert len(merges_of(example)) == step, "only the deletion moves to another host"
    assert settle(example.after(1)) == ("0",)
    assert "1" not in example.pool.vdis


def test_only_a_leftover_without_any_user_is_deleted() -> None:
    def is_deleted(example: Example) -> bool:
        return any(merge.vdi == "left" for merge in merges_of(coalesce(example)))

    def leftover(**changes: Any) -> Example:
        return edit(chain(0).and_given(an_image("left")), "left", **changes)

    failed, temporary = MergeRetry(failures=1), {"is_temporary": True, "managed": True}
    assert [is_deleted(leftover(**x)) for x in ({}, {"merge_retry": failed}, temporary)] == [
        False,
        True,
        True,
    ]
    assert not is_deleted(with_unknown_child(leftover(merge_retry=failed), "left"))
    assert not is_deleted(
        leftover(**temporary).and_given(vbd_created(OTHER_VBD, vm=OTHER_VM, vdi=VdiRef("left")))
    )
    now = chain(0).next_context("now").now
    assert not is_deleted(leftover(merge_retry=MergeRetry(failures=9, ended_at=now)))
    assert [has_pending_merges(x.pool) for x in (leftover(), leftover(merge_retry=failed))] == [
        False,
        True,
    ]


@pytest.mark.parametrize(
    ("lower", "upper", "is_pull"),
    [(MIB, 2 * MIB, False), (MIB, 2 * MIB + 1, True)],
)
def test_a_pull_must_copy_less_than_half_as_much_as_a_commit(
    lower: int, upper: int, is_pull: bool
) -> None:
    assert next_action(coalesce(chain(lower, upper))).is_pull is is_pull


@pytest.mark.parametrize(
    ("size", "is_merged"), [(SMALL_IMAGE_BYTES, True), (SMALL_IMAGE_BYTES + 1, False)]
)
def test_a_small_base_is_always_pulled(size: int, is_merged: bool) -> None:
    assert is_idle(chain(size, is_written=True)) is not is_merged


LATER: Final = EPOCH + timedelta(seconds=1)


@pytest.mark.parametrize(
    ("pull", "commit", "is_pull"),
    [
        (MergeRetry(failures=1), MergeRetry(failures=2, ended_at=LATER), True),
        (MergeRetry(failures=1), MergeRetry(failures=2), False),
        (MergeRetry(is_interrupted=True, ended_at=LATER), MergeRetry(failures=2), True),
        (MergeRetry(failures=1), MergeRetry(failures=1, ended_at=LATER), False),
        (None, MergeRetry(failures=2, ended_at=LATER), False),
    ],
)
def test_live_pulls_and_commits_alternate_only_after_both_were_tried(
    pull: MergeRetry | None, commit: MergeRetry, is_pull: bool
) -> None:
    pool = edit(edit(chain(0, 0), "0", merge_retry=pull), "1", merge_retry=commit).pool
    plan = plan_merge(pool, pool.vdis[VdiRef("0")], is_live=True)
    assert plan is not None
    assert plan.is_pull is is_pull


@pytest.mark.parametrize(
    ("sizes", "written", "is_live", "expected"),
    [
        ((MIB,), OVERLAY_BYTES_MIN - 1, False, True),
        ((MIB,), OVERLAY_BYTES_MIN - 1, True, False),
        ((MIB,), OVERLAY_BYTES_MIN, True, True),
        ((GIB,), GIB // 11, True, False),
        ((MIB, MIB), GIB, False, False),
        ((GIB,), GIB // 9, True, True),
    ],
)
def test_an_overlay_is_added_only_if_its_commit_can_free_space(
    sizes: tuple[int, ...], written: int, is_live: bool, expected: bool
) -> None:
    lower = VdiRef(str(len(sizes) - 1))
    example = edit(chain(*sizes, is_written=True), VDI, physical_utilisation=written)
    pool = edit(example, lower, merge_retry=MergeRetry(awaited_free_bytes=1)).pool
    plan = plan_merge(pool, pool.vdis[lower], is_live=is_live)
    assert plan is not None
    assert needs_overlay(pool, plan, is_live=is_live) is expected


@pytest.mark.parametrize(
    ("error", "awaited"),
    [
        (("SR_FULL", "500", "20"), 500),
        (("SR_FULL", "500", "300"), 300),
        (("SR_FULL", "50", "20"), 101),
        (("SR_FULL", "500", "many"), 0),
        (("OTHER", "500", "20"), 0),
    ],
)
def test_a_merge_that_lacks_space_is_retried_early_once_the_missing_bytes_are_free(
    error: tuple[str, ...], awaited: int
) -> None:
    def with_free(free: int) -> Example:
        return chain(0).and_given(
            sev.SrMeasured(sr=SR, physical_size=1_000, physical_utilisation=1_000 - free)
        )

    pool = with_free(100).pool
    retry = updated_retry_state(pool, image := pool.vdis[VdiRef("0")], error, LATER)
    assert retry == MergeRetry(ended_at=LATER, failures=1, awaited_free_bytes=awaited)
    image = with_changes(image, merge_retry=retry)
    is_due = [is_retry_due(with_free(x).pool, image, LATER) for x in (max(0, awaited - 1), awaited)]
    assert is_due == [False, bool(awaited)]
    assert is_retry_due(pool, image, EPOCH), "the clock was set back"
    assert is_retry_due(pool, image, LATER + timedelta(seconds=1)) is not bool(awaited)


def test_an_alert_names_the_disk_and_comes_only_above_the_tolerated_counts() -> None:
    example = chain(0).and_given(an_image("snapshot", "0", managed=True))
    pool = edit(example, "snapshot", is_a_snapshot=True).pool

    def text(error: str, **counts: Any) -> str:
        image = with_changes(pool.vdis[VdiRef("0")], merge_retry=MergeRetry(**counts))
        return failure_text(pool, image, (error,))

    assert text("OTHER", failures=FAILURES_TOLERATED - 1, interruptions=99) == ""
    assert text("TASK_CANCELLED", failures=99, interruptions=INTERRUPTIONS_TOLERATED - 1) == ""
    names = pool.vdis[VDI].uuid, example.vm().config.name_label, pool.srs[SR].name_label
    assert "disk '{}' of VM '{}' on {} has".format(*names) in text(
        "OTHER", failures=FAILURES_TOLERATED
    )
    for interruptions, is_due in (
        (INTERRUPTIONS_TOLERATED, True),
        (INTERRUPTIONS_TOLERATED + 1, False),
    ):
        retry = MergeRetry(is_interrupted=True, interruptions=interruptions)
        assert is_retry_due(pool, with_changes(pool.vdis[VDI], merge_retry=retry), LATER) is is_due


def test_a_guest_merges_one_disk_at_a_time_beside_other_merges() -> None:
    second = an_image("a"), an_image("b", "a"), vdi_created(OTHER_VDI, parent=VdiRef("b"))
    example = coalesce(more_chains(chain(0), 1)).and_given(*second)
    example.and_given(
        an_image("1", "0"), sev.VdiRebased(vdi=VDI, parent=VdiRef("1"), is_found=False)
    )
    example.and_given(vbd_created(OTHER_VBD, vdi=OTHER_VDI, userdevice="1"), vm_started())
    assert sorted(merge.vm == VM for merge in merges_of(coalesce(example))) == [False, True]


def test_the_guests_own_image_is_the_one_above_a_live_merge_whatever_the_order() -> None:
    example = chain(0, 0).and_given(an_image("snapshot", "1", managed=True))
    for parent in (NULL_VDI, VdiRef("1")):
        example.and_given(sev.VdiRebased(vdi=VDI, parent=parent, is_found=False))
    example.and_given(an_image("0 first", "1", managed=True), vm_started())
    assert next_action(coalesce(example)).above == example.pool.vdis[VDI].location


def test_a_merge_that_has_failed_less_often_goes_first() -> None:
    for retry in (MergeRetry(failures=1), MergeRetry(failures=1, interruptions=1)):
        assert next_action(coalesce(edit(chain(0, 0, 0), "1", merge_retry=retry))).top == "2"


@pytest.mark.parametrize("obstacle", ["cancelled", "scan", "unconfirmed host"])
def test_no_merge_follows_if_other_work_is_waiting(obstacle: str) -> None:
    example = coalesce(chain(0, 0, 0))
    if obstacle == "cancelled":
        example.and_given(*cancel_merge(running_merge(example)))
    report_result(example)
    if obstacle == "scan":
        example.pool.put(with_changes(example.pool.pbds[pbd_ref(1)], scan_due=LATER))
    if obstacle == "unconfirmed host":
        example.pool.put(with_changes(example.pool.record, unconfirmed_hosts=(host_ref(2),)))
    assert not merges_of(report_result(example))


def test_only_a_disk_is_checked_for_its_depth() -> None:
    example = edit(chain(*[0] * (ALERT_DEPTH + 1)), VDI, is_a_snapshot=True)
    assert decide_deep_chains(example.pool, example.next_context("depth")) == []


@pytest.mark.parametrize("depth", [REPLICA_ALERT_DEPTH - 1, REPLICA_ALERT_DEPTH])
def test_the_disk_of_a_replica_may_have_a_deeper_chain_than_others(depth: int) -> None:
    example = edit_vm(chain(*[0] * (depth - 1)), VM, held_replica=HeldReplica(source="home"))
    pool = example.and_given(an_image(CLONE, str(ALERT_DEPTH - 2), managed=True)).pool
    assert len(list(prepare_deep_chains(pool))) == len(
        {pool.vdis[x].uuid[-2] for x in (VDI, CLONE)}
    )
    deep = [(CLONE, ALERT_DEPTH), *[(VDI, depth)] * (depth == REPLICA_ALERT_DEPTH)]
    events = decide_deep_chains(pool, example.next_context("depth"))
    assert len(events) == len(deep)
    assert all(sev.VdiChainMeasured(vdi=x, depth=n, is_deep=True) in events for x, n in deep)


@pytest.mark.parametrize(
    "changes",
    [
        {"held_replica": HeldReplica(source="home")},
        {"replication": IdleReplication(sr=SR)},
    ],
    ids=["replica", "replicated"],
)
def test_nothing_is_pulled_into_a_disk_that_replication_compares(changes: dict[str, Any]) -> None:
    assert settle(edit_vm(chain(0, 0, is_written=True), VM, **changes)) == ("0",)


def test_the_guests_own_snapshot_does_not_prevent_a_live_commit() -> None:
    example = chain(0, 0).and_given(
        an_image(CLONE, "1", managed=True), vbd_created(OTHER_VBD, vm=OTHER_VM, vdi=CLONE)
    )
    edit_vm(example, OTHER_VM, is_a_snapshot=True, snapshot_of=VM).and_given(vm_started())
    merge = running_merge(coalesce(coalesce(example)))
    assert (merge.vm, merge.is_cancelling) == (VM, False)


def test_a_guest_pulls_into_a_disk_that_a_halted_vm_also_has() -> None:
    example = chain(0, is_written=True).and_given(vm_started(), vbd_created(OTHER_VBD, vm=OTHER_VM))
    merge = running_merge(coalesce(coalesce(example)))
    assert (merge.vm, merge.is_cancelling) == (VM, False)


@pytest.mark.parametrize("obstacle", ["reset", "unplug", "scan"])
def test_no_live_merge_starts_on_a_boot_overlay_or_during_an_unplug_or_scan(obstacle: str) -> None:
    example = chain(0, 0).and_given(vm_started())
    if obstacle == "reset":
        edit(example, VDI, on_boot=OnBoot.RESET)
    else:
        call = ("VBD.unplug", VBD) if obstacle == "unplug" else ("SR.scan", SR)
        example.when_called(*call).then_apply()
    before = merges_of(example)
    assert merges_of(coalesce(example)) == before


@pytest.mark.parametrize(
    ("due_in_us", "has_access", "waits"), [(0, True, True), (1, True, False), (0, False, False)]
)
def test_a_merge_waits_only_for_a_scan_that_can_start(
    due_in_us: int, has_access: bool, waits: bool
) -> None:
    pool = (example := chain(0, 0)).pool
    due = datetime_from_us(pool.time_us + due_in_us)
    pool.put(with_changes(pool.pbds[pbd_ref(2)], scan_due=due, currently_attached=has_access))
    assert is_idle(example) is waits


def test_an_abandoned_restart_does_not_block_merges() -> None:
    example = chain(0, 0).and_given(ev.VmRestartScheduled(vm=VM, cause=RestartCause.SCHEDULE))
    assert is_idle(example)
    example.pool.restarts[VM] = with_changes(example.pool.restarts[VM], is_abandoned=True)
    assert not is_idle(example)


def test_a_host_that_is_about_to_reboot_gets_no_merge() -> None:
    pool = (example := more_chains(chain(0), 2)).pool
    pool.put(with_changes(pool.hosts[HOST], pending_power_action=HostOperation.REBOOT))
    assert merge_hosts(example) == [2, 2]


def test_a_call_cancels_only_the_merge_that_blocks_it() -> None:
    example = coalesce(more_chains(chain(0, 0), 1))
    refusal = example.when_called("VDI.destroy", VDI).refusal
    assert refusal is not None
    example.record(cancel_blocking_merges(example.pool, refusal), MASTER)
    assert {x.vdi: x.is_cancelling for x in merges_of(example)} == {"1": True, "disk0.1": False}


@pytest.mark.parametrize("is_temporary", [False, True])
def test_a_failed_deletion_of_a_disk_is_retried_only_if_it_is_temporary(is_temporary: bool) -> None:
    example = chain(0).and_given(an_image(CLONE, managed=True))
    example.when_called("VDI.destroy", CLONE).then_apply()
    report_result(edit(example, CLONE, is_temporary=is_temporary), "SR_BACKEND_FAILURE")
    assert bool(example.pool.vdis[CLONE].merge_retry) is is_temporary


def test_the_retry_delay_is_limited() -> None:
    pool = edit(chain(0), "0", merge_retry=MergeRetry(failures=99)).pool
    assert is_retry_due(pool, pool.vdis[VdiRef("0")], EPOCH + RETRY_DELAY_MAX)


@pytest.mark.parametrize(
    ("depth", "state", "is_added"),
    [(LAYERS_MAX - 1, (), True), (LAYERS_MAX, (), False), (2, suspended(), False)],
)
def test_no_overlay_is_added_if_the_snapshot_would_be_a_full_copy(
    depth: int, state: tuple[ev.Event, ...], is_added: bool
) -> None:
    example = chain(*[0] * (depth - 1), is_written=True).and_given(
        *(an_image(f"disk{n}", str(n), managed=True) for n in range(depth - 2)), *state
    )
    report_result(coalesce(example), "SR_FULL", str(GIB), "0")
    assert is_idle(example) is not is_added


@pytest.mark.parametrize("error", [SrFull("1", "0"), KeyError("bug")], ids=["refusal", "bug"])
def test_an_overlay_that_cannot_be_added_does_not_block_other_merges(
    error: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    def snapshot(*_: object) -> None:
        raise error

    monkeypatch.setattr(coalescing, "snapshot", snapshot)
    example = report_result(coalesce(chain(GIB, is_written=True)), "SR_FULL", str(GIB), "0")
    assert running_merge(coalesce(more_chains(example, 1))).vdi == "disk0.1"
    subjects = [f"merge of {example.pool.vdis[VdiRef('0')].uuid}"] * isinstance(error, KeyError)
    assert [x.about for x in active_alerts(example, "INTERNAL_ERROR")] == subjects


def test_each_overlay_and_merge_of_one_round_has_its_own_task() -> None:
    example = more_chains(chain(GIB, is_written=True), 1).and_given(
        an_image("base"),
        an_image(CLONE, managed=True),
        sev.VdiRebased(vdi=CLONE, parent=VdiRef("base"), is_found=True),
    )
    now = example.next_context("now").now
    for image in ("0", "base"):
        edit(example, image, merge_retry=MergeRetry(ended_at=now, awaited_free_bytes=1 << 60))
    tasks = [example.pool.tasks[x.task] for x in merges_of(coalesce(example))]
    assert [task.name_label for task in tasks] == ["VDI.merge"] * 3


def test_the_live_merge_of_a_destroyed_vm_never_becomes_an_offline_merge() -> None:
    example = coalesce(chain(0, 0).and_given(vm_started()))
    example.and_given(ev.VmHalted(vm=VM, reason="shutdown"), ev.VmDestroyed(vm=VM))
    assert len(next_action(example).vm_uuid) == len(VM_UUID)
    task = running_merge(example).task
    assert report_result(example).pool.tasks[task].error_info == (
        *("SR_BACKEND_FAILURE", "", ""),
        "the guest was restarted during the merge",
    )


def test_the_alert_about_a_leftover_without_a_disk_names_the_image() -> None:
    pool = chain(0).and_given(an_image("left")).pool
    image = pool.vdis[VdiRef("left")]
    assert f"of disk '{image.uuid}' on " in failure_text(pool, image, ("SR_FULL", "2", "1"))
