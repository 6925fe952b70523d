"""The runner of the release check, with tiny pytest projects."""

import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest

from deploy.release_check.candidate import clean_commit
from deploy.release_check.page import PAGE
from deploy.release_check.record import COMMAND, Entry, Record
from deploy.release_check.runner import LOGS, Runner
from deploy.release_check.steps import Step
from deploy.release_check.suites import GATE
from tests.source_files import ROOT
from tests.support.pool import until

# Each test starts pytest several times.
pytestmark = pytest.mark.nightly

PROGRAM: Final = """
import sys
from dataclasses import replace
from pathlib import Path
from deploy.release_check.__main__ import main
from deploy.release_check.steps import Step
from deploy.release_check.suites import GATE, SLOW
suites = (replace(x, steps=[{}]) for x in (GATE, SLOW))
sys.exit(main(sys.argv[1:], Path.cwd(), *suites))
"""
STEP: Final = "Step('all', '', minutes=0, paths=('tests',), markers=()"
HEADER: Final = """
import os, pathlib, signal, subprocess, time, pytest
def note(name):
    with open(os.environ['NOTES'], 'a') as notes:
        print(name, file=notes)
"""
PASSES: Final = "def test_passes(): note(__name__)"


@dataclass
class Project:
    """A Git repository with tests. They note their runs in a file beside it."""

    root: Path
    steps: str = f"{STEP})"

    def add_tests(self, **files: str) -> None:
        for name, code in files.items():
            (self.root / f"tests/test_{name}.py").write_text(f"{HEADER}\n{code}\n")
        self.commit()

    def commit(self) -> None:
        user = ("-c", "user.name=test", "-c", "user.email=test@example.org")
        for words in (("add", "--all"), (*user, "commit", "--quiet", "--message=change")):
            subprocess.run(["git", *words], cwd=self.root, check=True)

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        settings = {
            "TMPDIR": str(self.root.parent),
            "NOTES": str(self.root.parent / "notes"),
            "PYTHONPATH": str(ROOT),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "PYTEST_PLUGINS": "xdist.plugin",
        }
        argv = [sys.executable, "-c", PROGRAM.format(self.steps), *arguments]
        return subprocess.Popen(argv, cwd=self.root, env=os.environ | settings)

    def check(self, *arguments: str) -> int:
        with self.start(*arguments) as process:
            try:
                return process.wait(600)
            finally:
                process.kill()

    def record(self) -> Record:
        return Record.read(self.root / GATE.record)

    def head(self) -> str:
        return clean_commit(self.root, [GATE.record, PAGE])

    def entry(self, name: str) -> Entry:
        return self.record().entries["all", f"tests/test_{name}.py"]

    def notes(self) -> list[str]:
        return (self.root.parent / "notes").read_text().split()


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    root = tmp_path / "project"
    for directory in (root / "tests", (root / GATE.record).parent, (root / PAGE).parent):
        directory.mkdir(parents=True)
    (root / ".gitignore").write_text(".vmpool\n__pycache__\n")
    (root / "pytest.ini").write_text("[pytest]\nmarkers = slow\n")
    (tmp_path / "notes").touch()
    subprocess.run(["git", "init", "--quiet"], cwd=root, check=True)
    yield Project(root)
    assert not (tmp_path / "vmtest-rc").exists()


def is_running(pid: str) -> bool:
    try:
        return bool(Path(f"/proc/{pid}/cmdline").read_bytes())
    except OSError:
        return False


