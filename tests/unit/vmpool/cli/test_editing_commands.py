"""No option of a command that edits something has a default that would overwrite a current value."""

import re
from collections.abc import Iterator
from typing import Any, Final

import pytest
import typer

from pool_master.core.api.classes import CLASS_BY_NAME
from vmpool.cli.app import GROUPS, app_for
from vmpool.client.confirmation import RETENTION_EDITS

# A command edits if its name or its help says so.
EDITING: Final = re.compile(
    r"^(set|protect) |\bchange\b|not given (stay|remain)|you omit", re.IGNORECASE
)


def editing_commands() -> Iterator[tuple[str, Any]]:
    for group in GROUPS:
        root: Any = typer.main.get_command(app_for([group]))
        for name, command in root.commands[group].commands.items():
            if EDITING.search(f"{name} {command.help}"):
                yield f"{group} {name}", command


def test_editing_commands_can_tell_an_omitted_option_from_a_given_one() -> None:
    commands = dict(editing_commands())
    assert {"backup schedule", "vm replicate", "vm protect", "site add", "user set"} <= {*commands}
    with_defaults = [
        f"{name} {option.opts[0]}"
        for name, command in commands.items()
        for option in command.params
        if option.opts[0].startswith("--") and not option.required
        if option.default is not None and (option.default is not False or option.secondary_opts)
    ]
    assert with_defaults == []


@pytest.mark.parametrize("method", RETENTION_EDITS)
def test_a_preview_has_the_parameters_of_its_edit(method: str) -> None:
    class_name, _, name = method.partition(".")
    parameters = {
        message.name: [(each.name, each.default) for each in message.parameters]
        for message in CLASS_BY_NAME[class_name].methods
    }
    assert parameters[f"preview_{name}"] == parameters[name]
