"""The simulation's checks detect known bugs that are planted deliberately.

Each bug was made, or nearly made, in this or another project. A check must detect it within
`within` seeds, starting at `first`, which detected it at the time of writing. The check is named
too, because an accidental detection may not recur. `kinds` are the faults that expose the bug
soonest. If faults must coincide to the second, `scenario` names a scripted scenario in which they
do. Bugs are tested in parallel, each in its own process.

Some bugs are harmless while another safeguard works. They are tested in pairs: each alone does no
harm, and both together do.

`find_seeds.py` finds new values for `first` when seeds have changed their behaviour.
"""

from dataclasses import dataclass
from functools import cache
from typing import Final

import pytest

from tests.sim.planted.catalog import BUGS, Bug, seeds_that_see, seen_in
from tests.support.parallel import background_processes


@dataclass(frozen=True, slots=True, kw_only=True)
class SecondNet:
    """Two bugs that hurt only together, and the scenario in which they do."""

    first: str
    second: str
    scenario: str
    seen_by: str


SECOND_NETS: Final = (
    SecondNet(
        first="grants_on_nobodys_word",
        second="grants_while_it_hears_nobody",
        scenario="leader-and-host-are-split-off",
        seen_by="12 ",
    ),
    SecondNet(
        first="takes_its_deafness_for_silence",
        second="grants_while_it_hears_nobody",
        scenario="deaf-leader",
        seen_by="step",
    ),
    SecondNet(
        first="takes_commands_of_a_former_leader",
        second="forgets_the_former_life_with_its_leader",
        scenario="start-of-a-former-leader",
        seen_by="14 ",
    ),
    SecondNet(
        first="starts_a_former_incarnation",
        second="forgets_what_it_has_replaced",
        scenario="commands-come-again",
        seen_by="14 ",
    ),
    SecondNet(
        first="drops_by_name",
        second="forgets_what_it_has_dropped",
        scenario="copy-is-dropped-while-its-vm-runs-anew",
        seen_by="13 ",
    ),
    SecondNet(
        first="acknowledges_before_it_appends",
        second="shows_a_new_leader_nothing",
        scenario="guest-ends-as-the-log-stalls",
        seen_by="step",
    ),
)


@cache
def found() -> dict[str, list[str]]:
    with background_processes() as processes:
        return dict(
            zip((bug.name for bug in BUGS), processes.map(seeds_that_see, BUGS), strict=True)
        )


@pytest.mark.nightly
@pytest.mark.timeout(1_200)  # the first one waits for all
@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
def test_planted_bug_is_detected(bug: Bug) -> None:
    seen = found()[bug.name]
    assert any(text.startswith(bug.seen_by) for text in seen), f"{bug.within} seeds: {seen}"


@pytest.mark.parametrize("net", SECOND_NETS, ids=lambda net: net.first)
def test_second_safeguard_catches_what_the_first_misses(net: SecondNet) -> None:
    assert seen_in(net.scenario, net.first) == []
    assert seen_in(net.scenario, net.second) == []
    seen = seen_in(net.scenario, net.first, net.second)
    assert any(text.startswith(net.seen_by) for text in seen), seen
