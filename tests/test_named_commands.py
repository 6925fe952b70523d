"""Every `vmpool` command and option that the docs, web UI or messages mention must exist."""

import typer

from tests.source_files import ROOT, text_files
from tests.support.named_commands import commands_in, unknown_word
from vmpool.cli import app as cli


def test_every_mentioned_command_exists() -> None:
    vmpool = typer.main.get_command(cli.app_for([]))
    assert unknown_word(vmpool, "vm shut web") == "shut"
    assert unknown_word(vmpool, "vm stop web --kill") == "--kill"
    assert unknown_word(vmpool, "vm-cd-throw vm=web") == "vm-cd-throw"
    lost = {
        f"{path.relative_to(ROOT)}: vmpool {arguments}: {word}"
        for path in (*text_files(), *(ROOT / "ui/src").rglob("*.ts*"))
        if path.relative_to(ROOT).parts[0] != "tests"
        for arguments in commands_in(path.read_text(encoding="utf-8"))
        if (word := unknown_word(vmpool, arguments))
    }
    assert lost == set()