@pytest.mark.parametrize("workers", [1, 2])
def test_each_outcome_is_recorded_and_no_file_hides_another(project: Project, workers: int) -> None:
    project.steps = f"{STEP}, workers={workers})"
    project.add_tests(
        a_crash="def test_it(): os._exit(0)",
        b_import="import missing",
        c_skip="pytest.skip('no /tmp/some/tool', allow_module_level=True)",
        d_mixed=f"{PASSES}\ndef test_fails(): assert 41 == 42\ndef test_skips(): pytest.skip('why')",
        e_teardown="@pytest.fixture(scope='module')\ndef x(): yield; 1 / 0\ndef test_it(x): pass",
        f_good=PASSES,
    )
    assert project.check() == 1

    assert "before the end of the file" in project.entry("a_crash").failed[0]
    assert project.entry("b_import").failed == ["tests/test_b_import.py"]
    assert (project.entry("c_skip").skipped, project.entry("c_skip").failed) == ({"no tool": 1}, [])
    mixed, teardown, good = map(project.entry, ("d_mixed", "e_teardown", "f_good"))
    assert (mixed.passed, mixed.skipped) == (1, {"why": 1})
    assert mixed.failed == ["tests/test_d_mixed.py::test_fails"]
    assert (teardown.passed, len(teardown.failed)) == (0, 1)
    assert (good.passed, good.failed) == (1, [])
    assert "41 == 42" in (project.root / LOGS / "all/tests.test_d_mixed.py.log").read_text()
    assert sorted(project.notes()) == ["test_d_mixed", "test_f_good"]


def test_a_killed_run_resumes_in_a_new_clone_and_its_daemon_is_stopped(project: Project) -> None:
    waits_once = """
def test_it():
    if not open(os.environ['NOTES']).read().split()[1:]:
        note(subprocess.Popen(['sleep', '600'], start_new_session=True).pid)
        time.sleep(600)
"""
    project.add_tests(a=PASSES, b=waits_once, c=PASSES)
    commit = project.head()
    with project.start() as process:
        try:
            until(lambda: project.notes()[1:] and project.entry("a").passed, what="b is running")
            assert project.check() == 1, "the machine is locked"
        finally:
            process.kill()
    project.commit()
    clone = Project(project.root.with_name("clone"))
    subprocess.run(["git", "clone", "--quiet", project.root, clone.root], check=True)
    assert clone.check("--list") == 3
    assert is_running(daemon := project.notes()[1])

    assert clone.check() == 0

    assert project.notes() == ["test_a", daemon, "test_c"]
    assert not is_running(daemon)
    assert f"for commit {commit}," in (clone.root / PAGE).read_text()


def test_only_the_failed_or_discarded_files_run_again(project: Project) -> None:
    project.add_tests(
        a=PASSES, b="def test_it(): open('../tool').close(); note(__name__)", c=PASSES
    )
    assert project.check() == 1
    seed = project.record().seed
    (project.root.parent / "tool").touch()
    assert project.check() == 1, "a failure stays"
    assert project.check("--discard", "tests/test_a.py") == 0

    assert project.check("--failed") == 3
    assert project.check("all") == 0

    assert project.notes() == ["test_a", "test_c", "test_b", "test_a"]
    assert project.record().seed == seed
    assert project.check("--discard") == 0
    assert project.record().seed == 0
    assert all(project.entry(name).is_pending for name in "abc")


@pytest.mark.parametrize("file", ["product.py", "docs/guide.txt", "tests/support.py"])
def test_results_count_for_one_product_tree(project: Project, file: str) -> None:
    project.add_tests(a=PASSES, b=PASSES)
    assert project.check() == 0
    project.add_tests(b=f"{PASSES}  # changed")
    assert project.check() == 0
    assert project.notes() == ["test_a", "test_b", "test_b"]
    assert project.record().commit == project.head()

    (project.root / file).touch()
    project.commit()
    assert project.check("--list") == 3
    assert project.check() == 0
    assert project.notes()[3:] == ["test_a", "test_b"]


@pytest.mark.parametrize("file", ["product.py", "tests/support.py"])
def test_uncommitted_changes_are_refused(project: Project, file: str) -> None:
    project.add_tests(a=PASSES)
    (project.root / file).touch()
    assert (project.check(), project.notes()) == (1, [])
    assert not (project.root / GATE.record).exists()


