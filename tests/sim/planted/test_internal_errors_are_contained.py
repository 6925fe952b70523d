"""An unexpected exception at a component boundary is reported, and kills no process.

Each listed function fails on its first call, in a scenario that later kills a process. The scenario
must still run as written.
"""

from typing import Any, Final

import pytest

from host_agent.shell.agent import Agent
from host_agent.shell.reports.guest_watch import GuestWatch
from host_agent.shell.reports.reporter import Reporter
from pool_master.shell.audit.publisher import EventPublisher
from pool_master.shell.election.registry import MasterRegistry
from pool_master.shell.hosts.commands import CommandSender
from pool_master.shell.hosts.failure_detector import FailureDetector
from pool_master.shell.hosts.unbound_lists import UnboundLists
from pool_master.shell.leader import reconcile_loop
from pool_master.shell.leader.notifier import Notifier
from pool_master.shell.leader.outgoing import OutgoingVms
from pool_master.shell.leader.reconcile_loop import Controller, ReconcileLoop
from vmpool.simulator.runs import simulation
from vmpool.simulator.scenarios.player import play
from vmpool.simulator.scenarios.reader import load_scenario

AS_THE_LEADER_IS_KILLED: Final = (
    (CommandSender, "_on_commit"),
    (CommandSender, "_deliver"),
    (CommandSender, "_replan"),
    (FailureDetector, "_suspects"),
    (UnboundLists, "list_for_lease"),
    (EventPublisher, "_resync"),
    (ReconcileLoop, "_run_controller"),
    (Notifier, "run"),
    (OutgoingVms, "_on_commit"),
    (MasterRegistry, "archived_position"),
    (GuestWatch, "poll_all"),
)
AS_AN_AGENT_IS_KILLED: Final = (
    (Agent, "_report_inventory"),
    (Agent, "_receive_commands"),
    (Reporter, "_send"),
)


class _Planted(Exception):
    """An exception that no product code expects."""


def fails_first(patch: pytest.MonkeyPatch, place: Any, name: str) -> list[str]:
    """Make a function fail once, and return a list that receives its name when it has failed."""
    function, failed = getattr(place, name), list[str]()

    def fails(*arguments: Any, **named: Any) -> Any:
        if failed:
            return function(*arguments, **named)
        failed.append(name)
        raise _Planted(name)

    patch.setattr(place, name, fails)
    return failed


@pytest.mark.parametrize(
    ("scenario", "seams"),
    [("leader-killed", AS_THE_LEADER_IS_KILLED), ("agent-restarts", AS_AN_AGENT_IS_KILLED)],
)
def test_pool_keeps_working_after_internal_errors(
    monkeypatch: pytest.MonkeyPatch, scenario: str, seams: tuple[tuple[Any, str], ...]
) -> None:
    failed = [fails_first(monkeypatch, place, name) for place, name in seams]
    monkeypatch.setattr(simulation, "reported_internal_errors", lambda _pool: [])
    played = play(load_scenario(scenario))
    assert played.is_passed, str(played)
    assert [names for (_, name), names in zip(seams, failed, strict=True) if names != [name]] == []


def test_simulation_detects_a_non_fatal_internal_error(monkeypatch: pytest.MonkeyPatch) -> None:
    fails_first(monkeypatch, GuestWatch, "poll_all")
    (seen,) = play(load_scenario("leader-killed")).differences
    assert "internal error" in seen
    assert "_Planted" in seen


def test_alert_names_a_failed_controller_by_its_display_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fail(*_arguments: Any) -> Any:
        raise _Planted

    controllers = (*reconcile_loop.CONTROLLERS, Controller("storage overcommitment", fail))
    monkeypatch.setattr(reconcile_loop, "CONTROLLERS", controllers)
    (seen,) = play(load_scenario("leader-killed")).differences
    assert "storage overcommitment: failed because of an internal error" in seen
