"""Every usual spelling of a value gives that value, and no other text causes an internal error."""

from contextlib import suppress
from datetime import UTC, datetime, time
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shared.limits.spellings import normalize_location, normalize_mac
from shared.schedules.durations import parse_duration
from shared.schedules.recurrence import DAYS, Recurrence, normalize_recurrence, parse_recurrence
from shared.schedules.time_zones import format_time
from shared.settings.schedule_settings import with_zones
from vmpool.cli.app import _all_commands
from vmpool.cli.typed_values import accept_usual_spellings
from vmpool.client.errors import UsageError
from vmpool.client.output.sizes import parse_rate, parse_size, parse_time

NOW = datetime(2027, 1, 5, tzinfo=UTC)
SPACES = st.sampled_from(["", " ", "\u00a0"])
CASES = st.sampled_from([str, str.lower, str.upper])
quick = settings(max_examples=100)


@quick
@given(st.integers(0, 9_999), st.integers(1, 4), SPACES, CASES)
def test_sizes(number: int, power: int, space: str, case: Any) -> None:
    start = f"{space}{number}{space}{'KMGT'[power - 1]}"
    assert {parse_size(case(start + end)) for end in ("", "i", "iB")} == {number * 1024**power}
    assert parse_size(case(f"{start}B")) == number * 1000**power


@quick
@given(st.integers(1, 9_999), st.integers(2, 3), SPACES)
def test_a_rate_says_whether_it_is_in_bits(number: int, power: int, space: str) -> None:
    start, amount = f"{number}{space}{'KMG'[power - 1]}", number * 1000**power
    assert {parse_rate(start + end) for end in ("B", "B/s", "Bps")} == {amount}
    assert {parse_rate(start + end) for end in ("bit", "Bit/s", "bps")} == {amount // 8}
    for text in (f"{start}b", f"{start}b/s", f"{start}ib", f"{start.lower()}bps"):
        with pytest.raises(UsageError, match="bits or bytes"):
            parse_rate(text)


@quick
@given(st.lists(st.integers(0, 99), min_size=4, max_size=4), SPACES)
def test_durations(counts: list[int], space: str) -> None:
    seconds = ((counts[0] * 24 + counts[1]) * 60 + counts[2]) * 60 + counts[3]
    for units in ("d h m s", "days hours minutes seconds", "D Hr MIN sec"):
        terms = (f"{x}{space}{unit}" for x, unit in zip(counts, units.split(), strict=True))
        assert parse_duration(space.join(terms)) == seconds


@quick
@given(
    at=st.builds(time, st.integers(0, 23), st.integers(0, 59)),
    days=st.sets(st.integers(0, 6), min_size=1).map(sorted),
    separator=st.sampled_from([",", ", ", " ", "; "]),
    letters=st.integers(2, 9),
    case=CASES,
    zone=st.sampled_from(["", " Europe/Berlin"]),
)
def test_schedules(
    *, at: time, days: list[int], separator: str, letters: int, case: Any, zone: str
) -> None:
    names = separator.join(DAYS[day][:letters] for day in days)
    expected = Recurrence(at, days=tuple(days), time_zone=zone.strip() or "UTC")
    half = "pm" if at.hour >= 12 else "a.m."
    for clock in (f"{at.hour}:{at:%M}", f"{at:%H.%M}", f"{at.hour % 12 or 12}:{at:%M} {half}"):
        text = f" {case(f'{names} {clock}')}{zone} "
        stored = with_zones("VM", {"start-at": text}, current={}, pool_zone="UTC")["start-at"]
        assert parse_recurrence(text) == parse_recurrence(stored) == expected
        assert stored.split(" ")[1:] == [f"{at:%H:%M}", *zone.split()]
        assert normalize_recurrence(stored) == stored


@pytest.mark.parametrize("days", ["Mon - Fri", "mon..fri", "Monday to Friday", "Weekdays at"])
def test_ranges_of_days(days: str) -> None:
    assert parse_recurrence(f"{days} 7am") == Recurrence(time(7), days=(0, 1, 2, 3, 4))


@quick
@given(st.integers(0, 4_000_000_000))
def test_a_printed_time_can_be_typed_again(seconds: int) -> None:
    moment = datetime.fromtimestamp(seconds, UTC)
    short = f"{moment.year}/{moment.month}/{moment.day} {moment.hour}:{moment:%M:%S} UTC"
    for text in (format_time(moment, seconds=True), moment.isoformat(), short):
        assert parse_time(text, NOW) == moment


@quick
@given(st.binary(min_size=6, max_size=6), CASES, SPACES)
def test_mac_addresses(mac: bytes, case: Any, space: str) -> None:
    short = ":".join(f"{octet:x}" for octet in mac)
    for text in (mac.hex("-"), mac.hex(".", 2), mac.hex("-", 3), mac.hex(), mac.hex(" "), short):
        assert normalize_mac(space + case(text)) == mac.hex(":")
    assert normalize_mac(mac.hex()[1:]) == mac.hex()[1:]


@quick
@given(st.lists(st.sampled_from([*"0159:.-/, TMbhip", "9" * 5_000, "2027-01-05", "Mon", "²", "٣"])))
def test_other_text_is_refused_without_an_internal_error(parts: list[str]) -> None:
    text = "".join(parts)
    for parse in (parse_size, parse_rate):
        with suppress(UsageError):
            assert 0 <= parse(text) < 2**63
    with suppress(UsageError):
        assert parse_time(text, NOW).tzinfo is UTC
    with suppress(ValueError):
        assert parse_recurrence(text) == parse_recurrence(normalize_recurrence(text))


def test_nfs_shares() -> None:
    assert {*map(normalize_location, ("nfs://nas/a b", " nas:/a b "))} == {"nas:/a b"}


def test_each_command_converts_its_parameters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/anna")
    accept_usual_spellings(root := _all_commands())

    def parse(group: str, command: str, *words: str) -> dict[str, Any]:
        return dict(root.commands[group].commands[command].make_context("", [*words]).params)

    found = parse("vm", "create", " web ", "--timeout=2m", "--ssh-key=~/a.pub")
    assert (found["name"], found["timeout"], *found["ssh_key"]) == ("web", 120, "/anna/a.pub")
    assert parse("vm", "add-nic", "web", "--mac=0200.00ab.cd03")["mac"] == "02:00:00:ab:cd:03"
    assert [*parse("vm", "add-tag", "web", " a ")["tags"]] == ["a"]
    assert [*parse("vm", "remove-tag", "web", " a ")["tags"]] == [" a "]
    for group in ("vm", "network", "group", "user", "token"):
        with pytest.raises(UsageError, match="only spaces"):
            parse(group, "create", " \t")
