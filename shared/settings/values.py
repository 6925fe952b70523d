"""The types that define a setting: a key of `other_config` that vmpool interprets.

XenAPI stores these values as strings, next to keys that belong to clients. A value is validated
when it is set. An unparsable value that arrived in another way, for example with an imported VM, is
treated as unset.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from difflib import get_close_matches
from typing import Final

from shared.limits.ranges import Range, clamp_time
from shared.schedules.recurrence import Recurrence, parse_recurrence, parse_time_of_day, split_zone
from shared.schedules.time_zones import UTC_NAME, UnknownTimeZone, load_zone

COUNT_MAX: Final = 999_999
# A key that is at least this similar to a setting's name is assumed to be a typo.
TYPO_SIMILARITY_MIN: Final = 0.9


@dataclass(frozen=True, slots=True)
class ValueType[T_co]:
    """The valid values of a setting, and their parser.

    Attributes:
        takes: A description of the valid values, for users.
        read: Converts the text to a value, or raises ValueError.
        choices: All valid values, if there are only a few.
        is_settable: An additional check when a value is set. A stored value that fails it is still
            parsed.
        range: The limits of a numeric value.
    """

    takes: str
    read: Callable[[str], T_co]
    choices: tuple[str, ...] = ()
    is_settable: Callable[[str], bool] = bool
    range: Range | None = None

    @property
    def takes_with_range(self) -> str:
        """The description in `takes`, followed by the range unless it already includes that."""
        is_stated = self.range is None or str(self.range) in self.takes
        return self.takes if is_stated else f"{self.takes} from {self.range}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting[T_co]:
    """The definition of one `other_config` key.

    Attributes:
        classes: The XenAPI classes whose objects can have the setting.
        values: The valid values.
        default: The value for an object without the key.
        doc: The description for users.
        is_internal: vmpool writes the key itself, and users are not meant to set it.
    """

    key: str
    classes: tuple[str, ...] = ("pool",)
    values: ValueType[T_co]
    default: T_co
    doc: str
    is_internal: bool = False

    def value_in(self, other_config: Mapping[str, str]) -> T_co:
        """Return the setting's value in `other_config`, or the default if unset or unparsable."""
        if not (text := other_config.get(self.key)):
            return self.default
        try:
            return self.values.read(text)
        except ValueError:
            return self.default

    @property
    def default_text(self) -> str:
        """The default as a user would enter it, or "" if the default is "unset"."""
        return "" if self.default in (None, ()) else str(self.default)

    def validation_error(self, text: str) -> str:
        """Return the reason why `text` is not a valid value, or "" if it is valid.

        The text must be parsable and pass `is_settable`. The reason describes the valid values, or
        is the error for an unknown time zone.
        """
        try:
            self.values.read(text)
        except UnknownTimeZone as error:
            return str(error)
        except ValueError:
            is_valid = False
        else:
            is_valid = self.values.is_settable(text)
        return "" if is_valid else f"it takes {self.values.takes_with_range}"


def suggest_setting(key: str, names: Iterable[str]) -> str:
    """Return the name in `names` of which `key` is probably a typo, or "" if none is similar.

    The key is compared in lower case, with underscores as hyphens. An exact match is also returned.
    """
    found = get_close_matches(key.lower().replace("_", "-"), names, n=1, cutoff=TYPO_SIMILARITY_MIN)
    return found[0] if found else ""


def count_of(unit: str, maximum: int = COUNT_MAX) -> ValueType[int]:
    """Return the value type for a count of `unit`, from 0 to `maximum`.

    A stored value above `maximum` is clamped; one above COUNT_MAX is unparsable.
    """
    clamped = integer_within(Range(0, maximum))

    def read(text: str) -> int:
        # No version has accepted or used a larger value.
        if _natural(text) > COUNT_MAX:
            raise ValueError(text)
        return clamped.read(text)

    return replace(clamped, takes=f"a whole number of {unit}", read=read)


def integer_within(valid: Range) -> ValueType[int]:
    """Return the value type for a non-negative integer in a range.

    A stored value outside the range is clamped, but a negative value is unparsable.
    """
    return ValueType(
        str(valid),
        lambda text: valid.clamp(_natural(text)),
        is_settable=lambda text: int(text) in valid,
        range=valid,
    )


def _natural(text: str) -> int:
    if not (text.isascii() and text.isdecimal()):
        raise ValueError(text)
    return int(text)


def one_of(*choices: str) -> ValueType[str]:
    """Return the value type for a fixed set of words."""

    def read(text: str) -> str:
        if text not in choices:
            raise ValueError(text)
        return text

    return ValueType(f"{', '.join(choices[:-1])} or {choices[-1]}", read, choices)


def text_matching(is_valid: Callable[[str], bool], takes: str) -> ValueType[str]:
    """Return the value type for strings that pass `is_valid`; `takes` describes them to users."""

    def read(text: str) -> str:
        if not is_valid(text):
            raise ValueError(text)
        return text

    return ValueType(takes, read)


def fraction_from(minimum: float, *, example: float) -> ValueType[float]:
    """Return the value type for a fraction from `minimum` to 1.

    A stored value outside these limits is clamped, but a negative value is unparsable.
    """
    valid = Range(minimum, 1)

    def read(text: str) -> float:
        share = float(text)
        if not (math.isfinite(share) and share >= 0):
            raise ValueError(text)
        return valid.clamp(share)

    return ValueType(
        f"a fraction from {valid}, such as {example}",
        read,
        is_settable=lambda text: float(text) in valid,
        range=valid,
    )


def _parse_window(text: str) -> tuple[datetime, datetime]:
    begin, end = (datetime.fromisoformat(part) for part in text.split("/"))
    if begin.tzinfo is None or end.tzinfo is None:
        raise ValueError(text)
    return clamp_time(begin), clamp_time(end)


def _parse_daily_time(text: str) -> Recurrence:
    times, zone = split_zone(text)
    at = parse_time_of_day(times)
    if at.tzinfo not in {None, UTC}:
        raise ValueError(text)
    load_zone(zone or UTC_NAME)
    return Recurrence(at.replace(tzinfo=None), time_zone=zone or UTC_NAME)


WINDOW: Final = ValueType(
    "START/END in ISO 8601, such as 2026-12-24T22:00Z/2026-12-25T02:00Z", _parse_window
)
TIME: Final = ValueType("a time, such as 06:00", _parse_daily_time)
RECURRENCE: Final = ValueType(
    "a time with optional days and zone, such as 07:00, Mon-Fri 07:00 or Sat,Sun 22:30 "
    "Europe/Berlin",
    parse_recurrence,
)
