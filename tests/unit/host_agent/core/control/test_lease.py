"""When a host may run guests, and when it must kill them."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from host_agent.core.control.lease import (
    PROMISE_LEAD_S,
    PROMISE_S_MAX,
    Expiring,
    Failsafe,
    Lapsed,
    LeaseGuard,
    MustFence,
    PeerRequest,
    PeerResponse,
    Valid,
)
from shared.protocol.fencing_exemptions import ALL_VMS, UnboundGuests
from shared.protocol.messages import LeaseGranted
from shared.settings.ha_timeout import (
    RECONNECT_MARGIN_S,
    TIMEOUT_S_DEFAULT,
    TIMEOUT_S_MAX,
    TIMEOUT_S_MIN,
)

LEASE_S = 6.0
FENCE_S = 3.0
PROMISE_S = 10.0
OTHERS = {"b": "b:1", "c": "c:1"}
FRESH = LeaseGuard(host="a", lease_s=LEASE_S, fence_s=FENCE_S, run_until=LEASE_S)
GRANT = LeaseGranted(term=1, lease_s=LEASE_S, fence_s=FENCE_S, peers={"a": "a:1", **OTHERS})
NOBODY: dict[str, PeerResponse | None] = {
    uuid: PeerResponse(host=uuid, has_lease=False, promise_s_max=PROMISE_S_MAX) for uuid in OTHERS
}


def leased(at: float = 0.0) -> LeaseGuard:
    return FRESH.with_grant(GRANT, sent_at=at)


def test_a_lease_is_timed_from_its_request() -> None:
    guard = leased(at=10.0)
    assert guard.status(10.0) == Valid(16.0)
    assert guard.status(15.99) == Expiring(16.0)
    assert guard.may_start(15.99)
    assert not guard.may_start(16.0)


def test_an_answer_to_an_older_request_does_not_shorten_the_lease() -> None:
    assert leased(at=10.0).with_grant(GRANT, sent_at=9.0) == leased(at=10.0)


def test_a_grant_without_a_peer_list_keeps_the_known_peers() -> None:
    again = replace(GRANT, peers={}, keeps_peers=True)
    guard = leased().with_grant(again, sent_at=1.0, known_peers=OTHERS)
    assert guard.others == OTHERS
    assert not guard.is_alone


def test_the_peers_are_asked_before_the_lease_ends() -> None:
    assert isinstance(leased().status(LEASE_S * 2 / 3), Expiring)


def test_guests_outlive_the_lease_if_no_peer_has_a_lease() -> None:
    guard = leased().with_peer_responses(NOBODY, PROMISE_S, asked_at=6.5)
    assert guard.status(6.6) == Failsafe(12.5)
    assert not guard.may_start(6.6)
    assert guard.status(12.5) == Lapsed(13.5)
    assert guard.status(13.5) == MustFence()


def test_one_unresponsive_peer_prevents_a_lease_extension() -> None:
    guard = leased().with_peer_responses({**NOBODY, "c": None}, PROMISE_S, asked_at=6.5)
    assert guard.status(7.0) == MustFence()


def test_a_peer_that_was_not_queried_counts_as_unresponsive() -> None:
    guard = leased().with_peer_responses({"b": NOBODY["b"]}, PROMISE_S, asked_at=6.5)
    assert guard.status(7.0) == MustFence()


def test_one_peer_with_a_lease_prevents_a_lease_extension() -> None:
    answers = {**NOBODY, "c": PeerResponse(host="c", has_lease=True, promise_s_max=PROMISE_S_MAX)}
    assert leased().with_peer_responses(answers, PROMISE_S, asked_at=6.5).status(7.0) == MustFence()


def test_a_response_from_the_wrong_host_counts_as_missing() -> None:
    answers = {**NOBODY, "c": NOBODY["b"]}
    assert leased().with_peer_responses(answers, PROMISE_S, asked_at=6.5).status(7.0) == MustFence()


def test_responses_after_the_fence_deadline_do_not_cancel_self_fencing() -> None:
    assert leased().with_peer_responses(NOBODY, PROMISE_S, asked_at=7.0).status(7.1) == MustFence()


def test_the_only_host_of_its_pool_keeps_its_guests() -> None:
    guard = FRESH.with_grant(replace(GRANT, peers={"a": "a:1"}), sent_at=0.0)
    assert guard.status(1e6) == Failsafe(math.inf)
    assert guard.watchdog_at == math.inf
    assert not guard.may_start(1e6)


def test_a_host_with_unknown_peers_does_not_assume_that_it_is_alone() -> None:
    assert FRESH.others is None
    assert FRESH.status(7.0) == MustFence()


def test_a_removed_host_kills_its_guests_even_if_it_was_the_only_host() -> None:
    """They may have been started elsewhere: on a proof of its death, or on an operator's word."""
    alone = FRESH.with_grant(replace(GRANT, peers={"a": "a:1"}, host_epoch=2), sent_at=0.0)
    gone = alone.with_removal(1.0)
    assert gone.status(1.0) == MustFence()
    assert math.isfinite(gone.watchdog_at)
    assert gone.watchdog_at <= 1.0
    again = gone.with_grant(replace(GRANT, host_epoch=0), sent_at=5.0)
    assert isinstance(again.status(5.0), Valid)
    assert (again.host_epoch, again.losses) == (0, alone.losses + 1)


