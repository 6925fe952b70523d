"""Parses, changes and shows the KEY=VALUE settings of commands such as `vmpool pool set`.

The settings are declared in shared/settings/definitions.py.
"""

from collections.abc import Collection, Sequence
from typing import Annotated, Final

import typer

from shared.schedules.time_zones import UTC_NAME, load_zone
from shared.settings.definitions import MIGRATION_NETWORK, settings_of
from shared.settings.schedule_settings import SCHEDULE_KEYS, format_with_zone
from shared.settings.values import Setting, ValueType, suggest_setting
from vmpool.client.changes import Changes
from vmpool.client.errors import UsageError
from vmpool.client.lookup import find
from vmpool.client.output.render import Terminal, table
from vmpool.client.pool_client import PoolClient

SettingArguments = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="KEY=VALUE…",
        help="Settings to change. KEY= restores the default. Omit them to show all settings.",
    ),
]
# A field of the pool's record, not a key of its other_config.
TIME_ZONE: Final = Setting(
    key="time-zone",
    values=ValueType("an IANA name such as Europe/Berlin", load_zone),
    default=UTC_NAME,
    doc="the time zone of new schedules; existing schedules keep theirs",
)


def _settings_of(class_name: str) -> tuple[Setting[object], ...]:
    return (*([TIME_ZONE] if class_name == "pool" else ()), *settings_of(class_name))


def parse_settings(class_name: str, arguments: Sequence[str]) -> dict[str, str]:
    """Validate KEY=VALUE arguments for a XenAPI class, and return the values by key.

    An empty value means the default.

    Raises:
        UsageError: A key is unknown, has no "=", or has an invalid value.
    """
    known = {setting.key: setting for setting in _settings_of(class_name)}
    found = {}
    for argument in arguments:
        key, sign, value = argument.partition("=")
        if key not in known:
            suggestion = suggest_setting(key, known)
            advice = (
                f"did you mean {suggestion}?"
                if suggestion
                else f"valid settings are {', '.join(known)}"
            )
            raise UsageError(f"unknown {class_name} setting {key}: {advice}")
        if not sign:
            raise UsageError(
                f"{key} needs a value: use {key}=VALUE, or {key}= to restore the default"
            )
        if value and (problem := known[key].validation_error(value)):
            raise UsageError(f"{key} cannot be {value}: {problem}")
        found[key] = value
    return found


def change_settings(client: PoolClient, class_name: str, ref: str, values: dict[str, str]) -> None:
    """Set the given settings of an object in one request. An empty value restores the default."""
    changes = Changes()
    if TIME_ZONE.key in values:
        changes.add("pool.set_time_zone", ref, values[TIME_ZONE.key] or UTC_NAME)
    if network := values.get(MIGRATION_NETWORK.key):
        uuid = client.call("network.get_uuid", find(client, "network", network))
        values = values | {MIGRATION_NETWORK.key: uuid}
    for key, value in values.items():
        if key != TIME_ZONE.key:
            changes.set_key(class_name, ref, f"other_config:{key}", value)
    changes.apply(client)


def show_settings(
    client: PoolClient, terminal: Terminal, class_name: str, ref: str, only: Collection[str] = ()
) -> None:
    """Print the settings of an object that `only` names, or all of them if it is empty.

    The value is blank where the default applies.
    """
    other_config = client.call(f"{class_name}.get_other_config", ref)
    if class_name == "pool":
        record = client.call("pool.get_record", ref)
        other_config[TIME_ZONE.key] = record.get("time_zone", "")
    settings = [x for x in _settings_of(class_name) if not only or x.key in only]
    if terminal.is_json:
        terminal.print_json({x.key: other_config.get(x.key, "") for x in settings})
        return
    listing = table("SETTING", "VALUE", "DEFAULT", "DESCRIPTION")
    for setting in settings:
        meaning = f"{setting.doc} ({setting.values.takes})"
        value = other_config.get(setting.key, "")
        shown = (
            format_with_zone(value) if setting.key in SCHEDULE_KEYS.get(class_name, ()) else value
        )
        listing.add_row(setting.key, shown, setting.default_text, meaning)
    terminal.out.print(listing)
