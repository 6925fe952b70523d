"""Every `vmpool` command and option that the docs, web UI or messages mention must exist."""

from pathlib import Path

import typer

from tests.source_files import ROOT, text_files
from tests.support.named_commands import commands_in, strings_in, unknown_word
from vmpool.cli import app as cli


def texts_of(path: Path) -> list[str]:
    """Return a file's text, and for Python also its strings, which may span several lines."""
    text = path.read_text(encoding="utf-8")
    return [text, *strings_in(text)] if path.suffix == ".py" and "`vmpool" in text else [text]


def test_every_mentioned_command_exists() -> None:
    vmpool = typer.main.get_command(cli.app_for([]))
    assert unknown_word(vmpool, "vm shut web") == "shut"
    assert unknown_word(vmpool, "vm stop web --kill") == "--kill"
    assert unknown_word(vmpool, "vm-cd-throw vm=web") == "vm-cd-throw"
    (message,) = [x for x in strings_in('("`vmpool vm "\n f"stop {vm} --kill`")') if "X" in x]
    assert [*commands_in(message)][-1] == "vm stop X --kill"
    lost = {
        f"{path.relative_to(ROOT)}: vmpool {arguments}: {word}"
        for path in (*text_files(), *(ROOT / "ui/src").rglob("*.ts*"))
        if path.relative_to(ROOT).parts[0] != "tests"
        for text in texts_of(path)
        for arguments in commands_in(text)
        if (word := unknown_word(vmpool, arguments))
    }
    assert lost == set()