def test_agent_and_watchdog_kill_in_time() -> None:
    guard = leased()
    assert guard.fence_at < guard.watchdog_at < LEASE_S + FENCE_S


def test_a_promise_binds_for_longer_than_the_peer_relies_on_it() -> None:
    asked_at = 100.0
    question = PeerRequest(asker="b", promise_s=leased().peer_request(0.0).promise_s)
    answer, guard = leased().answer_peer(question, asked_at)
    assert not answer.has_lease
    again = guard.with_grant(GRANT, sent_at=asked_at + 0.5)
    assert again.status(asked_at + 1.0) == Valid(asked_at + 6.5)
    relying = leased().with_peer_responses({}, PROMISE_S, asked_at=asked_at)
    dead_at = asked_at + relying.lease_s + relying.fence_s
    renewed = again.with_grant(GRANT, sent_at=dead_at)
    assert not renewed.may_start(dead_at)
    assert renewed.may_start(dead_at + 1.0)


def test_a_released_promise_no_longer_binds() -> None:
    question = PeerRequest(asker="b", promise_s=10.0)
    _, guard = leased().answer_peer(question, 100.0)
    guard = guard.with_grant(GRANT, sent_at=101.0)
    _, guard = guard.answer_peer(replace(question, is_release=True), 101.5)
    assert guard.may_start(101.5)


def test_a_peer_cannot_release_a_promise_to_another_peer() -> None:
    _, guard = leased().answer_peer(PeerRequest(asker="b", promise_s=10.0), 100.0)
    guard = guard.with_grant(GRANT, sent_at=101.0)
    _, guard = guard.answer_peer(PeerRequest(asker="c", promise_s=0, is_release=True), 101.5)
    assert not guard.may_start(101.5)


def test_a_host_with_a_lease_reports_it_and_promises_nothing() -> None:
    answer, guard = leased().answer_peer(PeerRequest(asker="b", promise_s=10.0), 1.0)
    assert answer.has_lease
    assert guard.may_start(1.0)


def test_a_gap_in_which_the_leader_may_have_declared_death_counts_as_a_loss_even_in_failsafe() -> (
    None
):
    guard = leased()
    assert guard.losses_at(5.0) == guard.losses_at(8.9)
    safe = guard.with_peer_responses(NOBODY, PROMISE_S, asked_at=6.5).with_peer_responses(
        NOBODY, PROMISE_S, asked_at=9.5
    )
    assert isinstance(safe.status(10.0), Failsafe)
    assert safe.losses_at(10.0) == guard.losses_at(5.0) + 1
    assert safe.with_grant(GRANT, sent_at=10.0).losses_at(10.0) == guard.losses_at(5.0) + 1


def test_a_short_gap_is_no_loss() -> None:
    assert leased().with_grant(GRANT, sent_at=8.0).losses_at(8.0) == leased().losses_at(0.0)


Step = tuple[str, float, float]
steps = st.lists(
    st.tuples(
        st.sampled_from(["grant", "nobody", "silence", "lease", "question", "release", "pass"]),
        st.floats(0.0, 20.0),
        st.floats(0.0, 8.0),
    ),
    max_size=40,
)


