"""Generates the manual pages of the Debian package from the help of the `vmpool` command.

    python -m docs.man_pages DIRECTORY

click-man formats the pages. Its own traversal is not used, because it does not recognize typer's
options, and omits the arguments.
"""

import gzip
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer
from click_man.man import ManPage

from shared.process.version import installed_version
from vmpool.cli.app import app_for


def main(directory: Path) -> None:
    """Write a compressed page for each command, such as vmpool-vm-start.1.gz."""
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in man_pages():
        (directory / f"{name}.1.gz").write_bytes(gzip.compress(text.encode(), mtime=0))


def man_pages() -> Iterator[tuple[str, str]]:
    """Yield the name and the roff source of the page of each command that is not hidden."""
    root = typer.main.get_command(app_for([]))
    for context in _walk(root.context_class(root, info_name="vmpool", **root.context_settings)):
        yield context.command_path.replace(" ", "-"), _format_page(context)


def _walk(context: Any) -> Iterator[Any]:
    yield context
    for name, command in _subcommands(context).items():
        yield from _walk(command.context_class(command, info_name=name, parent=context))


def _subcommands(context: Any) -> dict[str, Any]:
    commands = getattr(context.command, "commands", {})
    return {name: commands[name] for name in sorted(commands) if not commands[name].hidden}


def _format_page(context: Any) -> str:
    command, path = context.command, context.command_path
    page = ManPage(path)
    page.version = f"vmpool {installed_version()}"
    page.short_help = _summary(command)
    page.synopsis = " ".join(command.collect_usage_pieces(context))
    page.description = _escape("\n\n".join(filter(None, (command.help, command.epilog))))
    records = (each.get_help_record(context) for each in command.get_params(context))
    page.options = [(name, _escape(text)) for name, text in filter(None, records)]
    text = str(page).replace(f'"{path.upper()}"', f'"{path.upper().replace(" ", "-")}"', 1)
    # click-man's own list of commands refers to the pages of nested commands by wrong names.
    if subcommands := _subcommands(context):
        text += ".SH COMMANDS\n" + "".join(
            f".TP\n{_reference(f'{path} {name}')}\n{_summary(each)}\n"
            for name, each in subcommands.items()
        )
    if context.parent:
        parents = dict.fromkeys(("vmpool", context.parent.command_path))
        text += f".SH SEE ALSO\n{', '.join(map(_reference, parents))}\n"
    # Without hyphenation and justification, options and paths can be copied.
    return text.replace("\n", "\n.nh\n.ad l\n", 1)


def _summary(command: Any) -> str:
    return _escape(" ".join(command.help.partition("\n\n")[0].split()))


def _reference(path: str) -> str:
    return rf"\fB{_escape(path.replace(' ', '-'))}\fP(1)"


def _escape(text: str) -> str:
    """Escape backslashes, hyphens, and the characters that start a roff request."""
    text = text.replace("\\", r"\e").replace("-", r"\-")
    return re.sub(r"(?m)^[.']", r"\\&\g<0>", text)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
