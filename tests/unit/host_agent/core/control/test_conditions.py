"""The hysteresis between the findings of probes and the conditions of a host."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from host_agent.core.control.conditions import (
    ROUNDS_TO_CHANGE,
    Histories,
    after_round,
    current_conditions,
    inherit,
)
from shared.hardware.host_conditions import CONDITIONS_MAX, Dependency, Failure, HostCondition

FAILURES = {"H": Failure.HANGS, "F": Failure.FAILS, "X": Failure.FULL, "L": Failure.LOW}


def findings(letters: str) -> list[HostCondition]:
    known = (FAILURES[letter] for letter in letters if letter != ".")
    return [HostCondition(dependency=Dependency.SYSTEM_DISK, failure=x) for x in known]


def reported(rounds: str, *, inherited: str = "") -> str:
    """Return the condition after each round. A letter is a failure, and "." is health."""
    histories, result = inherit(findings(inherited)), ""
    letters = {failure: letter for letter, failure in FAILURES.items()}
    for letter in rounds:
        histories = after_round(histories, findings(letter))
        result += "".join(letters[x.failure] for x in current_conditions(histories)) or "."
    return result


@pytest.mark.parametrize(
    ("rounds", "conditions"),
    [
        pytest.param("HHHHH.HHHHH.HHHHH.", "..................", id="slow"),
        pytest.param("FFFFFF......", ".....FFFFFF.", id="outage"),
        pytest.param("HFHFHFHFHF", ".....FFFFF", id="alternating failures"),
        pytest.param("FFFFFF.....F.....F", ".....FFFFFFFFFFFFF", id="unstable recovery"),
        pytest.param("LLLLLLHLHHHHHHLLLLLL", ".....LLLLLLLLHHHHHHL", id="warning and hang"),
    ],
)
def test_a_condition_changes_only_after_consistent_findings(rounds: str, conditions: str) -> None:
    assert reported(rounds) == conditions


def test_an_inherited_condition_needs_as_many_healthy_rounds_as_any_other() -> None:
    assert reported("......", inherited="H") == "HHHHH."


@given(st.text("HFXL.", max_size=40))
def test_a_condition_begins_and_ends_only_after_unanimous_rounds(rounds: str) -> None:
    padding = "." * ROUNDS_TO_CHANGE
    found, result = padding + rounds, padding + reported(rounds)
    for end in range(ROUNDS_TO_CHANGE, len(found)):
        healthy = found[end + 1 - ROUNDS_TO_CHANGE : end + 1].count(".")
        was_healthy = result[end - 1] == "."
        assert (result[end] == ".") == {0: False, ROUNDS_TO_CHANGE: True}.get(healthy, was_healthy)


def test_the_worst_finding_about_a_dependency_counts() -> None:
    histories: Histories = {}
    for _ in range(ROUNDS_TO_CHANGE):
        histories = after_round(histories, findings("LHX"))
    assert current_conditions(histories) == tuple(findings("H"))


def test_many_networks_cannot_displace_a_condition_of_the_whole_host() -> None:
    networks = [
        HostCondition(dependency=Dependency.NETWORK, failure=Failure.FAILS, subject=f"br{number}")
        for number in range(CONDITIONS_MAX)
    ]
    conditions = current_conditions(inherit([*networks, *findings("H")]))
    assert len(conditions) == CONDITIONS_MAX
    assert findings("H")[0] in conditions
