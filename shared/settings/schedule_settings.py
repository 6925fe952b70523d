"""Time zones of the settings that hold a time of day, such as `start-at`.

The zone is the last word of the value, as in a systemd calendar event, so it stays with a VM that
is replicated or moved to another pool. A stored value without a zone is in UTC.
"""

from collections.abc import Mapping
from typing import Final

from shared.schedules.recurrence import normalize_recurrence, split_zone
from shared.schedules.time_zones import UTC_NAME
from shared.settings.definitions import START_AT, STOP_AT, SUMMARY_AT

# By class, the keys of `other_config` that together form the schedule of an object.
SCHEDULE_KEYS: Final = {"VM": (START_AT.key, STOP_AT.key), "pool": (SUMMARY_AT.key,)}


def zone_of(text: str) -> str:
    """Return the time zone name in a stored setting such as "07:00 Europe/Berlin", or "UTC"."""
    return split_zone(text)[1] or UTC_NAME


def format_with_zone(text: str) -> str:
    """Return a stored setting such as "07:00" with its time zone, even if that is UTC.

    An empty value gives "".
    """
    return f"{split_zone(text)[0]} {zone_of(text)}" if text else ""


def with_zones(
    class_name: str, given: Mapping[str, str], *, current: Mapping[str, str], pool_zone: str
) -> dict[str, str]:
    """Return the `given` settings, with a zone added to each changed time that names none.

    `current` has the stored settings. An edit keeps the zone of the stored schedule, and a new
    schedule gets the pool's zone. Nothing is added while both are UTC, so clients read back exactly
    what they wrote.

    A changed time is normalized, because a replica's pool may have an older version.

    A new time prefers the zone of the schedule's other time, given or stored, to the pool's zone.
    Only the keys in SCHEDULE_KEYS for `class_name` are changed.
    """
    keys, result = SCHEDULE_KEYS.get(class_name, ()), dict(given)
    named = [zone for key in keys if (zone := split_zone(given.get(key, ""))[1])]
    stored = {key: zone_of(current[key]) for key in keys if current.get(key)}
    for key in keys:
        text = given.get(key, "")
        if not text or text == current.get(key):
            continue
        result[key] = text = normalize_recurrence(text)
        if not split_zone(text)[1]:
            zone = stored.get(key) or next(iter([*named, *stored.values()]), pool_zone)
            if not zone == pool_zone == UTC_NAME:
                result[key] = f"{text} {zone}"
    return result
