"""Overcommit protection in pools that have no complete failover plan."""

from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.maintenance.failback import decide_returns
from pool_master.core.migration.disk_migration import STORAGE_MIGRATION_CAPABILITY
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state.evacuation import Evacuation
from shared.settings.definitions import ALLOWED_HOSTS
from shared.xenapi.enums import PlacementPolicy, PowerState, VmOperation
from shared.xenapi.refs import HostRef, derive
from tests.support.controllers import context_of
from tests.support.facts import HOST, HOST_2, HOST_3, POOL, a_pool, host_described, vm_created
from tests.support.spec import Example, given
from tests.support.storage import VDI, an_sr, vbd_created, vdi_created
from tests.unit.pool_master.core.ha.reservations import (
    APP,
    OTHER,
    PLAIN,
    grouped,
    halted,
    refusal,
    tolerating,
)
from tests.unit.pool_master.core.ha.restarts import BREAKS_PLAN, ENABLED, begun, guest, look, memory
from tests.unit.pool_master.core.migration.local_storage import THERE
from tests.unit.pool_master.core.recovery.controller_steps import busy, finish_operations, protected

BLOCKED: Final[dict[str, Any]] = {"blocked_operations": {VmOperation.START: "no"}}


def only_on_first_host() -> dict[str, Any]:
    uuid = given(*a_pool(1)).pool.hosts[HOST].uuid
    return {"other_config": {ALLOWED_HOSTS.key: uuid}}


def two_hosts(*facts: ev.Event) -> Example:
    """db runs on host 1, and needs 5 GiB of host 2 for a failover."""
    return given(*a_pool(2), ENABLED, tolerating(1), *guest("db", **memory(5)), *facts)


def after_reboot(*facts: ev.Event) -> Example:
    """Host 1 has shut app down for a reboot, and is enabled again."""
    example = given(*a_pool(3), ENABLED, *protected("app", **memory(5)), *facts)
    example.when_called("host.shutdown", HOST, "shutdown").then_apply()
    finish_operations(example)
    example.record([ev.TaskSucceeded(task=x) for x in list(example.pool.in_flight(Evacuation))])
    return example.and_given(ev.HostEnabled(host=HOST))


@pytest.mark.parametrize("failures", [1, 2])
def test_a_vm_returns_to_an_overcommitted_pool(failures: int) -> None:
    others = (*guest("db", HOST_2, **memory(5)), *guest("other", HOST_3, **PLAIN, **memory(5)))
    assert busy(after_reboot(*others).and_given(tolerating(failures))) == ["app"]


@pytest.mark.parametrize("is_reserved", [False, True])
def test_a_returning_vm_leaves_capacity_for_a_waiting_protected_vm(*, is_reserved: bool) -> None:
    waiting = guest("db", HOST_2, other_config={"needs": derive("other", "VM")}, **memory(5))
    example = after_reboot(*waiting, *guest("other", HOST_3, **PLAIN, **memory(5)))
    example.and_given(tolerating(1)).when_lost(HOST_2).then_apply()
    if is_reserved:
        look(example)
    assert decide_returns(example.pool, context_of(example)) == []


def test_a_protected_vm_starts_on_schedule_in_an_overcommitted_pool() -> None:
    others = (*guest("db", HOST_2, **memory(5)), *guest("other", HOST_3, **PLAIN, **memory(5)))
    app = protected("app", ha_always_run=False, other_config={"start-at": "13:00"}, **memory(5))
    example = given(*a_pool(3), ENABLED, tolerating(2), *others, app[0])
    assert busy(example) == []
    assert busy(example.after(3_600)) == ["app"]


@pytest.mark.parametrize("config", [BLOCKED, only_on_first_host()])
@pytest.mark.parametrize("is_running", [True, False])
def test_a_vm_that_cannot_restart_does_not_end_the_protection_of_the_others(
    config: dict[str, Any], *, is_running: bool
) -> None:
    created, started = guest("app", **config)
    example = two_hosts(halted("other", 5), created, *([started] if is_running else []))
    assert refusal(example, "VM.start_on", OTHER, HOST_2, *(False, False)) == BREAKS_PLAN


