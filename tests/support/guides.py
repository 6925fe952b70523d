"""Reads the commands of the how-to guides, for tests that follow them.

All shell blocks of the `TESTED_GUIDES` run in order on an installed pool. The exceptions have a
comment with the reason before the block:

    <!-- not run: it needs a XenServer host. -->
"""

import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from typing import Final

from markdown_it import MarkdownIt

from tests.source_files import ROOT

DEPLOY: Final = "deploy.md"
EVERYDAY: Final = "everyday-vms.md"
MAINTENANCE: Final = "maintain-a-host.md"
BACKUPS: Final = "back-up-vms.md"
HIGH_AVAILABILITY: Final = "high-availability.md"
TOTAL_LOSS: Final = "runbook/total-loss.md"
MAJORITY_LOST: Final = "runbook/majority-lost.md"
RESTORE: Final = "runbook/restore.md"
REINSTALL: Final = "runbook/reinstall.md"
COPIED_MACHINE: Final = "runbook/copied-machine.md"
OLDER_IMAGE: Final = "runbook/older-image.md"
STREAM_LOST: Final = "runbook/stream-lost.md"
TWO_HISTORIES: Final = "runbook/two-histories.md"
LOG_RUNBOOKS: Final = (OLDER_IMAGE, STREAM_LOST, TWO_HISTORIES)
RUNBOOKS: Final = (TOTAL_LOSS, MAJORITY_LOST, RESTORE, REINSTALL, COPIED_MACHINE, *LOG_RUNBOOKS)
DAILY_GUIDES: Final = (EVERYDAY, MAINTENANCE, BACKUPS, HIGH_AVAILABILITY)
TESTED_GUIDES: Final = (DEPLOY, *DAILY_GUIDES, *RUNBOOKS)
SHELL_LANGUAGES: Final = ("sh", "console", "")
MARK: Final = re.compile(r"<!-- not run:(.*?)-->", re.DOTALL)


@dataclass(frozen=True, slots=True, kw_only=True)
class Block:
    """A fenced code block. `not_run` is the reason in its mark, or "" if it has none."""

    heading: str
    language: str
    text: str
    not_run: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Command:
    """A complete shell command of a guide, which may span several lines."""

    guide: str
    heading: str
    text: str

    def __str__(self) -> str:
        return f"{self.guide}: {self.text.splitlines()[0].partition(' #')[0].strip()}"


def read_guide(guide: str) -> str:
    """Return the text of a file in docs/how-to."""
    return (ROOT / "docs/how-to" / guide).read_text(encoding="utf-8")


def parse_blocks(markdown: str) -> Iterator[Block]:
    """Yield the fenced code blocks of a page, including those in lists."""
    tokens, heading = MarkdownIt().parse(markdown), ""
    for index, token in enumerate(tokens):
        if token.type == "heading_open":
            heading = tokens[index + 1].content
        elif token.type == "fence":
            mark = MARK.fullmatch(tokens[index - 1].content.strip())
            reason = " ".join(mark[1].split()) if mark else ""
            text = token.content.rstrip("\n")
            yield Block(heading=heading, language=token.info, text=text, not_run=reason)


def shell_blocks(guide: str) -> list[Block]:
    """Return the blocks of a guide that contain shell commands."""
    return [x for x in parse_blocks(read_guide(guide)) if x.language in SHELL_LANGUAGES]


def commands_under(guide: str, heading: str) -> list[str]:
    """Return the shell blocks between a heading of a guide in docs/how-to and the next heading."""
    return [block.text for block in shell_blocks(guide) if block.heading == heading]


@cache
def runnable_commands(guide: str) -> tuple[Command, ...]:
    """Return the commands of a guide's blocks without a mark, in order."""
    return tuple(
        Command(guide=guide, heading=block.heading, text=text)
        for block in shell_blocks(guide)
        if not block.not_run
        for text in split_commands(block.text)
    )


def split_commands(script: str) -> Iterator[str]:
    """Yield each command of a script. A loop or a here document is one command.

    Raises:
        ValueError: bash cannot parse the script.
    """
    pending, error = "", ""
    for line in filter(str.strip, script.splitlines()):
        pending += f"{line}\n"
        if line.endswith("\\"):
            continue
        # An unfinished here document causes only a warning.
        done = subprocess.run(
            ["bash", "-n"], input=pending, capture_output=True, text=True, check=False
        )
        if not (error := done.stderr):
            yield pending.rstrip("\n")
            pending = ""
    if pending:
        raise ValueError(f"bash cannot parse {pending!r}: {error}")
