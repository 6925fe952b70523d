"""A host with release 0.2.0 gets no new work, and its guests keep running."""

from functools import partial
from typing import Any, Final

import pytest

from pool_master.core.alerts.resolution import decide_resolved_alerts
from pool_master.core.api.guards.authorization import decide_authorized
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.rules.alerts import active_alerts
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.transfers import DiskTransfer, decide_export
from shared.alerts.catalog import HOST_OUTDATED
from shared.protocol.messages import FailCommand
from shared.storage.disk_images import QCOW2_DELTA
from shared.xenapi.errors import OperationNotAllowed
from tests.support.facts import (
    HOST,
    HOST_2,
    VM,
    a_pool,
    host_described,
    inventory,
    vm_created,
    vm_started,
)
from tests.support.spec import bind, given
from tests.support.storage import SR, VDI, a_disk

OLD_CAPABILITIES: Final = ("hvm", "live-snapshots", "storage-migration")
OUTDATED: Final = with_changes(host_described(1), capabilities=OLD_CAPABILITIES)
ADVICE: Final = "host-1 runs vmpool 0.2.0 and gets no new work: install vmpool 0.3.0"


def test_vms_start_on_other_hosts_until_the_host_is_updated() -> None:
    example = given(*a_pool(2), OUTDATED, vm_created(affinity=HOST))
    start_there = ("VM.start_on", VM, HOST, False, False)
    assert ADVICE in str(example.when_called(*start_there).refusal)
    example.when_called("VM.start", VM, False, False).then_apply()
    assert example.operation(2).host == HOST_2
    updated = given(*a_pool(2), OUTDATED, vm_created(), host_described(1))
    assert updated.when_called(*start_there).refusal is None


@pytest.mark.parametrize("call", [("VM.hard_shutdown", VM), ("VM.pool_migrate", VM, HOST_2, {})])
def test_a_guest_can_leave_the_host(call: tuple[Any, ...]) -> None:
    example = given(*a_pool(2), vm_created(), vm_started(), OUTDATED)
    ((_, command),) = plan_all_commands(example.when_called(*call).then_apply().pool)
    assert not isinstance(command.action, FailCommand)


@pytest.mark.parametrize(
    "call", [("VDI.snapshot", VDI, {}), ("SR.relocate", SR, {"location": "/srv/new"})]
)
def test_a_call_that_needs_the_host_is_refused(call: tuple[Any, ...]) -> None:
    example, (method, request) = a_disk(hosts=1), bind(*call)
    decide = partial(decide_authorized, api_method=method, request=request, values=call[1:])
    assert decide(example.pool, example.next_context(call[0]))
    with pytest.raises(OperationNotAllowed, match=ADVICE):
        decide(example.and_given(OUTDATED).pool, example.next_context(call[0]))


def test_the_host_is_never_asked_for_a_delta() -> None:
    request = DiskTransfer(vdi=VDI, content=QCOW2_DELTA)
    example = a_disk(hosts=2).and_given(OUTDATED)
    for _ in range(8):  # The host is chosen at random.
        (accepted,) = decide_export(example.pool, request, example.next_context("transfer"))
        assert getattr(accepted, "host", None) == HOST_2
    alone = a_disk(hosts=1).and_given(OUTDATED)
    alone.and_given(*decide_export(alone.pool, request, alone.next_context("transfer")))
    ((_, command),) = plan_all_commands(alone.pool)
    assert isinstance(command.action, FailCommand)
    assert ADVICE in command.action.reason


def test_one_alert_lasts_until_the_host_is_updated() -> None:
    example = given(*a_pool(1))
    old = with_changes(inventory(1), capabilities=OLD_CAPABILITIES)
    for report, count in ((inventory(1), 0), (old, 1), (old, 1), (inventory(1), 0)):
        example.when_host_reports(report).then_apply()
        example.and_given(*decide_resolved_alerts(example.pool, example.next_context("alerts")))
        assert len(active_alerts(example.pool, HOST_OUTDATED)) == count
