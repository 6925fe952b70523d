"""Finds `vmpool` commands in a text, and checks that they exist."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from typing import Any

import typer

from vmpool.cli import app as cli
from vmpool.cli.app import OPTIONS_WITH_VALUE
from vmpool.cli.xe.arguments import parse_arguments
from vmpool.cli.xe.command import validate_verb
from vmpool.client.errors import UsageError

QUOTED = re.compile(r"(?:`|'|<code>)(?:sudo )?vmpool ([^`'<\n\\]+)")
WRAPPED = re.compile(r"`(?:sudo\s+)?vmpool\s+([^`]+)`")
BLOCK = re.compile(r"```(?:console|sh)\n(.*?)```", re.DOTALL)
TYPED = re.compile(r"^\s*(?:sudo )?vmpool (.+)$", re.MULTILINE)
OPTION = re.compile(r"--?[a-z][a-z-]*")
# Matches a placeholder for the reader's own value, in documents or in code.
PLACEHOLDER = re.compile(r"[^a-z]|.*[^\w-]")


def commands_in(text: str) -> Iterator[str]:
    """Return the arguments of each command in a text."""
    yield from QUOTED.findall(text)
    # A double quote is the end of a string in source code, which `strings_in` covers.
    yield from (" ".join(found.split()) for found in WRAPPED.findall(text) if '"' not in found)
    for block in BLOCK.findall(text):
        yield from TYPED.findall(block.replace("\\\n", " "))


def strings_in(source: str) -> Iterator[str]:
    """Yield each string of a Python module as a whole, with "X" for each value of an f-string."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr):
            yield "".join(str(x.value) if isinstance(x, ast.Constant) else "X" for x in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def is_xe_command(word: str) -> bool:
    """Return whether the word is a supported `xe` command."""
    try:
        validate_verb(word)
    except UsageError:
        return False
    return True


def unknown_word(command: Any, arguments: str) -> str:
    """Return the first unknown subcommand or option in `arguments`, or "" if there is none.

    For `xe` commands, only the command name is checked.
    """
    known = {"--help", "-h"}
    words = re.split(r" [|>#] ?", f"{arguments} ")[0].split()
    for before, word in pairwise(["", *words]):
        known |= {name for parameter in command.params for name in parameter.opts}
        if OPTION.fullmatch(word.partition("=")[0]) or before in OPTIONS_WITH_VALUE:
            continue
        if not hasattr(command, "commands"):
            break
        if PLACEHOLDER.match(word):
            return ""
        if "-" in word and word not in command.commands and command.name == "vmpool":
            return "" if is_xe_command(word) else word
        if word not in command.commands:
            return word
        command = command.commands[word]
    known |= {
        name
        for parameter in command.params
        for name in (*parameter.opts, *parameter.secondary_opts)
    }
    options = (word.partition("=")[0] for word in words)
    return next((word for word in options if OPTION.fullmatch(word) and word not in known), "")


@cache
def root_command() -> Any:
    return typer.main.get_command(cli.app_for([]))


def usage_error(arguments: list[str]) -> str:
    """Return why the CLI would reject these arguments, or "". Their values are not checked."""
    command, words = root_command(), cli.translate_xe_arguments(arguments)
    try:
        if words[0] == cli.XE:
            validate_verb(words[1])
            parse_arguments(words[2:])
            return ""
        while hasattr(command, "commands"):
            command, words = command.commands[words[0]], words[1:]
        given, extra, _ = command.make_parser(typer.Context(command)).parse_args([*words])
    except Exception as error:  # noqa: BLE001 - the class depends on typer's version
        return repr(error)
    required = (x.name for x in command.params if x.required)
    missing = [name for name in required if not isinstance(given.get(name), str | list | tuple)]
    return f"missing {missing}, unexpected {extra}" if missing or extra else ""