@given(steps)
def test_no_sequence_of_messages_and_stalls_extends_a_lease_beyond_its_grant(
    sequence: list[Step],
) -> None:
    """Each step: time passes (a freeze may be long), then a word arrives that was asked for `ago` before."""
    guard, now = FRESH, 0.0
    granted_sent_at = -math.inf
    vouched_at = 0.0  # The start of the agent, the last grant's request, or the last full round of the peers.
    for word, pause_s, ago_s in sequence:
        now += pause_s
        sent_at = max(0.0, now - ago_s)
        match word:
            case "grant":
                guard = guard.with_grant(GRANT, sent_at=sent_at)
                granted_sent_at = max(granted_sent_at, sent_at)
                vouched_at = max(vouched_at, sent_at)
            case "nobody":
                guard = guard.with_peer_responses(NOBODY, PROMISE_S, asked_at=sent_at)
                vouched_at = max(vouched_at, sent_at)
            case "silence":
                guard = guard.with_peer_responses(
                    {**NOBODY, "b": None}, PROMISE_S, asked_at=sent_at
                )
            case "lease":
                answers = {
                    **NOBODY,
                    "c": PeerResponse(host="c", has_lease=True, promise_s_max=PROMISE_S_MAX),
                }
                guard = guard.with_peer_responses(answers, PROMISE_S, asked_at=sent_at)
            case "question" | "release":
                question = PeerRequest(asker="b", promise_s=10, is_release=word == "release")
                _, guard = guard.answer_peer(question, now)
            case _:
                pass
        result = guard.status(now)
        if isinstance(result, Valid | Expiring) or guard.may_start(now):
            assert now < granted_sent_at + LEASE_S
        if not isinstance(result, MustFence):
            assert now < vouched_at + LEASE_S + FENCE_S
            assert guard.watchdog_at < vouched_at + LEASE_S + FENCE_S
        # Left alone, it fences in time: the kill is decided before the guests must be dead.
        assert isinstance(guard.status(max(now, vouched_at + LEASE_S + FENCE_S)), MustFence)


@given(steps)
def test_without_messages_the_status_changes_only_at_next_change(sequence: list[Step]) -> None:
    guard, now = FRESH, 0.0
    for word, pause_s, ago_s in sequence:
        now += pause_s
        if word == "grant":
            guard = guard.with_grant(GRANT, sent_at=max(0.0, now - ago_s))
        before = guard.next_change(now)
        assert before > now
        almost = now + (min(before, now + 100.0) - now) * 0.999
        assert type(guard.status(almost)) is type(guard.status(now))
        assert guard.may_start(almost) == guard.may_start(now)


def test_guests_keep_running_but_none_starts_during_the_grace_period() -> None:
    guard = leased().with_grant(replace(GRANT, extra_s=120.0), sent_at=1.0)
    assert guard.status(126.9) == Failsafe(127.0)
    assert not guard.may_start(8.0)
    # A shorter grant does not take back what was promised: the leader counts on that.
    assert guard.with_grant(GRANT, sent_at=2.0).run_until == 127.0
    assert isinstance(guard.status(128.1), MustFence)
    # Others may rely on it: it has no lease to start guests by.
    answer, _ = guard.answer_peer(PeerRequest(asker="b", promise_s=10.0), 8.0)
    assert not answer.has_lease


def test_no_promise_is_requested_until_the_grace_period_is_nearly_over() -> None:
    guard = leased().with_grant(replace(GRANT, extra_s=64.0), sent_at=1.0)
    ask_peers_at = guard.run_until - PROMISE_LEAD_S
    assert not guard.needs_peers(ask_peers_at - 0.1)
    assert guard.peer_request(ask_peers_at - 0.1).promise_s == 0.0
    assert guard.next_change(10.0) == ask_peers_at
    assert guard.needs_peers(ask_peers_at)
    assert guard.with_peer_responses(NOBODY, 0.0, asked_at=ask_peers_at - 0.1) == guard


@given(timeout_s=st.integers(TIMEOUT_S_MIN, TIMEOUT_S_MAX))
def test_promises_last_for_every_timeout(timeout_s: int) -> None:
    kept_s = timeout_s + RECONNECT_MARGIN_S
    guard = leased().with_grant(replace(GRANT, extra_s=kept_s - LEASE_S), sent_at=1.0)
    question = guard.peer_request(now := guard.ask_peers_at)
    answers = {}
    for uuid in OTHERS:
        peer = LeaseGuard(host=uuid, lease_s=LEASE_S, fence_s=FENCE_S, run_until=0.0)
        answers[uuid], peer = peer.answer_peer(question, now)
        assert peer.promised_until > now + kept_s + FENCE_S
    promised = guard.with_peer_responses(answers, question.promise_s, asked_at=now)
    assert math.isclose(promised.run_until, now + kept_s)
    assert promised.without_promises() == guard


