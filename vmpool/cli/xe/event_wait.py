"""The xe command event-wait."""

from functools import partial
from typing import Final

from vmpool.cli.xe.arguments import Arguments
from vmpool.cli.xe.params import matching_records
from vmpool.cli.xe.values import ValueFormatter, fold
from vmpool.cli.xe.xe_classes import XE_CLASSES
from vmpool.client.errors import UsageError
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient
from vmpool.client.retry import retry_on_leader_change

NOT_EQUAL: Final = "/="
# Parameters from related objects, such as metrics, change without an event of the watched class.
RECHECK_INTERVAL_S: Final = 10.0


def event_wait(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
    """event-wait class=vm uuid=… power-state=halted: wait until an object has these values.

    A value written as /=VALUE matches any other value.
    """
    name = fold(arguments.require("class"))
    if (xe_class := XE_CLASSES.get(name)) is None:
        raise UsageError(f"class={name}: no such class")
    given = arguments.without("class").values
    excluded = {
        key: value.removeprefix(NOT_EQUAL)
        for key, value in given.items()
        if value.startswith(NOT_EQUAL)
    }
    filters = Arguments(members=arguments.members).with_defaults(given).without(*excluded)
    token = ""
    while True:
        # Get the token before reading the records, so that any later change ends the next wait.
        wait = partial(client.next_events, [xe_class.model.name], token, RECHECK_INTERVAL_S)
        token = retry_on_leader_change(client, wait, terminal.print_note)["token"]
        formatter = ValueFormatter(client)
        for record in matching_records(client, formatter, xe_class, filters).values():
            if all(
                xe_class.param(key).format_value(formatter, record) != x
                for key, x in excluded.items()
            ):
                return
