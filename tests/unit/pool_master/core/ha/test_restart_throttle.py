"""The restart throttle waits, no longer than necessary, when many hosts fail together."""

from typing import Final

import pytest

from pool_master.core.ha.isolated_leader import is_failover_futile
from pool_master.core.ha.restart_throttle import SIMULTANEOUS_WINDOW_S
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.ha_events import RestartStormProtectionChanged
from pool_master.core.reconciler.host_death import decide_declare_dead, decide_host_dead
from pool_master.core.rules.allowed.host_operations import UNREACHABLE
from pool_master.core.state.savepoint import decode_pool, encode_pool
from pool_master.core.state.with_changes import with_changes
from shared.protocol.codec import datetime_from_us
from shared.settings.definitions import HA_STORM_FRACTION
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import HostRef
from tests.support.facts import ALICE, MASTER, POOL, a_pool, host_ref, inventory, master_elected
from tests.support.spec import Example, given, request_for
from tests.unit.pool_master.core.ha.restarts import BEST_EFFORT, ENABLED, begun, guest, look, vm_ref

FIVE: Final = (*a_pool(5), ENABLED, *(x for n in range(1, 6) for x in guest(f"vm{n}", host_ref(n))))


def lose(example: Example, *numbers: int) -> Example:
    """Declare these hosts dead because they are unresponsive."""
    for number in numbers:
        example.when_lost(host_ref(number), "no lease since 10 s").then_apply()
    return example


def waits_for(example: Example) -> list[HostRef]:
    return list(example.pool.record.ha_awaited_hosts)


def restarted(example: Example) -> set[str]:
    """Which VMs are begun at this look."""
    names = {vm_ref(f"vm{n}"): f"vm{n}" for n in range(1, 10)}
    return {names[vm] for vm in begun(look(example))}


def word_for(example: Example, number: int) -> None:
    """An operator vouches for the death of a host."""
    context = Context(
        command_id="word", now=datetime_from_us(example.now_us), actor=ALICE, label="declare_dead"
    )
    ref = host_ref(number)
    example.record(decide_declare_dead(example.pool, ref, "the rack burns", context))


@pytest.mark.parametrize("watchdog_count", range(5))
def test_an_isolated_leader_predicts_a_storm_only_from_hosts_with_a_watchdog(
    watchdog_count: int,
) -> None:
    example = given(*FIVE)
    pool = example.pool
    for number in range(1, 5):
        host = pool.hosts[host_ref(number)]
        pool.put(with_changes(host, has_watchdog=number <= watchdog_count, unbound=()))
    is_futile = is_failover_futile(pool, host_ref(5), {host_ref(n): 30.0 for n in range(1, 5)})
    look(lose(example, *range(1, watchdog_count + 1)))
    assert is_futile == bool(waits_for(example)) == (watchdog_count > 2)


def test_nothing_is_restarted_if_more_than_half_of_the_hosts_are_lost_together() -> None:
    example = lose(given(*FIVE), 1, 2, 3)
    assert look(example) == [
        RestartStormProtectionChanged(pool=POOL, hosts=tuple(map(host_ref, (1, 2, 3))))
    ]
    assert look(example.after(1_000_000)) == []
    assert example.vm(vm_ref("vm1")).power_state is PowerState.RUNNING
    assert example.pool.is_host_offline(example.vm(vm_ref("vm1")))


@pytest.mark.parametrize(
    ("hosts", "lost"), [(2, [1]), (3, [1]), (4, [1, 2]), (5, [1, 2]), (6, [1, 2, 3])]
)
def test_up_to_half_of_the_pool_is_restarted_without_waiting(hosts: int, lost: list[int]) -> None:
    guests = [x for n in lost for x in guest(f"vm{n}", host_ref(n))]
    example = lose(given(*a_pool(hosts), ENABLED, *guests), *lost)
    assert restarted(example) == {f"vm{n}" for n in lost}


def test_losing_two_of_three_hosts_delays_restarts_unless_two_failures_are_tolerated() -> None:
    guests = [*guest("vm1", host_ref(1)), *guest("vm2", host_ref(2))]
    example = lose(given(*a_pool(3), ENABLED, *guests), 1, 2)
    assert restarted(example) == set()
    example.and_given(
        ev.FieldSet(object_class="pool", ref=POOL, field="ha_host_failures_to_tolerate", value=2)
    )
    assert restarted(example) == {"vm1", "vm2"}


def test_once_enough_hosts_are_back_the_others_count_as_dead() -> None:
    example = lose(given(*FIVE), 1, 2, 3)
    assert restarted(example) == set()
    example.when_host_reports(inventory(1), number=1).then_apply()
    # The guest of the host that is back was killed there, and runs again as well.
    assert restarted(example) == {"vm1", "vm2", "vm3"}
    assert waits_for(example) == []