def test_a_peer_is_relied_on_only_for_its_own_limit() -> None:
    guard = leased().with_grant(replace(GRANT, extra_s=604.0), sent_at=1.0)
    now = guard.ask_peers_at
    answers = {**NOBODY, "c": PeerResponse(host="c", has_lease=False, promise_s_max=60.0)}
    promised = guard.with_peer_responses(answers, guard.peer_request(now).promise_s, asked_at=now)
    assert guard.run_until < promised.run_until < now + 60.0 - FENCE_S


def test_being_declared_dead_during_the_grace_period_counts_as_a_loss() -> None:
    guard = leased().with_grant(replace(GRANT, extra_s=64.0), sent_at=1.0)
    assert guard.with_grant(GRANT, sent_at=30.0).losses == guard.losses
    assert guard.with_grant(replace(GRANT, host_epoch=1), sent_at=30.0).losses == guard.losses + 1


def test_a_host_that_its_pool_does_not_know_has_no_grace_period() -> None:
    """A pool that was restored from an older backup cannot know this host's timeout."""
    guard = leased().with_grant(replace(GRANT, extra_s=604.0), sent_at=1.0)
    answers = {**NOBODY, "b": PeerResponse(host="b", has_lease=True, knows_asker=False)}
    disowned = guard.with_peer_responses(answers, 0.0, asked_at=20.0)
    assert disowned.watchdog_at < 20.0 + FENCE_S


def test_a_promise_to_a_dead_peer_is_void_unless_it_was_renewed_meanwhile() -> None:
    guard = leased().with_promise_to("b", 70.0, 100.0).with_promise_to("c", 70.0, 100.0)
    dead = {"b": guard.promises["b"]}
    assert [*guard.without_promises_to(dead).promises] == ["c"]
    renewed = guard.with_promise_to("b", 70.0, 101.0)
    assert renewed.without_promises_to(dead) == renewed


def test_the_timeline_after_the_last_grant() -> None:
    guard = FRESH.with_grant(replace(GRANT, extra_s=60.0), sent_at=100.0)
    moments = [100.0]
    while math.isfinite(moment := guard.next_change(moments[-1])):
        moments.append(moment)
    assert moments == [100.0, 104.0, 106.0, 166.0 - PROMISE_LEAD_S, 166.0, 167.0]
    assert (guard.renewal_overdue_at, guard.watchdog_at, guard.loss_at) == (102.0, 168.0, 169.0)
    extended = guard.with_promises(PROMISE_S_MAX, asked_at=160.0)
    assert (guard.writes_until, extended.writes_until) == (167.0, 167.0)
    assert guard.with_failover(110.0).writes_until == 111.0
    assert guard.hardware_timeout_s == 66


@pytest.mark.parametrize(
    "changes", [{"peers": {}}, {"unbound": UnboundGuests(version=(1, 1), vms=(ALL_VMS,))}], ids=str
)
def test_a_host_that_never_self_fences_survives_a_long_stall(changes: dict[str, object]) -> None:
    guard = FRESH.with_grant(replace(GRANT, **changes), sent_at=0.0)
    assert guard.hardware_timeout_s == TIMEOUT_S_DEFAULT + RECONNECT_MARGIN_S
    assert math.isinf(guard.fence_at) is math.isinf(guard.watchdog_at) is ("peers" in changes)
    assert leased().hardware_timeout_s == TIMEOUT_S_MIN


def test_only_leases_without_a_gap_or_a_postponed_failover_add_up() -> None:
    renewed = leased(10.0).with_grant(GRANT, sent_at=15.0)
    assert [renewed.leased_s(now) for now in (20.0, 21.0)] == [10.0, 0.0]
    assert renewed.with_grant(GRANT, sent_at=21.0).leased_s(22.0) == 1.0
    postponed = replace(GRANT, is_failover_postponed=True)
    assert renewed.with_grant(postponed, sent_at=16.0).leased_s(17.0) == 1.0


