"""Reads the commands of the how-to guides, for tests that follow them."""

import re

from tests.source_files import ROOT


def commands_under(guide: str, heading: str) -> list[str]:
    """Return the shell blocks between a heading of a guide in docs/how-to and the next heading."""
    text = (ROOT / "docs/how-to" / guide).read_text(encoding="utf-8")
    (section,) = re.findall(rf"(?ms)^#+ {re.escape(heading)}\n(.*?)(?=^##+ |\Z)", text)
    return re.findall(r"(?s)```sh\n(.*?)\n```", section)
