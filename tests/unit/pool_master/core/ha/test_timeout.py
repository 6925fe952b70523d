"""The HA timeout as a pool setting, and the grace period that follows from it."""

from typing import Final

import pytest

from pool_master.core.ha.bindings import is_drained
from pool_master.core.leases.grace_period import configured_grace_s, longest_grace_s
from pool_master.core.leases.lease import LeaseTimes
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import HaTimeoutSet
from shared.settings.definitions import RESTARTS_UNTIL
from shared.settings.ha_timeout import PLANNED_RESTART_S
from tests.support.facts import HOST, POOL, a_pool, running
from tests.support.spec import Example, given

TIMES: Final = LeaseTimes()
FIELD: Final = "timeout (10 to 600 seconds)"
INVALID: Final = ("9", "601", "0", "-60", "60.5", "1e2", "nan", "a minute", "9" * 50)


def grace_s(example: Example) -> float:
    return configured_grace_s(example.pool, TIMES, now_us=example.now_us)


def test_there_is_no_grace_period_without_high_availability() -> None:
    assert grace_s(given(*a_pool())) == 0.0


@pytest.mark.parametrize(
    ("configuration", "timeout_s"),
    [({}, 60), ({"timeout": ""}, 60), ({"timeout": "10"}, 10), ({"timeout": "600"}, 600)],
)
def test_enable_ha_sets_the_timeout(configuration: dict[str, str], timeout_s: int) -> None:
    example = given(*a_pool())
    example.when_called("pool.enable_ha", [], configuration).then_apply()
    assert grace_s(example) == TIMES.grace_s(timeout_s)


@pytest.mark.parametrize("text", INVALID, ids=lambda text: text[:10])
def test_enable_ha_refuses_an_invalid_timeout(text: str) -> None:
    given(*a_pool()).when_called("pool.enable_ha", [], {"timeout": text}).then_refused(
        "INVALID_VALUE", FIELD, text
    )


@pytest.mark.parametrize("text", INVALID, ids=lambda text: text[:10])
def test_an_invalid_timeout_in_an_old_log_means_the_default(text: str) -> None:
    example = given(*a_pool(), ev.HaEnabled(pool=POOL, configuration={"timeout": text}))
    assert grace_s(example) == TIMES.grace_s(60)


def test_the_timeout_can_be_changed_while_high_availability_is_enabled() -> None:
    example = given(*a_pool())
    example.when_called("pool.set_ha_timeout", POOL, 30).then_refused("HA_NOT_ENABLED")
    example.record([ev.HaEnabled(pool=POOL, configuration={"other": "kept"})])
    example.when_called("pool.set_ha_timeout", POOL, 60).then()
    example.when_called("pool.set_ha_timeout", POOL, 9).then_refused("INVALID_VALUE", FIELD, "9")
    example.when_called("pool.set_ha_timeout", POOL, 30).then(HaTimeoutSet(pool=POOL, timeout_s=30))
    assert example.pool.record.ha_configuration == {"other": "kept", "timeout": "30"}
    assert grace_s(example) == TIMES.grace_s(30)


def test_the_log_remembers_the_longest_timeout() -> None:
    example = given(*a_pool())
    assert longest_grace_s(example.pool, TIMES) == 0.0
    example.record([ev.HaEnabled(pool=POOL, configuration={"timeout": "300"})])
    example.record([HaTimeoutSet(pool=POOL, timeout_s=10), ev.HaDisabled(pool=POOL)])
    assert longest_grace_s(example.pool, TIMES) == TIMES.grace_s(300)


@pytest.mark.parametrize(
    ("timeout_s", "left_s", "expected_s"),
    [(10, 1, PLANNED_RESTART_S), (10, -1, TIMES.grace_s(10)), (600, 1, TIMES.grace_s(600))],
)
def test_a_planned_restart_lengthens_the_grace_period_until_its_end(
    timeout_s: int, left_s: int, expected_s: float
) -> None:
    example = given(*a_pool(), ev.HaEnabled(pool=POOL, configuration={"timeout": str(timeout_s)}))
    until = str(example.now_us // 1_000_000 + left_s)
    example.when_called("pool.add_to_other_config", POOL, RESTARTS_UNTIL.key, until).then_apply()
    assert grace_s(example) == expected_s


def test_a_host_is_drained_only_if_it_is_disabled_and_has_no_guests() -> None:
    def is_drained_after(*facts: ev.Event) -> bool:
        example = given(*a_pool(2), *facts)
        return is_drained(example.pool, example.host())

    assert is_drained_after(ev.HostDisabled(host=HOST))
    assert not is_drained_after()
    assert not is_drained_after(*running(), ev.HostDisabled(host=HOST))
