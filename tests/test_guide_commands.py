"""The commands of the tested guides parse, and each block that does not run states a reason.

The release check runs the commands (tests/e2e/lab/test_*guide*.py).
"""

import re
import shlex
from collections.abc import Iterator
from itertools import groupby
from typing import Final

import pytest

from tests.e2e.lab.guide_steps import STEPS
from tests.source_files import ROOT
from tests.support.guides import (
    SHELL_LANGUAGES,
    TESTED_GUIDES,
    parse_blocks,
    read_guide,
    runnable_commands,
    shell_blocks,
    split_commands,
)
from tests.support.named_commands import usage_error

REASON_WORDS_MIN: Final = 4
OPERATOR: Final = re.compile(r"[|&;<>()\n]+")
# The words that may precede the program in a command.
PREFIX: Final = re.compile(r"sudo|do|ssh|root@\S+")
each_guide = pytest.mark.parametrize("guide", TESTED_GUIDES)


def vmpool_arguments(command: str) -> Iterator[list[str]]:
    """Yield the arguments of each call of `vmpool` in a shell command."""
    text = re.sub(r"\\\n| # .*", " ", command)
    lexer = shlex.shlex(text, posix=True, punctuation_chars="|&;<>()\n")
    lexer.whitespace, lexer.whitespace_split = " ", True
    for _, group in groupby(lexer, key=lambda word: bool(OPERATOR.fullmatch(word))):
        words = [*group]
        while words and PREFIX.fullmatch(words[0]):
            del words[0]
        if words[:1] == ["vmpool"]:
            yield words[1:]


@pytest.mark.parametrize(
    "command",
    [
        "vmpool vm shut web",
        "sudo vmpool vm stop web --kill",
        "vmpool vm clone web  # without a name",
        "vmpool vm migrate web",
        "vmpool vm show web db",
        "vmpool vm-throw vm=web",
        "for vm in a b; do\n    vmpool vm migrate $vm \\\n --to\ndone",
        "ssh root@n1 vmpool pool token n2 | cat",
    ],
)
def test_a_wrong_command_is_found(command: str) -> None:
    (arguments,) = vmpool_arguments(command)
    assert usage_error(arguments)


def test_a_script_is_split_into_complete_commands() -> None:
    commands = ["a \\\n  b  # it's c", "for x in 1; do\n  d\ndone", "cat <<END\ne\nEND", "f"]
    assert [*split_commands("\n\n".join(commands))] == commands
    with pytest.raises(ValueError, match="cannot parse"):
        list(split_commands("echo 'a\nb"))


@each_guide
def test_the_shell_and_the_cli_accept_each_command(guide: str) -> None:
    commands = [text for block in shell_blocks(guide) for text in split_commands(block.text)]
    calls = [arguments for text in commands for arguments in vmpool_arguments(text)]
    assert calls
    assert {shlex.join(x): error for x in calls if (error := usage_error(x))} == {}


@each_guide
def test_each_block_runs_or_has_a_reason(guide: str) -> None:
    text = read_guide(guide)
    blocks = [*parse_blocks(text)]
    # Another language would hide a block from the tests.
    others = [x for x in blocks if x.language not in SHELL_LANGUAGES]
    assert [x.text for x in others if x.language != "text" or "\nvmpool " in f"\n{x.text}"] == []
    reasons = [block.not_run for block in blocks if block.not_run]
    assert len(reasons) == text.count("<!--"), "a mark is misspelled, or precedes no block"
    assert [x for x in reasons if len(x.split()) < REASON_WORDS_MIN] == []
    tests = re.findall(r"tests/[\w/]+\.py", " ".join(reasons))
    assert [name for name in tests if not (ROOT / name).exists()] == []


@each_guide
def test_each_step_of_the_nightly_tests_has_a_command(guide: str) -> None:
    texts = [command.text for command in runnable_commands(guide)]
    assert [x for x in STEPS.get(guide, {}) if not any(text.startswith(x) for text in texts)] == []