def test_an_operators_confirmation_releases_only_the_vms_of_that_host() -> None:
    example = lose(given(*FIVE, *guest("vm6", host_ref(1), **BEST_EFFORT)), 1, 2, 3, 4)
    assert restarted(example) == set()
    word_for(example, 1)
    assert waits_for(example) == [host_ref(2), host_ref(3), host_ref(4)]
    assert restarted(example) == {"vm1"}
    assert vm_ref("vm6") in example.pool.restarts
    word_for(example, 2)
    # Two of five hosts are unresponsive for an unknown reason, which is not more than half.
    assert restarted(example) == {"vm2", "vm3", "vm4"}


def test_an_awaited_host_is_removed_only_after_an_operators_confirmation() -> None:
    guests = [*guest("vm1", host_ref(1)), *guest("vm2", host_ref(2))]
    example = lose(given(*a_pool(5), ENABLED, *guests), 1, 2, 3)
    removal = "host.destroy", host_ref(3)
    example.when_called(*removal).then_refused("HOST_IS_LIVE", host_ref(3), UNREACHABLE)
    word_for(example, 3)
    example.when_called(*removal).then_apply()
    assert restarted(example) == {"vm1", "vm2"}


def test_a_vm_that_its_user_resets_is_restarted_though_its_host_is_waited_for() -> None:
    example = lose(given(*FIVE), 1, 2, 3)
    assert restarted(example) == set()
    example.when(request_for("VM.power_state_reset", vm=vm_ref("vm2"))).then_apply()
    assert restarted(example) == {"vm2"}


def test_hosts_whose_power_was_cut_are_not_waited_for() -> None:
    example = given(*FIVE)
    for number in (1, 2, 3):
        example.record(decide_host_dead(example.pool, host_ref(number), "fence_x: it is off"))
    assert restarted(example) == {"vm1", "vm2", "vm3"}


def test_power_fencing_confirms_a_host_that_was_declared_dead_by_timeout() -> None:
    example = lose(given(*FIVE), 1, 2, 3)
    assert restarted(example) == set()
    events = decide_host_dead(example.pool, host_ref(1), "fence_x: it is off")
    assert [type(event).__name__ for event in events] == ["HostDeathConfirmed"]
    example.record(events)
    assert restarted(example) == {"vm1", "vm2", "vm3"}
    assert decide_host_dead(example.pool, host_ref(1), "again") == []


def test_successive_host_failures_do_not_throttle_restarts() -> None:
    example = given(*FIVE)
    for number in (1, 2, 3, 4):
        lose(example, number)
        assert f"vm{number}" in restarted(example)
        example.after(SIMULTANEOUS_WINDOW_S + 1)


def test_a_host_that_is_lost_while_others_are_waited_for_is_waited_for_too() -> None:
    example = lose(given(*FIVE), 1, 2, 3)
    assert restarted(example) == set()
    lose(example.after(3_600), 4)
    assert restarted(example) == set()
    assert waits_for(example) == [host_ref(n) for n in (1, 2, 3, 4)]


def test_a_new_leader_waits_as_the_old_one_did() -> None:
    example = lose(given(*FIVE), 1, 2, 3)
    assert restarted(example) == set()
    example.pool = decode_pool(encode_pool(example.pool))
    example.record([master_elected(2)], MASTER)
    assert restarted(example.after(3_600)) == set()
    assert len(waits_for(example)) == 3


@pytest.mark.parametrize(
    ("share", "is_throttled"),
    [("1", False), ("0.6", False), ("0.5", True), ("x", True), ("-1", True)],
)
def test_the_share_can_be_set_and_the_throttle_turned_off(
    share: str, *, is_throttled: bool
) -> None:
    key = ev.MapKeySet(
        object_class="pool", ref=POOL, field="other_config", key=HA_STORM_FRACTION.key, value=share
    )
    example = lose(given(*FIVE, key), 1, 2, 3)
    assert restarted(example) == (set() if is_throttled else {"vm1", "vm2", "vm3"})


def test_throttled_restarts_raise_one_alert_with_advice() -> None:
    example = lose(given(*FIVE), 1, 2, 3)
    look(example)
    example.when_host_reports(inventory(1), number=1).then_apply()
    look(example)
    (alert,) = (x for x in example.pool.alerts.values() if x.name == "HA_RESTARTS_AWAIT_HOSTS")
    assert alert.priority == 2
    assert alert.body.startswith("host-1, host-2, host-3 became unreachable at the same time")
    assert "vmpool host declare-dead" in alert.body


def test_the_failover_plan_reports_that_restarts_would_wait() -> None:
    ask, hosts = "pool.ha_compute_vm_failover_plan", [host_ref(n) for n in (1, 2, 3)]
    example = given(*FIVE)
    plan = example.answer(ask, hosts, [])
    assert [there["awaits_hosts"] for there in plan.values()] == ["true"] * 3
    assert all("awaits_hosts" not in x for x in example.answer(ask, hosts[:2], []).values())


def test_no_host_is_awaited_while_ha_is_disabled() -> None:
    example = lose(given(*FIVE), 1, 2, 3)
    look(example)
    example.and_given(ev.HaDisabled(pool=POOL))
    assert waits_for(example) == []
