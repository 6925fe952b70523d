"""A house rule: every test belongs to CI, to the release check or to the slow tests.

The rule collects no tests. CI and the steps select by path and marker, so it checks each test file
with every combination of the markers that they use.

See docs/development/tests.md#the-release-check.
"""

import importlib
import itertools
import re
import shutil
import subprocess
import tomllib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from deploy.release_check.steps import TEST_FILES, Step, is_below
from deploy.release_check.suites import GATE, GATE_MINUTES_MAX, SLOW
from tests.source_files import ROOT, name_of, python_files

STEPS: Final = (*GATE.steps, *SLOW.steps)
# The patterns of the files that pytest collects.
FILES: Final = [
    name_of(x) for x in python_files("tests") if x.match(TEST_FILES) or x.match("*_test.py")
]
# tests/conftest.py adds `nightly` to each test with `ceph`.
MARKER_SETS: Final = [
    {*markers}
    for count in range(5)
    for markers in itertools.combinations(("nightly", "ceph", "installed", "lab"), count)
    if "nightly" in markers or "ceph" not in markers
]
# Files that CI's script does not find: the first has no __init__.py, and the second another name.
PLANTED: Final = ("tests/new/deep/test_orphan.py", "tests/orphan_test.py")


@pytest.fixture(scope="module")
def arguments(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[str]]:
    """The arguments for pytest of each suite of CI, in a tree of empty files that includes PLANTED."""
    root = tmp_path_factory.mktemp("tree")
    for name in (*map(name_of, python_files("tests")), *PLANTED):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()
    (root / "deploy").mkdir()
    (root / "deploy/test-directory.sh").write_text("TMPDIR=unused")
    script = shutil.copy(ROOT / "deploy/run-tests.sh", root / "deploy")
    (python := root / ".venv/bin/python").parent.mkdir(parents=True)
    python.write_text('#!/bin/sh\nshift 2\nprintf "%s\\n" "$@"\n')
    python.chmod(0o755)
    return {
        suite: subprocess.check_output([script, suite], text=True, timeout=60).splitlines()
        for suite in ("test", "system")
    }


def whole_files(words: Sequence[str]) -> set[str]:
    """Return the files from which pytest collects all tests, given its arguments."""
    assert not [x for x in words if x.startswith(("-m", "-k", "--ignore"))]
    below = {x for x in FILES if is_below(x, words) and not is_below(x, ["tests/servers"])}
    return below | {x for x in PLANTED if is_below(x, words)}


@pytest.fixture(scope="module")
def files_of_ci(arguments: dict[str, list[str]]) -> set[str]:
    return whole_files(arguments["test"]) | whole_files(arguments["system"])


def test_the_system_suite_omits_exactly_the_tests_of_the_other(
    arguments: dict[str, list[str]],
) -> None:
    assert whole_files(arguments["test"]).isdisjoint(whole_files(arguments["system"]))
    single_tests = [x for x in arguments["test"] if "::" in x]
    omitted = [x for words in arguments.values() for x in words if x.startswith("--deselect")]
    assert omitted == [f"--deselect={x}" for x in single_tests]
    for file, _, name in (x.partition("::") for x in single_tests):
        # --deselect also omits each test whose name merely begins with the given one.
        assert re.findall(rf"def ({name}\w*)", (ROOT / file).read_text()) == [name]


def find_orphans(files: Sequence[str], files_of_ci: set[str], steps: Sequence[Step]) -> set[str]:
    """Return the files in which a test with some markers would run neither in CI nor in a step."""
    orphans = set()
    for file in files:
        owners = [step for step in steps if step.has_file(file) and Path(file).match(TEST_FILES)]
        for markers in MARKER_SETS:
            is_in_ci = file in files_of_ci and "nightly" not in markers
            if not is_in_ci and not any(step.has_markers(markers) for step in owners):
                orphans.add(file)
    return orphans


def test_every_test_belongs_to_ci_or_to_a_step(files_of_ci: set[str]) -> None:
    options = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]
    assert options["addopts"][-2:] == ["-m", "not nightly"]
    # A step that excludes a marker that MARKER_SETS lacks could hide a test from this rule.
    assert {marker for step in STEPS for marker in step.without} <= set().union(*MARKER_SETS)
    assert find_orphans(FILES, files_of_ci, STEPS) == set()


def test_a_test_that_belongs_to_nothing_is_found(files_of_ci: set[str]) -> None:
    assert find_orphans(PLANTED, files_of_ci, STEPS) == {*PLANTED}
    for area, directory in (("servers", "servers"), ("ceph", "contract"), ("others", "fuzz")):
        files = [file for file in FILES if is_below(file, [f"tests/{directory}"])]
        remaining = [replace(step, paths=()) if step.area == area else step for step in STEPS]
        assert find_orphans(files, files_of_ci, remaining) >= {files[0]}


def test_the_steps_have_distinct_names_and_existing_paths() -> None:
    assert all(len({step.name for step in x.steps}) == len(x.steps) for x in (GATE, SLOW))
    paths = {path for step in STEPS for path in (*step.paths, *step.ignored)}
    assert [path for path in sorted(paths) if not (ROOT / path).exists()] == []


def test_the_release_check_fits_its_time_and_shares_no_file_with_the_slow_tests() -> None:
    assert sum(step.estimate_s for step in GATE.steps) <= 60 * GATE_MINUTES_MAX
    for gate, slow in itertools.product(GATE.steps, SLOW.steps):
        if gate.name == slow.name:
            assert all(gate.has_file(x) and not slow.has_file(x) for x in gate.paths), gate.name


def test_the_release_check_selects_each_file_that_it_names_for_an_installed_pool() -> None:
    for step in (x for x in GATE.steps if "installed" in x.markers):
        for file in step.paths:
            module = importlib.import_module(file.removesuffix(".py").replace("/", "."))
            assert step.has_markers([mark.name for mark in module.pytestmark]), file


def test_ci_or_the_release_check_has_a_check_of_each_invariant() -> None:
    def is_only_slow(name: str) -> bool:
        text = (ROOT / name).read_text() if name in FILES else ""
        is_slow = re.search(r"^pytestmark\b(.*\n)(.+\n)*", text, re.MULTILINE)
        is_slow = is_slow and re.search(r"mark\.(nightly|ceph)", is_slow[0])
        return bool(is_slow) and not any(step.has_file(name) for step in GATE.steps)

    text = (ROOT / "docs/ARCHITECTURE.md").read_text()
    lists = re.findall(r"^- Checked by:(.*\n(?:  .+\n)*)", text, re.MULTILINE)
    checks = [re.findall(r"\]\(\.\./([\w./-]+)\)", each) for each in lists]
    assert checks
    assert [names for names in checks if all(map(is_only_slow, names))] == []
