"""A volume with TPM state survives torn writes and the concurrent writers of a migration."""

import pytest

from host_agent.core.firmware.vtpm_slots import (
    SLOT_SIZE,
    VOLUME_SIZE,
    empty_volume,
    latest_record,
    next_write,
)


def apply(volume: bytes, offset: int, data: bytes) -> bytes:
    return volume[:offset] + data + volume[offset + len(data) :]


def volume_with(*copies: tuple[int, bytes]) -> bytes:
    volume = empty_volume()
    for copy in copies:
        volume = apply(volume, *next_write(volume, *copy))
    return volume


def latest(volume: bytes) -> tuple[int, bytes] | None:
    record = latest_record(volume)
    return None if record is None else (record.generation, record.contents)


def test_a_new_volume_is_empty_but_one_without_a_record_is_damaged() -> None:
    assert latest(empty_volume()) == (0, b"")
    assert latest(bytes(VOLUME_SIZE)) is None


@pytest.mark.parametrize("count", [1, 2, 3])
def test_a_torn_write_leaves_the_previous_state(count: int) -> None:
    copies = [(2, bytes([9 - number]) * 10_000) for number in range(count)]
    volume = volume_with(*copies)
    offset, data = next_write(volume, 2, b"n" * 10_000)
    assert latest(apply(volume, offset, data[:4096])) == copies[-1]
    assert latest(apply(volume, offset, data)) == (2, b"n" * 10_000)


def test_the_last_write_of_a_migrations_source_does_not_replace_the_destinations() -> None:
    volume = volume_with((2, b"first"), (2, b"second"))
    source, destination = next_write(volume, 2, b"source"), next_write(volume, 3, b"destination")
    assert latest(apply(apply(volume, *destination), *source)) == (3, b"destination")


def test_a_state_that_exceeds_its_slot_is_refused() -> None:
    with pytest.raises(ValueError, match="too large"):
        next_write(empty_volume(), 2, bytes(SLOT_SIZE))
