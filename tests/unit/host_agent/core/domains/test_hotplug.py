"""The guest agent's lists of CPUs and memory blocks, and a domain's metadata, are untrusted."""

import json

import pytest

from host_agent.core.domains.hotplug import dimm_xml, memory_size, parse_block_size, parse_units
from shared.protocol.hotplug import MEMORY_STEP, MIB, dimm_size
from shared.xenapi.errors import OperationNotAllowed
from tests.contract.hypervisors import config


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


@pytest.mark.parametrize(
    ("recorded", "expected"),
    [(256 * MIB, 1024 * MIB), (4096 * MIB, 1024 * MIB), (1024 * MIB - 5, 1024 * MIB - 5)],
)
def test_false_metadata_cannot_enlarge_a_dimm(recorded: int, expected: int) -> None:
    """I8 for a domain that has migrated from another pool."""
    xml = "<domain><maxMemory/><cpu><numa><cell memory='1048576'/></numa></cpu></domain>"
    metadata = config(memory_static_max=recorded, memory_limit=8192 * MIB)
    assert memory_size(xml, metadata) == expected
    assert f">{MEMORY_STEP // 1024}</size>" in dimm_xml(xml, metadata, expected + MEMORY_STEP)


@pytest.mark.parametrize(("current", "advice"), [(1024 * MIB, "3840 MiB"), (10**9, "4087007744 B")])
def test_an_unaligned_size_is_refused_with_the_next_possible_size(
    current: int, advice: str
) -> None:
    with pytest.raises(OperationNotAllowed, match=advice):
        dimm_size(current, 4 * 10**9, limit=8192 * MIB, slots_used=0)
