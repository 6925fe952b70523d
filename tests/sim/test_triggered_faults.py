"""A triggered fault hits the moment at which it aims, however short, and ends in time."""

from dataclasses import replace

import pytest

from vmpool.simulator.checks.coverage import Situation
from vmpool.simulator.faults.draw import draw_faults
from vmpool.simulator.faults.schedule import TriggeredFault
from vmpool.simulator.faults.triggered import AIMS
from vmpool.simulator.runs.simulation import Outcome, Simulation, suppress_logging
from vmpool.simulator.world.config import SWARM, TRIGGERED, SimulationConfig
from vmpool.simulator.world.processes import SimulationLoop, run_world

SEED = 8


def run_with(situation: Situation, *, lasts: float, downtime_s: float) -> Outcome:
    """Run a pool with protected VMs, whose only fault aims at the situation."""
    aim, kind = situation.name.lower(), AIMS[situation].kinds[0]
    fault = TriggeredFault(
        at=0.0, lasts=lasts, aim=aim, kind=kind, after_s=0.0, downtime_s=downtime_s
    )

    async def run(loop: SimulationLoop) -> Outcome:
        config = SimulationConfig(kinds=TRIGGERED, fault_phase_s=lasts, is_protected=True)
        simulation = Simulation(loop, SEED, config)
        simulation.faults = (fault,)
        return await simulation.run(0.0)

    with suppress_logging():
        outcome = run_world(run)
    assert not outcome.violations, str(outcome)
    return outcome


@pytest.mark.parametrize(
    "situation", [Situation.SOURCE_DIED_AT_HAND_OVER, Situation.DESTINATION_DIED_AFTER_COMMIT]
)
def test_fault_hits_a_moment_of_milliseconds_and_ends_with_the_run(situation: Situation) -> None:
    assert run_with(situation, lasts=12.0, downtime_s=1_000.0).situations.get(situation) == 1


def test_outage_ends_between_the_freeze_and_the_leaders_deadline() -> None:
    found = run_with(Situation.THAWED_BEFORE_DEADLINE, lasts=30.0, downtime_s=0.0).situations
    assert Situation.THAWED_BEFORE_DEADLINE in found
    assert Situation.FROZEN_GUEST_KILLED not in found


# A swarm disables half of the kinds for each seed, and some situations need three kinds.
@pytest.mark.parametrize(("kinds", "count"), [((), 500), ((SWARM,), 2_000)])
def test_a_campaign_aims_at_every_situation_that_has_a_trigger(
    kinds: tuple[str, ...], count: int
) -> None:
    config = SimulationConfig(kinds=kinds) if kinds else SimulationConfig()
    seeds = filter(config.has_triggered_faults, range(1, count + 1))
    faults = (x for seed in seeds for x in draw_faults(seed, config))
    aims = {x.aim for x in faults if isinstance(x, TriggeredFault)}
    assert aims == {situation.name.lower() for situation in AIMS}


def test_a_triggered_fault_can_be_selected_by_its_number() -> None:
    config = SimulationConfig()
    drawn = enumerate(draw_faults(SEED, config), 1)
    number, fault = next((n, x) for n, x in drawn if isinstance(x, TriggeredFault))
    assert draw_faults(SEED, replace(config, only=(number,))) == (fault,)
