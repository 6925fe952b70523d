"""`bench.growth` measures every CLI command and every view of the web UI, or says why it cannot."""

import re
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

import typer

from bench.growth.cases import CASES, NOT_RUN
from bench.growth.views import ADDRESSES
from tests.support.named_commands import usage_error
from vmpool.cli import app as cli
from vmpool.cli.suggestions import commands_of


def test_each_command_is_measured_or_has_a_reason() -> None:
    root: Any = typer.main.get_command(cli.app_for([]))
    commands = set(commands_of(root))
    measured = {x for x in commands if any(f"{case.line} ".startswith(f"{x} ") for case in CASES)}
    excused = {name for names in NOT_RUN for name in names.split(", ")}
    assert commands - measured == excused


def test_each_case_is_a_valid_command_line() -> None:
    errors = {case.line: usage_error(case.line.split()) for case in CASES}
    assert {line: error for line, error in errors.items() if error} == {}


def test_each_view_is_measured() -> None:
    source = (Path(__file__).parents[1] / "ui/src/navigation/navigation.ts").read_text()
    views = set(re.findall(r'\bview: "(\w+)"', source))
    assert views
    assert views <= {view for x in ADDRESSES for view in parse_qs(x).get("view", [])}
