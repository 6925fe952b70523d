"""A host relies only on lease time that its leader knows of.

It counts a lease as lost only when the leader may have declared the host dead.
"""

from host_agent.core.control.lease import LeaseGuard
from shared.protocol.messages import LeaseGranted

NEW = LeaseGuard(host="a", lease_s=20.0, fence_s=3.0, run_until=120.0)


def grant(extra_s: float = 0.0) -> LeaseGranted:
    return LeaseGranted(term=1, lease_s=3.5, fence_s=1.5, peers={"b": "b"}, extra_s=extra_s)


def test_the_first_grant_replaces_the_initial_deadline_of_a_new_host() -> None:
    assert NEW.with_grant(grant(), sent_at=101.0).run_until == 104.5


def test_commands_survive_grace_periods_but_not_peer_promises() -> None:
    guard = NEW.with_grant(grant(extra_s=4.0), sent_at=100.0)
    assert (guard.losses_at(108.9), guard.losses_at(109.0)) == (guard.losses, guard.losses + 1)
    promised = guard.with_promises(guard.promise_s, asked_at=107.0)
    assert promised.losses_at(109.0) == guard.losses + 1
