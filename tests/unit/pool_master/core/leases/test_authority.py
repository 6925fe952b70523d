"""A leader never grants leases beyond the time that its successor assumes."""

import math

from hypothesis import given
from hypothesis import strategies as st

from pool_master.core.leases.authority import (
    ISOLATION_TIMEOUT_S,
    LEADER_SILENCE_TIMEOUT_S,
    PROMISE_S,
    WITNESSED_ISOLATION_TIMEOUT_S,
    Authority,
    PredecessorLimits,
    Renewal,
    Witness,
    WitnessQuestion,
)

AUTHORITY_S = 12.0
BOTH = ("a", "b")


def leader(*renewals: Renewal) -> Authority:
    authority = Authority(AUTHORITY_S)
    for renewal in renewals:
        authority.record_sent(renewal)
    return authority


def question(term: int, *, is_successor: bool = False) -> WitnessQuestion:
    return WitnessQuestion(term=term, authority_s=AUTHORITY_S, is_successor=is_successor)


def test_without_witnesses_a_renewal_gives_the_full_authority() -> None:
    assert leader(Renewal(beat=1, sent_at=100.0)).grants_until == 112.0


def test_a_leader_that_cannot_renew_its_key_grants_while_it_is_not_isolated() -> None:
    authority = leader(Renewal(beat=1, sent_at=100.0))
    assert authority.may_grant(100.0 + ISOLATION_TIMEOUT_S - 0.1, last_contact_at=-math.inf)
    assert not authority.may_grant(100.0 + ISOLATION_TIMEOUT_S, last_contact_at=-math.inf)
    assert authority.may_grant(111.9, last_contact_at=111.0)
    assert not authority.may_grant(112.0, last_contact_at=111.0)


def test_with_witnesses_a_renewal_and_each_promise_permit_grants_briefly() -> None:
    authority = leader(Renewal(beat=1, sent_at=100.0, witnesses=BOTH))
    assert authority.grants_until == 100.0 + PROMISE_S
    authority.record_promise("a", 103.0)
    assert authority.grants_until == 103.0 + PROMISE_S


def test_a_promise_counts_only_if_the_key_names_the_witness() -> None:
    authority = leader(Renewal(beat=1, sent_at=100.0, witnesses=BOTH))
    authority.record_promise("c", 103.0)
    assert authority.grants_until == 100.0 + PROMISE_S


def test_the_grace_period_is_limited_by_every_key_that_a_successor_may_find() -> None:
    authority = leader(Renewal(beat=1, sent_at=100.0, grace_s=14.0))
    assert authority.grace_s == 14.0
    authority.record_sent(Renewal(beat=2, sent_at=101.0))
    assert authority.grace_s == 0.0
    authority.record_refused(2)
    assert authority.grace_s == 14.0
    authority.end()
    assert authority.grace_s == 0.0


def test_promises_do_not_last_longer_than_authority() -> None:
    authority = leader(Renewal(beat=1, sent_at=100.0, witnesses=BOTH))
    authority.record_promise("a", 111.9)
    assert authority.grants_until == 112.0


def test_an_unacknowledged_renewal_can_only_shorten_the_authority() -> None:
    """It may have been stored: a successor that finds it counts on less than the one before."""
    authority = leader(
        Renewal(beat=1, sent_at=100.0), Renewal(beat=2, sent_at=101.0, witnesses=BOTH)
    )
    assert authority.grants_until == 101.0 + PROMISE_S
    authority.record_refused(2)
    assert authority.grants_until == 112.0


def test_an_acknowledged_renewal_replaces_earlier_ones() -> None:
    authority = leader(
        Renewal(beat=1, sent_at=100.0, witnesses=BOTH), Renewal(beat=2, sent_at=101.0)
    )
    assert authority.grants_until == 100.0 + PROMISE_S
    authority.record_stored(2)
    assert authority.grants_until == 113.0


def test_one_witness_is_not_enough_to_be_named() -> None:
    authority = leader()
    authority.record_promise("a", 100.0)
    assert authority.next_witnesses(100.5) == ()
    authority.record_promise("b", 100.0)
    assert authority.next_witnesses(100.5) == BOTH
    assert authority.next_witnesses(100.0 + PROMISE_S) == ()


def test_an_ended_authority_permits_no_grants() -> None:
    authority = leader(Renewal(beat=1, sent_at=100.0))
    authority.end()
    assert authority.expires_at == authority.grants_until == -math.inf


def test_a_witness_refuses_older_terms_after_responding_to_a_successor() -> None:
    witness = Witness(0.0)
    assert witness.respond(question(4), 20.0).is_promised
    assert witness.respond(question(5, is_successor=True), 20.2).left_s == 20.0 + PROMISE_S - 20.2
    assert not witness.respond(question(4), 20.3).is_promised
    assert witness.respond(question(4, is_successor=True), 20.4).left_s is None
    assert witness.respond(question(5), 20.5).is_promised


def test_a_restarted_witness_assumes_that_it_has_made_promises() -> None:
    witness = Witness(100.0)
    assert (
        witness.respond(question(5, is_successor=True), 100.1).left_s == 100.0 + PROMISE_S - 100.1
    )
    assert not witness.respond(question(4), 100.2).is_promised
    assert not witness.respond(question(5), 100.0 + AUTHORITY_S - 0.1).is_promised
    assert witness.respond(question(5), 100.0 + AUTHORITY_S).is_promised


