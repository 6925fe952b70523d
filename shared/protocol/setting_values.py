"""What a setting is: a key of `other_config` that means something to vmpool, with the values that it takes.

Rules: XenAPI has texts there, and clients have keys of their own beside these. So a value is checked when it is set, and a
text that came otherwise, as with an imported VM, counts as if there were none.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime, time
from difflib import get_close_matches
from typing import Final, Generic, TypeVar

from shared.protocol.ranges import Range, clamp_time
from shared.protocol.recurrence import Recurrence, read_recurrence, split_zone
from shared.protocol.time_zones import UTC_NAME, UnknownTimeZone, load_zone

COUNT_MAX: Final = 999_999
# How like a setting's name a key must be to be taken for a slip of the keyboard.
LIKE_MIN: Final = 0.9

T_co = TypeVar("T_co", covariant=True)


@dataclass(frozen=True, slots=True)
class Values(Generic[T_co]):
    """What a text can stand for: `read` returns that, or raises ValueError; `takes` tells people. `choices` are all, if few.

    `can_be` is for what is refused, but has to be understood where it is there nevertheless. `range` limits a number.
    """

    takes: str
    read: Callable[[str], T_co]
    choices: tuple[str, ...] = ()
    can_be: Callable[[str], bool] = bool
    range: Range | None = None

    @property
    def takes_with_range(self) -> str:
        """The description in `takes`, with the range if it does not state it."""
        is_stated = self.range is None or str(self.range) in self.takes
        return self.takes if is_stated else f"{self.takes} from {self.range}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting(Generic[T_co]):
    """One key of these classes. `default` counts where an object does not have it.

    `is_kept`: vmpool itself writes it down, and it is for nobody to set.
    """

    key: str
    classes: tuple[str, ...] = ("pool",)
    values: Values[T_co]
    default: T_co
    doc: str
    is_kept: bool = False

    def of(self, other_config: Mapping[str, str]) -> T_co:
        """Return the value that an object has."""
        if not (text := other_config.get(self.key)):
            return self.default
        try:
            return self.values.read(text)
        except ValueError:
            return self.default

    @property
    def default_text(self) -> str:
        """Return the default as people write it, "" if it is none of the values."""
        return "" if self.default in (None, ()) else str(self.default)

    def problem(self, text: str) -> str:
        """Return why a text cannot be its value, "" if it can."""
        try:
            self.values.read(text)
        except UnknownTimeZone as error:
            return str(error)
        except ValueError:
            is_one = False
        else:
            is_one = self.values.can_be(text)
        return "" if is_one else f"it takes {self.values.takes_with_range}"


def meant_by(key: str, names: Iterable[str]) -> str:
    """Return the setting for which another key was probably mistyped, "" if it is like none."""
    found = get_close_matches(key.lower().replace("_", "-"), names, n=1, cutoff=LIKE_MIN)
    return found[0] if found else ""


def whole(unit: str, maximum: int = COUNT_MAX) -> Values[int]:
    """Return the values of a setting that counts something, from 0 to `maximum`."""
    clamped = whole_in(Range(0, maximum))

    def read(text: str) -> int:
        # No version has accepted or used a larger value.
        if _natural(text) > COUNT_MAX:
            raise ValueError(text)
        return clamped.read(text)

    return replace(clamped, takes=f"a whole number of {unit}", read=read)


def whole_in(valid: Range) -> Values[int]:
    """Return the values of an integer setting. A stored value outside the range is clamped."""
    return Values(
        str(valid),
        lambda text: valid.clamp(_natural(text)),
        can_be=lambda text: int(text) in valid,
        range=valid,
    )


def _natural(text: str) -> int:
    if not (text.isascii() and text.isdecimal()):
        raise ValueError(text)
    return int(text)


def one_of(*choices: str) -> Values[str]:
    """Return the values of a setting that takes some words."""

    def read(text: str) -> str:
        if text not in choices:
            raise ValueError(text)
        return text

    return Values(f"{', '.join(choices[:-1])} or {choices[-1]}", read, choices)


def text_that(is_one: Callable[[str], bool], takes: str) -> Values[str]:
    """Return the values of a setting that is a text of some form."""

    def read(text: str) -> str:
        if not is_one(text):
            raise ValueError(text)
        return text

    return Values(takes, read)


def _share(text: str) -> float:
    share = float(text)
    if not (math.isfinite(share) and share >= 0):
        raise ValueError(text)
    return _SHARE_RANGE.clamp(share)


def _window(text: str) -> tuple[datetime, datetime]:
    begin, end = (datetime.fromisoformat(part) for part in text.split("/"))
    if begin.tzinfo is None or end.tzinfo is None:
        raise ValueError(text)
    return clamp_time(begin), clamp_time(end)


def _daily(text: str) -> Recurrence:
    times, zone = split_zone(text)
    at = time.fromisoformat(times)
    if at.tzinfo not in {None, UTC}:
        raise ValueError(text)
    load_zone(zone or UTC_NAME)
    return Recurrence(at.replace(tzinfo=None), time_zone=zone or UTC_NAME)


_SHARE_RANGE: Final = Range(0, 1)
SHARE: Final = Values(
    f"a share from {_SHARE_RANGE}, as 0.5",
    _share,
    can_be=lambda text: float(text) in _SHARE_RANGE,
    range=_SHARE_RANGE,
)
WINDOW: Final = Values("START/END in ISO 8601, as 2026-12-24T22:00Z/2026-12-25T02:00Z", _window)
TIME: Final = Values("a time, as 06:00", _daily)
RECURRENCE: Final = Values(
    "a time and optionally a zone, as 07:00, Mon-Fri 07:00 or Sat,Sun 22:30 Europe/Berlin",
    read_recurrence,
)
