"""The guest agent's lists of CPUs and memory blocks are untrusted input."""

import json

import pytest

from host_agent.core.domains.hotplug import parse_block_size, parse_units


def test_units_are_listed_by_number() -> None:
    response = '{"return": [{"id": 0, "online": true}, {"id": 3, "online": false}]}'
    assert parse_units(response, "id") == {0: True, 3: False}


@pytest.mark.parametrize(
    "response",
    [
        "",
        "[" * 100_000,
        '{"return": [1]}',
        '{"return": [{"id": []}]}',
        '{"return": {"size": -1}}',
        json.dumps({"return": [{"id": 0}] * 10_000}),
    ],
    ids=range(6),
)
def test_an_invalid_response_means_unknown(response: str) -> None:
    assert parse_units(response, "id") is None
    assert parse_block_size(response) is None
