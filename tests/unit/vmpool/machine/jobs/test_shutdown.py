"""Whether the pool can do without a machine that is shut down."""

import pytest

from vmpool.machine.jobs.shutdown import would_lose_quorum

WHOLE = {"log_store_state": "complete", "state": "standby"}
BEHIND = {"log_store_state": "behind", "state": "standby"}
AWAY = {"log_store_state": "behind", "state": "unreachable"}
NO_COPY = {"log_store_state": "none", "state": "standby"}


@pytest.mark.parametrize(
    ("masters", "is_needed"),
    [
        ({"n1": WHOLE, "n2": WHOLE, "n3": WHOLE}, False),
        ({"n1": WHOLE, "n2": WHOLE, "n3": AWAY}, True),
        ({"n1": WHOLE, "n2": WHOLE, "n3": BEHIND}, True),
        ({"n1": AWAY, "n2": WHOLE, "n3": WHOLE}, False),
        ({"n1": WHOLE, "n2": NO_COPY}, True),
        ({"n1": NO_COPY, "n2": WHOLE}, False),
        ({"n1": NO_COPY}, True),
    ],
)
def test_a_machine_is_needed_if_too_few_complete_copies_of_the_log_are_left(
    masters: dict[str, dict[str, str]], *, is_needed: bool
) -> None:
    assert would_lose_quorum(masters, "n1") == is_needed
