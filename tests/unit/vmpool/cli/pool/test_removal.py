"""`vmpool host remove` selects the machine that the user sees in `vmpool host list`, or none."""

import pytest

from vmpool.cli.pool.removal import find_machine
from vmpool.client.errors import NotFound, UsageError

MACHINES = {"u1": {"name": "n1"}, "u2": {"name": "n2"}, "u3": {"name": "tiebreaker"}}


@pytest.mark.parametrize("wanted", ["u2", "n2", "oak"])
def test_a_renamed_machine_is_found_by_its_uuid_and_both_names(wanted: str) -> None:
    assert find_machine(MACHINES, {"u1": "n1", "u2": "oak"}, wanted) == ("u2", "n2")


def test_a_machine_without_a_host_is_found_by_its_name() -> None:
    assert find_machine(MACHINES, {}, "tiebreaker") == ("u3", "tiebreaker")


@pytest.mark.parametrize(
    "labels",
    [{"u1": "n2", "u2": "n1"}, {"u2": "n2", "revoked": "n2"}],
    ids=["exchanged labels", "the record of a revoked machine"],
)
def test_an_ambiguous_name_is_refused(labels: dict[str, str]) -> None:
    with pytest.raises(UsageError, match="several machines are named n2"):
        find_machine(MACHINES, labels, "n2")


def test_a_host_that_did_not_join_with_a_token_is_not_found() -> None:
    with pytest.raises(NotFound, match="host forget"):
        find_machine(MACHINES, {"u4": "manual"}, "manual")