@pytest.mark.parametrize(
    "script",
    ["touch x.py", "git -c user.name=t -c user.email=t commit -m x $(echo >>pytest.ini) -a"],
)
def test_no_result_is_recorded_if_the_tree_changes_during_its_test(
    project: Project, script: str
) -> None:
    project.add_tests(a=f"def test_it(): assert os.system({script!r}) == 0")
    assert project.check() == 1
    assert project.entry("a").is_pending


def test_the_slow_tests_resume_after_any_change_and_leave_the_tree_alone(project: Project) -> None:
    project.add_tests(a=PASSES, b=PASSES)
    assert project.check("--slow", "tests/test_a.py") == 0
    (project.root / "product.py").touch()
    assert project.check("--slow") == 0
    assert project.notes() == ["test_a", "test_b"]
    assert not any((project.root / file).exists() for file in (GATE.record, PAGE))


def test_no_file_starts_that_would_end_after_the_time_limit(project: Project) -> None:
    # For pytest's process, the first file takes an hour.
    notes_process = "def test_it():\n    note(os.getpid())\n"
    an_hour = "    now = time.time\n    time.time = lambda: now() + 3_600"
    project.add_tests(a=notes_process + an_hour, b=notes_process, c=PASSES)
    long = Entry(step="all", file="tests/test_c.py", seconds=3_600)
    Record(1, {(long.step, long.file): long}).write(project.root / GATE.record)

    assert project.check("--minutes=30") == 3

    assert [project.entry(name).passed for name in "abc"] == [1, 1, 0]
    assert len({*project.notes()}) == 2, "b was postponed to a process with the right time"


def test_a_run_takes_only_the_files_that_its_workers_can_finish(project: Project) -> None:
    minutes = {"a": 5, "b": 20, "c": 30, "d": 40, "e": 50}
    entries = [Entry(step="all", file=name, seconds=60 * x) for name, x in minutes.items()]
    step = Step("all", "", minutes=0, setup_minutes=10, workers=2)

    chosen, seconds = Runner(project.root, GATE).plan(step, entries, limit_s=60 * 55)

    assert ([entry.file for entry in chosen], seconds) == (["d", "c", "a"], 60 * 50)


def test_an_estimate_outlasts_an_early_failure_and_its_discarding(project: Project) -> None:
    project.add_tests(a="def test_it(): 1 / 0")
    long = Entry(step="all", file="tests/test_a.py", seconds=3_600)
    Record(1, {(long.step, long.file): long}).write(project.root / GATE.record)
    assert (project.check(), project.check("--discard")) == (1, 0)
    assert project.entry("a") == long


def test_a_hanging_file_fails_and_the_next_one_runs(project: Project) -> None:
    project.steps = f"{STEP}, minutes_max=0.1)"
    project.add_tests(a="def test_it(): time.sleep(600)", b=PASSES)
    assert project.check() == 1
    assert project.entry("a").failed == ["it did not end within 0.1 minutes"]
    assert project.entry("b").passed == 1


def test_a_crash_after_the_last_test_is_a_failure(project: Project) -> None:
    project.add_tests(a="def test_it(): import atexit; atexit.register(os._exit, 7)")
    assert project.check() == 1
    assert project.entry("a").failed == ["pytest exited with code 7 after this file"]


def test_an_area_runs_alone_with_its_markers_and_commands(project: Project) -> None:
    project.steps = """
        Step('x-slow', '', minutes=0, paths=('tests',), markers=('slow',)),
        Step('x-command', '', minutes=0, command=('sh', '-c', 'echo {seed} >>$NOTES; exit 4')),
        Step('other', '', minutes=0, command=('true',)),
    """
    project.add_tests(a=f"@pytest.mark.slow\n{PASSES}\ndef test_quick(): 1 / 0", b=PASSES)
    assert project.check("x") == 1
    record = project.record()
    assert {key: entry.failed for key, entry in record.entries.items()} == {
        ("x-slow", "tests/test_a.py"): [],
        ("x-command", COMMAND): ["the exit code was 4"],
    }
    assert project.notes() == ["test_a", str(record.seed)]
