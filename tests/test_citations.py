"""Checks the citations of the invariants in docs/ARCHITECTURE.md: "I" followed by a number."""

import re
from functools import cache
from pathlib import Path
from typing import Final

from tests.source_files import name_of, text_files
from vmpool.simulator.runs.campaign import INVARIANTS

ROOT: Final = Path(__file__).parents[1]
ARCHITECTURE: Final = ROOT / "docs" / "ARCHITECTURE.md"
# A section: heading, statement, and two list items that may continue on indented lines.
INVARIANT: Final = re.compile(
    r"^### I(\d+): .+\n\n(?:.+\n)+\n"
    r"- Enforced by:(.*\n(?:  .+\n)*)"
    r"- Checked by:(.*\n(?:  .+\n)*)",
    re.MULTILINE,
)
CITED_INVARIANT: Final = re.compile(r"\bI(\d+)\b")
LINK_TARGET: Final = re.compile(r"\]\(\.\./([\w./-]+)\)")
CHECKER_PATHS: Final = ("tests/", "vmpool/simulator/", "pyproject.toml")
LINE_BREAK: Final = re.compile(r"\s*\n\s*(?:# )?")


@cache
def texts() -> dict[str, str]:
    """Return all files that may contain citations, with lines joined, as citations may wrap."""
    citing = (x for x in text_files() if x not in {Path(__file__), ARCHITECTURE})
    return {name_of(path): LINE_BREAK.sub(" ", path.read_text()) for path in citing}


def test_invariants_that_are_cited_exist_and_each_is_cited() -> None:
    numbers = [int(number) for number, _, _ in INVARIANT.findall(ARCHITECTURE.read_text())]
    assert numbers == list(range(1, len(numbers) + 1))
    found = {name: CITED_INVARIANT.findall(text) for name, text in texts().items()}
    cited = [(name, int(number)) for name, several in found.items() for number in several]
    assert [each for each in cited if each[1] not in numbers] == []
    in_code = {number for name, number in cited if name.endswith(".py")}
    assert [number for number in numbers if number not in in_code] == []


def test_every_invariant_links_to_the_code_that_enforces_it_and_to_its_checks() -> None:
    for number, enforcers, checkers in INVARIANT.findall(ARCHITECTURE.read_text()):
        enforced_by, checked_by = LINK_TARGET.findall(enforcers), LINK_TARGET.findall(checkers)
        assert enforced_by, number
        assert checked_by, number
        assert all((ROOT / path).exists() for path in (*enforced_by, *checked_by)), number
        assert all(path.startswith(CHECKER_PATHS) for path in checked_by), number


def test_the_simulator_numbers_its_checks_as_the_invariants() -> None:
    printed = [int(text.split(" ", 1)[0]) for text in INVARIANTS]
    # The same list is in ARCHITECTURE.md.
    assert printed == [*range(1, 18), 25, 26, 27, 33, *range(38, 44), 45, 46, 47, 61, 62]
