"""A pool whose log was rewound is verified like a restored one, on authentic evidence only."""

import pytest
from msgspec.structs import replace

from host_agent.core.control.outcomes import discard_report
from pool_master.core.log import events as ev
from pool_master.core.log.authentication import is_authentic, is_before_restore, sign
from pool_master.core.log.codec import without_secrets
from pool_master.core.log.restore_events import LogKeyCreated
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.reconciler.rewound import decide_log_rewound
from pool_master.core.state.pool import Pool
from shared.xenapi.enums import VmOperation
from tests.support.facts import HOST, HOST_2, POOL, a_pool, operation_accepted, vm_created
from tests.support.spec import Example, given

# A term that a restore with a correct clock has given to the lost records.
LATE_TERM = 4_000_000_000_000_000


def rewind(example: Example, seen_term: int = 0) -> list[ev.Event]:
    context = example.next_context("lease")
    return decide_log_rewound(example.pool, context, "h1 is ahead", seen_term=seen_term)


def pool_with_key(key: str) -> Pool:
    return given(*a_pool(1), LogKeyCreated(pool=POOL, credential=key)).pool


def test_a_rewound_pool_waits_for_its_hosts_and_warns_of_undone_revocations() -> None:
    example = given(*a_pool(2))
    pool = example.and_given(*rewind(example)).pool
    assert pool.unconfirmed_hosts == (HOST, HOST_2)
    alerts = {x.name: x.body for x in pool.alerts.values()}
    assert "h1 is ahead" in alerts["POOL_LOG_REWOUND"]
    assert "POOL_ACCESS_ROLLED_BACK" in alerts
    assert rewind(example) == []


def test_terms_and_incarnations_exceed_the_lost_ones_even_if_the_clock_is_behind() -> None:
    example = given(*a_pool(1), vm_created())
    pool = example.and_given(*rewind(example, LATE_TERM)).pool
    assert pool.awaits_new_term
    assert is_before_restore(pool, LATE_TERM + 1_000)
    assert not is_before_restore(pool, pool.restore_term)
    assert example.vm().last_incarnation > LATE_TERM // 1_000


def test_a_signature_holds_only_for_its_pool_purpose_and_values() -> None:
    pool = pool_with_key("one")
    signature = sign(pool, "mark", 1, "a")
    assert is_authentic(pool, signature, "mark", 1, "a")
    assert not is_authentic(pool, signature, "mark", 2, "a")
    assert not is_authentic(pool, signature, "generation", 1, "a")
    assert not is_authentic(pool_with_key("other"), signature, "mark", 1, "a")
    assert not is_authentic(pool, "ünreadable", "mark", 1, "a")
    assert not is_authentic(given(*a_pool(1)).pool, "", "mark", 1, "a")


def test_readers_of_the_log_do_not_get_the_key() -> None:
    assert without_secrets(LogKeyCreated(pool=POOL, credential="key")) == LogKeyCreated(pool=POOL)


def test_the_report_names_the_cause_and_no_wrong_time() -> None:
    example = given(*a_pool(1))
    entries = example.and_given(*rewind(example)).answer("pool.get_restore_report")
    texts = {x["kind"]: x["text"] for x in entries}
    assert "h1 is ahead" in texts["cause"]
    assert "as they were when the older image" in texts["security"]


@pytest.mark.parametrize("age", [(0, 0), (1, 0), (0, 1)], ids=["current", "term", "host epoch"])
def test_a_discard_fails_a_task_only_if_the_command_is_current(age: tuple[int, int]) -> None:
    example = given(*a_pool(1), vm_created(), operation_accepted(VmOperation.START))
    ((_, command),) = plan_all_commands(example.pool)
    sent = replace(command, term=command.term - age[0], host_epoch=command.host_epoch - age[1])
    example.when_host_reports(discard_report(sent, "term", has_begun=False)).then_apply()
    assert bool(example.pool.operations) is any(age)
