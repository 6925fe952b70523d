"""The planted mutants, the harmless mutants and the table of areas still match the code."""

import ast
from functools import cache

import pytest

from tests.mutants.areas import GROUPS, SOURCES
from tests.mutants.mutant import one_line, read_harmless
from tests.mutants.planted import PLANTED, Planted
from tests.source_files import ROOT


def missing(paths: tuple[str, ...]) -> list[str]:
    return [path for path in paths if not (ROOT / path.partition("::")[0]).exists()]


@pytest.mark.parametrize("mutant", PLANTED, ids=lambda mutant: mutant.rule)
def test_a_planted_fault_has_its_place_in_the_code_and_its_tests(mutant: Planted) -> None:
    text = (ROOT / mutant.file).read_text(encoding="utf-8")
    assert text.count(mutant.old) == 1, "the code has changed: update the planted bug"
    compile(text.replace(mutant.old, mutant.new), mutant.file, "exec")
    assert missing(mutant.tests) == []


def test_each_source_has_one_group_and_all_listed_files_exist() -> None:
    assert len(SOURCES) == sum(len(group.sources) for group in GROUPS)
    assert [path for group in GROUPS for path in missing((*group.sources, *group.tests))] == []


@cache
def functions_of(file: str) -> list[tuple[str, str]]:
    """Return the qualified name and the text of each function and method."""
    text = (ROOT / file).read_text(encoding="utf-8")
    lines, module = text.splitlines(), ast.parse(text)
    classes = [(f"{x.name}.", x.body) for x in module.body if isinstance(x, ast.ClassDef)]
    return [
        (prefix + node.name, one_line(" ".join(lines[node.lineno - 1 : node.end_lineno])))
        for prefix, body in [("", module.body), *classes]
        for node in body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    ]


def test_each_harmless_mutant_has_a_reason_and_its_lines_still_exist() -> None:
    """After an edit of those lines, review the mutant again, and update or delete its entry."""
    entries = read_harmless()
    stale = [
        entry
        for entry in entries
        if entry.file not in SOURCES
        or sum(
            text.count(one_line(entry.old))
            for name, text in functions_of(entry.file)
            if name == entry.function
        )
        != 1
    ]
    assert stale == []
    assert len({entry.key for entry in entries if entry.reason}) == len(entries)
