"""pool.pause_ha: which guests keep running, which are not restarted, and how it ends."""

from typing import Any, Final

from pool_master.core.ha.bindings import are_bindings_current, decide_unbound
from pool_master.core.ha.pause import END_WARNING_S, decide_pause
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.ha_events import HaPaused
from pool_master.core.recovery.restarts import decide_restarts
from shared.protocol.codec import datetime_from_us
from shared.protocol.fencing_exemptions import ALL_VMS
from shared.xenapi.enums import PowerState
from tests.support.facts import HOST, HOST_2, MASTER, POOL, VM, a_pool, running
from tests.support.spec import Example, given

HOUR_S: Final = 3_600
PROTECTED: Final[dict[str, Any]] = {"ha_restart_priority": "restart", "ha_always_run": True}


def paused(seconds: int = HOUR_S) -> Example:
    """A protected VM runs in a pool that is paused, as its hosts know."""
    example = given(*a_pool(2), *running(**PROTECTED), ev.HaEnabled(pool=POOL))
    example.when_called("pool.pause_ha", seconds).then_apply()
    assert not are_bindings_current(example.pool)
    for host in (HOST, HOST_2):
        example.record(decide_unbound(example.pool, host, None))
    assert are_bindings_current(example.pool)
    return example


def context(example: Example) -> Context:
    now = datetime_from_us(example.now_us)
    return Context(command_id=f"look/{example.pool.sequence}", now=now, actor=MASTER, label="")


def test_a_protected_vm_keeps_running_on_an_isolated_host_and_starts_nowhere_else() -> None:
    example = paused()
    assert example.host().unbound == (ALL_VMS,)
    example.when_lost(HOST).then_apply()
    assert example.host().survivors == (VM,)
    example.record(decide_restarts(example.pool, context(example)))
    assert example.vm().power_state is PowerState.RUNNING
    assert example.vm().resident_on == HOST


def test_a_pause_ends_automatically_after_an_alert() -> None:
    example = paused()
    assert decide_pause(example.pool, context(example)) == []
    (soon,) = decide_pause(example.pool, context(example.after(HOUR_S - END_WARNING_S)))
    assert isinstance(soon, HaPaused)
    assert soon.is_ending
    example.record([soon])
    assert decide_pause(example.pool, context(example)) == []
    ended = decide_pause(example.pool, context(example.after(END_WARNING_S)))
    assert ended == [HaPaused(pool=POOL)]
    example.record(ended)
    assert not are_bindings_current(example.pool)
    names = [alert.name for alert in example.pool.alerts.values()]
    assert names[-3:] == ["HA_PAUSED", "HA_PAUSE_EXPIRING", "HA_PAUSE_ENDED"]


def test_an_operator_extends_or_ends_a_pause() -> None:
    example = paused()
    example.after(HOUR_S - 1).when_called("pool.pause_ha", HOUR_S).then_apply()
    assert decide_pause(example.pool, context(example.after(2))) == []
    example.when_called("pool.pause_ha", 0).then(HaPaused(pool=POOL))
    example.when_called("pool.pause_ha", -1).then_refused(
        "INVALID_VALUE", "seconds", "-1 (the range is 0 to 604800 seconds)"
    )
    example.when_called("pool.disable_ha").then_apply()
    example.when_called("pool.pause_ha", HOUR_S).then_refused("HA_NOT_ENABLED")