def test_a_vm_whose_start_is_blocked_can_be_protected_and_started_on_a_host() -> None:
    example = two_hosts(*guest("app", **PLAIN, **BLOCKED))
    example.when_called("VM.set_ha_restart_priority", APP, "restart").then_apply()
    example.when_called("VM.hard_shutdown", APP).then_apply()
    finish_operations(example)
    assert example.vm(APP).power_state is PowerState.HALTED
    assert refusal(example, "VM.start_on", APP, HOST, *(False, False)) == ""


def test_a_blocked_vm_does_not_allow_changes_that_tie_other_vms_to_their_host() -> None:
    example = two_hosts(*guest("app", **BLOCKED), *guest("other", **PLAIN, **only_on_first_host()))
    assert refusal(example, "host.disable", HOST_2) == BREAKS_PLAN
    assert refusal(example, "VM.set_ha_restart_priority", OTHER, "restart") == BREAKS_PLAN


def test_vms_can_be_protected_while_the_only_other_host_is_disabled() -> None:
    example = two_hosts(*guest("app", **PLAIN), ev.HostDisabled(host=HOST_2))
    assert refusal(example, "VM.set_ha_restart_priority", APP, "restart") == ""


def with_suspended_plan(*facts: ev.Event) -> Example:
    """db can fail over only to host 2, after the other VM has migrated away from it."""
    vms = (*guest("db", **memory(6)), *guest("other", HOST_2, **PLAIN, **memory(3)))
    example = given(*a_pool(3), ENABLED, tolerating(1), *vms, *facts)
    return example.when_called("VM.pool_migrate", OTHER, HOST_3, {}).then_apply()


@pytest.mark.parametrize(("host", "expected"), [(HOST_2, BREAKS_PLAN), (HOST_3, "")])
def test_the_plan_is_protected_while_a_migration_suspends_it(host: HostRef, expected: str) -> None:
    example = with_suspended_plan(halted("app", 3))
    assert refusal(example, "VM.start_on", APP, host, *(False, False)) == expected


def test_an_automatic_start_keeps_a_plan_that_a_migration_suspends() -> None:
    config = {"affinity": HOST_2, "ha_restart_priority": "best-effort", **memory(3)}
    example = with_suspended_plan(vm_created(APP, derive("app", "VM"), **config))
    example.and_given(
        ev.VmRestartScheduled(vm=APP, cause=RestartCause.SCHEDULE, is_unconditional=True)
    )
    assert begun(look(example)) == {APP: HOST_3}


def test_an_impossible_tolerance_is_refused_while_a_migration_suspends_the_plan() -> None:
    example = with_suspended_plan()
    look(example)
    assert example.pool.record.ha_plan_exists_for == 0
    assert refusal(example, "pool.set_ha_host_failures_to_tolerate", POOL, "3") == BREAKS_PLAN


def test_the_source_of_a_storage_migration_can_be_evacuated() -> None:
    hosts = (host_described(n, capabilities=(STORAGE_MIGRATION_CAPABILITY,)) for n in (1, 2, 3))
    storage = (*an_sr(1), *an_sr(1, 2, 3, sr=THERE, device_config={"location": "/shared"}))
    created, started = guest("app", **memory(5))
    example = given(*a_pool(3), *hosts, *storage, vdi_created(), ENABLED, tolerating(1))
    example.and_given(created, vbd_created(vm=APP), started)
    destination: tuple[Any, ...] = ({"host": HOST_2}, True, {VDI: THERE}, {}, {}, {})
    example.when_called("VM.migrate_send", APP, *destination).then_apply()
    assert refusal(example, "host.evacuate", HOST) == ""


def apart_with_one_migrating() -> Example:
    """app and other must run on different hosts, and app is migrating from host 1 to host 3."""
    group = grouped(PlacementPolicy.STRICT_ANTI_AFFINITY, "app", "other")
    example = given(*a_pool(3), ENABLED, *guest("app"), *guest("other", HOST_2), *group)
    return example.when_called("VM.pool_migrate", APP, HOST_3, {}).then_apply()


def test_a_restart_does_not_wait_for_the_migration_of_another_group_member() -> None:
    example = apart_with_one_migrating().after(1_000).when_lost(HOST_2).then_apply()
    assert begun(look(example)) == {OTHER: HOST}


def test_an_evacuation_does_not_wait_for_the_migration_of_another_group_member() -> None:
    example = apart_with_one_migrating().when_called("host.evacuate", HOST_2).then_apply()
    assert example.vm(OTHER).scheduled_to_be_resident_on == HOST