def test_a_witness_bounds_the_time_at_which_a_renewal_was_sent() -> None:
    witness = Witness(0.0)
    for now, beat in ((20.0, 7), (20.5, 7), (21.0, 8), (21.5, 8)):
        asked = WitnessQuestion(term=4, authority_s=AUTHORITY_S, process="p", beat=beat)
        witness.respond(asked, now)
    assert witness.sent_before("p", 8) == witness.sent_before("p", 7) == 21.0
    assert witness.sent_before("p", 9) == witness.sent_before("another", 8) == math.inf


def test_a_successor_assumes_the_full_authority_if_a_witness_does_not_respond() -> None:
    heritage = PredecessorLimits(
        witnesses=BOTH, unwitnessed_until=101.2, authority_until=112.0, dead_after_s=5.0
    )
    assert heritage.dead_at({"a": 100.0}) == 117.0
    assert heritage.dead_at({"a": 100.0, "b": 104.0}) == 109.0
    assert heritage.dead_at({"a": 100.0, "b": 100.0}) == 106.2


moments = st.floats(0.0, 30.0)
# What befalls a leader: a renewal (which witnesses and extra time it names, whether it is stored,
# whether that is answered), or a promise.
renewal = st.tuples(
    st.sampled_from([(), BOTH, ("a", "b", "c")]),
    st.booleans(),
    st.booleans(),
    st.floats(0, 2),
    st.sampled_from([0.0, 14.0, 120.0]),
)
promise = st.tuples(st.sampled_from("abc"), st.booleans(), st.floats(0, 0.4))


@given(
    actions=st.lists(st.tuples(st.floats(0.0, 1.5), renewal | promise), max_size=15),
    takes_after_s=st.floats(0.0, 3.0),
)
def test_no_leader_grants_after_its_successor_assumes_that_it_has_stopped(
    actions: list[tuple[float, tuple[object, ...]]], takes_after_s: float
) -> None:
    """For any loss of answers on both ways, and whichever renewal the successor finds in the store."""
    authority = leader(Renewal(beat=0, sent_at=0.0))
    authority.record_stored(0)
    witnesses = {name: Witness(-100.0) for name in "abc"}
    now, found, seen_at = 0.0, Renewal(beat=0, sent_at=0.0), 0.0
    for beat, (pause, action) in enumerate(actions, start=1):
        now += pause
        if len(action) == 3:
            name, is_reachable, takes_s = action
            answered_at = now + float(takes_s)  # type: ignore[arg-type]
            is_promised = witnesses[str(name)].respond(question(4), answered_at).is_promised
            if is_promised and is_reachable:
                authority.record_promise(str(name), now)
            continue
        names, is_stored, is_answered, takes_s, grace_s = action
        sent = Renewal(beat=beat, sent_at=now, witnesses=names, grace_s=grace_s)  # type: ignore[arg-type]
        authority.record_sent(sent)
        if is_stored:
            found, seen_at = sent, now + float(takes_s)  # type: ignore[arg-type]
            if is_answered:
                authority.record_stored(beat)
    took_at = max(now, seen_at) + takes_after_s
    answers = {}
    for name, witness in witnesses.items():
        left_s = witness.respond(question(5, is_successor=True), took_at).left_s
        assert left_s is not None
        answers[name] = took_at + left_s
    heritage = PredecessorLimits(
        witnesses=found.witnesses,
        unwitnessed_until=seen_at + PROMISE_S,
        authority_until=seen_at + AUTHORITY_S,
        dead_after_s=found.grace_s,
    )
    # Also where hosts may keep their guests for longer after each lease.
    assert authority.grants_until + authority.grace_s <= heritage.dead_at(answers) + 1e-9


def test_a_leader_with_witnesses_notices_its_isolation_sooner_and_can_give_everything_up() -> None:
    authority = leader(Renewal(beat=1, sent_at=100.0, witnesses=BOTH))
    authority.record_promise("a", 100.0)
    limit = 100.0 + WITNESSED_ISOLATION_TIMEOUT_S
    assert [authority.may_grant(limit + x, -math.inf) for x in (-0.1, 0.0)] == [True, False]
    assert authority.expires_at == 100.0 + AUTHORITY_S
    authority.end()
    assert (authority.masters_with_promise(100.0), authority.expires_at) == ((), -math.inf)


def test_a_witness_counts_the_leader_as_active_for_a_time_after_each_request() -> None:
    (witness := Witness(started_at=0.0)).respond(question(1), 100.0)
    assert witness.leader_active_until == 100.0 + LEADER_SILENCE_TIMEOUT_S


def test_a_witness_refuses_older_terms_after_a_promise_and_keeps_the_last_renewal() -> None:
    witness = Witness(0.0)
    witness.respond(WitnessQuestion(term=5, authority_s=AUTHORITY_S, process="p", beat=1), 20.0)
    assert not witness.respond(question(4), 21.0).is_promised
    assert witness.leader_active_until == witness.sent_before("p", 1) + LEADER_SILENCE_TIMEOUT_S


def test_a_successor_waits_for_earlier_leaders_but_not_for_promises_beyond_the_authority() -> None:
    limits = PredecessorLimits(
        witnesses=BOTH, unwitnessed_until=101.2, authority_until=112.0, earlier_dead_at=150.0
    )
    promises = {"a": 100.0, "b": 120.0}
    assert (limits.stopped_at(promises), limits.dead_at(promises)) == (112.0, 150.0)


def test_an_unacknowledged_renewal_is_no_contact_but_its_witnesses_count() -> None:
    authority = leader(
        Renewal(beat=1, sent_at=100.0), Renewal(beat=2, sent_at=100.5, witnesses=BOTH)
    )
    assert (authority.expires_at, authority.witnesses) == (100.0 + AUTHORITY_S, BOTH)
    assert not authority.may_grant(100.0 + WITNESSED_ISOLATION_TIMEOUT_S, -math.inf)