def test_a_grant_keeps_the_peers_promises_and_the_newer_list_of_guests() -> None:
    newer, older = (UnboundGuests(version=(1, n), vms=(str(n),)) for n in (2, 1))
    guard = FRESH.with_grant(replace(GRANT, unbound=newer), sent_at=0.0)
    guard = guard.with_promises(100.0, asked_at=1.0)
    late = guard.with_grant(replace(GRANT, term=0, unbound=older), sent_at=2.0)
    assert (late.term, late.with_grant(replace(GRANT, term=2), sent_at=3.0).term) == (1, 2)
    assert (late.unbound, late.run_until) == (newer, guard.run_until)
    assert guard.with_removal(3.0).host_epoch == FRESH.host_epoch


def test_a_peer_is_known_until_a_grant_omits_it_and_a_mere_query_gets_no_promise() -> None:
    def knows(guard: LeaseGuard, asker: str) -> bool:
        response, after = guard.answer_peer(PeerRequest(asker=asker, promise_s=0.0), 50.0)
        assert after.promises == {}
        return response.knows_asker

    assert [knows(FRESH, "x"), knows(leased(), "b"), knows(leased(), "x")] == [True, True, False]


@pytest.mark.parametrize(
    ("asked_at", "leased_s", "asker_epoch", "must_kill"),
    [(17.0, 16.0, 0, True), (16.9, 16.0, 0, False), (17.0, 15.9, 0, False), (8.0, 0.0, 1, True)],
)
def test_one_peers_report_of_a_failover_forbids_freezing_until_the_next_grant(
    asked_at: float, leased_s: float, asker_epoch: int, *, must_kill: bool
) -> None:
    guard = FRESH.with_grant(replace(GRANT, extra_s=10.0), sent_at=0.0)
    peer = PeerResponse(host="b", has_lease=True)
    answers = {"b": peer, "c": replace(peer, host="c", leased_s=leased_s, asker_epoch=asker_epoch)}
    after = guard.with_peer_responses(answers, PROMISE_S, asked_at=asked_at)
    assert after.may_freeze is not must_kill
    assert after.run_until == after.without_promises().run_until == min(16.0, asked_at)
    assert (after.with_promises(100.0, asked_at=7.0) == after) is must_kill
    assert after.with_grant(GRANT, sent_at=0.0) == after, "a duplicate grant proves nothing"
    assert after.with_grant(GRANT, sent_at=20.0).may_freeze
    assert not FRESH.with_peer_report(0.0, asker_epoch, now=asked_at).must_kill


def test_no_guest_is_exempt_on_a_host_that_the_pool_does_not_know() -> None:
    unbound = UnboundGuests(version=(1, 1), vms=("vm",))
    guard = FRESH.with_grant(replace(GRANT, unbound=unbound, extra_s=60.0), sent_at=0.0)
    answers = {"b": PeerResponse(host="b", has_lease=True, knows_asker=False)}
    removed = guard.with_removal(8.0)
    for after in (removed, guard.with_peer_responses(answers, 0.0, asked_at=8.0)):
        assert (after.unbound, after.may_freeze) == (replace(unbound, vms=()), False)
        assert after.without_promises().status(9.0) == MustFence()
    assert (removed.needs_peers(8.0), removed.peer_request(8.0).promise_s) == (True, 0.0)


@pytest.mark.parametrize(("may_thaw", "losses"), [(True, 0), (False, 1)])
def test_a_long_gap_is_a_loss_unless_the_grant_allows_thawing(may_thaw: bool, losses: int) -> None:
    after = leased().with_grant(replace(GRANT, may_thaw=may_thaw), sent_at=leased().loss_at)
    assert after.losses == leased().losses + losses


def test_a_promise_is_limited_is_never_shortened_and_is_dropped_when_it_expires() -> None:
    guard = leased().with_promise_to("b", 2 * PROMISE_S_MAX, 10.0).with_promise_to("c", 0.5, 10.0)
    assert guard.promises == {"b": 10.0 + PROMISE_S_MAX, "c": 10.5}
    assert guard.with_promise_to("b", 1.0, 10.5).promises == {"b": 10.0 + PROMISE_S_MAX}


def test_a_host_reports_dead_peers_even_if_no_guest_needs_a_lease() -> None:
    unbound = UnboundGuests(version=(1, 1), vms=(ALL_VMS,))
    guard = FRESH.with_grant(replace(GRANT, unbound=unbound, dead_hosts={"b": 3}), sent_at=10.0)
    responses = [guard.answer_peer(PeerRequest(asker=x, promise_s=0.0), 12.0)[0] for x in OTHERS]
    assert [(x.leased_s, x.asker_epoch) for x in responses] == [(2.0, 3), (2.0, 0)]
    assert guard.may_peers_freeze
