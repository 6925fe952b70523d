"""`vmpool pool set` and `vmpool network set`: show and change vmpool's own settings."""

from typing import Annotated, Final

import typer

from shared.settings.definitions import MAIL_SERVER, RECIPIENTS
from vmpool.cli.commands.time_zones import report_other_zones
from vmpool.client.lookup import find
from vmpool.client.object_settings import (
    TIME_ZONE,
    SettingArguments,
    change_settings,
    parse_settings,
    show_settings,
)
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.render import Terminal

MAIL_TARGET_KEYS: Final = (MAIL_SERVER.key, RECIPIENTS.key)


def set_pool(
    context: typer.Context, settings: SettingArguments = None, *, as_json: JsonFlag = False
) -> None:
    """Show or change the settings of the pool."""
    wanted, terminal = parse_settings("pool", settings or ()), Terminal(is_json=as_json)
    with pool_session(context) as client:
        (pool,) = client.call("pool.get_all")
        change_settings(client, "pool", pool, wanted)
        show_settings(client, terminal, "pool", pool, wanted)
        if TIME_ZONE.key in wanted:
            report_other_zones(client, terminal)
        if any(wanted.get(key) for key in MAIL_TARGET_KEYS):
            # It is not sent automatically, because it also goes to the webhook and may page someone.
            terminal.print_note("No mail was sent. To test it, run `vmpool pool-send-test-alert`.")


def set_network(
    context: typer.Context,
    network: Annotated[str, typer.Argument(metavar="NETWORK", help="Name, UUID or reference.")],
    settings: SettingArguments = None,
    *,
    as_json: JsonFlag = False,
) -> None:
    """Show or change the settings of a network."""
    wanted = parse_settings("network", settings or ())
    with pool_session(context) as client:
        ref = find(client, "network", network)
        change_settings(client, "network", ref, wanted)
        show_settings(client, Terminal(is_json=as_json), "network", ref, wanted)
