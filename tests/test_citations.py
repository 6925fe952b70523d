"""Checks that citations in the code and the documentation resolve.

Sections of docs/reference/xenapi.md are cited as "XenAPI reference 4.5". Invariants of
docs/ARCHITECTURE.md are cited as "I" followed by a number.
"""

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from pool_master.core.rules.allowed.vm_operations import (
    ADVERTISED,
    ALLOWED_ON_SNAPSHOT,
    ALLOWED_ON_TEMPLATE,
    ALLOWED_POWER_STATES,
)
from shared.xenapi.enums import PowerState
from tests.source_files import name_of, text_files
from vmpool.simulator.runs.campaign import INVARIANTS

ROOT: Final = Path(__file__).parents[1]
REFERENCE: Final = ROOT / "docs" / "reference" / "xenapi.md"
SECTION: Final = re.compile(r"^#{2,4} (\d+(?:\.\d+)*) ", re.MULTILINE)
NUMBER: Final = r"\d+(?:\.\d+)*"
CITATION: Final = re.compile(rf"XenAPI reference ({NUMBER}(?:(?:, | and ){NUMBER})*)")
# Matches citations in other forms, which CITATION would miss.
LOOSE: Final = re.compile(r"(?<!XenAPI )\b(?i:reference) \d|XenAPI (?:\w+ )?reference\b(?! \d)")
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
    citing = (x for x in text_files() if x not in {Path(__file__), REFERENCE, ARCHITECTURE})
    return {name_of(path): LINE_BREAK.sub(" ", path.read_text()) for path in citing}


def cited_sections() -> Iterator[tuple[str, str]]:
    for name, text in texts().items():
        for numbers in CITATION.findall(text):
            yield from ((name, number) for number in re.findall(NUMBER, numbers))


def test_every_cited_section_of_the_xenapi_reference_exists() -> None:
    sections = SECTION.findall(REFERENCE.read_text())
    assert [cited for cited in cited_sections() if cited[1] not in sections] == []


def test_every_section_of_the_xenapi_reference_is_cited() -> None:
    """Citing a subsection suffices. A section that nothing relies on is not worth maintaining."""
    cited = [f"{number}." for _, number in cited_sections()]
    sections = SECTION.findall(REFERENCE.read_text())
    assert len(sections) == len(set(sections))
    assert [x for x in sections if not any(number.startswith(f"{x}.") for number in cited)] == []


def test_the_xenapi_reference_is_cited_in_one_form() -> None:
    loose = [
        f"{name}: {found[0]}" for name, text in texts().items() for found in LOOSE.finditer(text)
    ]
    assert loose == []


@pytest.mark.parametrize("text", ["as in Reference 1.2", "XenAPI class reference, VM.start"])
def test_a_citation_in_another_form_is_found(text: str) -> None:
    assert LOOSE.search(text)


def test_the_table_of_power_states_is_that_of_the_code() -> None:
    section = REFERENCE.read_text().partition("\n### 2.1 ")[2].partition("\n### ")[0]
    documented = re.findall(r"^\| `(\w+)` \|(.*)\|$", section, re.MULTILINE)
    rows = {name: tuple(cell.strip() for cell in cells.split("|")) for name, cells in documented}
    columns = (ADVERTISED, ALLOWED_ON_TEMPLATE, ALLOWED_ON_SNAPSHOT)
    for operation, states in ALLOWED_POWER_STATES.items():
        marks = (*(x in states for x in PowerState), *(operation in column for column in columns))
        assert rows[operation.value] == tuple("x" if mark else "" for mark in marks), operation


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
