"""Strings from users, other pools and old logs cannot inject anything into hosts.

They never become a separate line, argument, command or path.
"""

from collections import deque
from itertools import cycle
from pathlib import Path
from typing import Final

import pytest

from tests.fuzz.actions import fill_sr, replaced_in, sensible_orders
from tests.fuzz.agent_output import assert_harmless
from tests.fuzz.pools import fuzzed_pool
from tests.fuzz.texts import HOSTILE, HostileTexts, messages

# Every controller has seen the last strings after this time.
SETTLE_DELAY_S: Final = 16.0


@pytest.mark.parametrize(
    "texts_per_map", [1, pytest.param(len(HOSTILE), marks=pytest.mark.nightly)]
)
def test_no_method_lets_a_string_inject_anything_into_hosts(
    tmp_path: Path, texts_per_map: int
) -> None:
    pending, map_texts = deque(messages()), cycle(HOSTILE)
    while pending:
        with fuzzed_pool(1) as pool:
            texts = HostileTexts(pool, texts_per_map, map_texts)
            texts.listen()
            first = pending[0]
            while pending and not texts.is_crowded:
                texts.try_message(pending.popleft())
            pool.pool.wait(SETTLE_DELAY_S)
            pool.assert_well(f"the messages from {first} on")
        texts.assert_plain()
        for action in texts.told:
            assert_harmless(action, tmp_path)


@pytest.mark.parametrize("texts_per_field", [1, pytest.param(4, marks=pytest.mark.nightly)])
def test_hosts_write_and_run_no_part_of_an_unvalidated_string(
    tmp_path: Path, texts_per_field: int
) -> None:
    """As an old log may hold it, or a leader may send it that is older than a check."""
    texts, programs = cycle(HOSTILE), 0
    for order in sensible_orders(tmp_path):
        fill_sr(tmp_path)
        programs += assert_harmless(order, tmp_path)
        for _ in range(texts_per_field):
            for hostile in replaced_in(order, texts):
                fill_sr(tmp_path)
                assert_harmless(hostile, tmp_path)
    assert programs > 10, "hardly an order was carried out as far as to a program"
