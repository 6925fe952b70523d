"""The page of the release check is short, and claims no more than the record shows."""

from dataclasses import replace

from deploy.release_check.page import LINES_MAX, render
from deploy.release_check.record import Entry, Record
from deploy.release_check.steps import Step
from deploy.release_check.suites import GATE

STEP = Step("one", "a subject", minutes=1)


def page_of(*entries: Entry) -> str:
    record = Record(1, {(x.step, x.file): x for x in entries}, commit="abc")
    return render(record, replace(GATE, steps=(STEP,)))


def test_a_step_passes_only_if_all_its_files_have_run_and_a_test_has_passed() -> None:
    passed = Entry(step="one", file="a", date="d", passed=2)
    skipped = Entry(step="one", file="b", date="d", skipped={"no `kvm` | here": 3})
    assert "1 of 1 steps have passed" in page_of(passed, skipped)
    assert "| no kvm here | 3 | one |" in page_of(passed, skipped)
    for entries, result in (
        ([], "not run"),
        ([skipped], "skipped"),
        ([passed, Entry(step="one", file="b")], "unfinished: 1 of 2 files"),
        ([passed, Entry(step="one", file="b", date="d", failed=["b.py::x"])], "failed"),
    ):
        assert "1 of 1 steps have passed" not in page_of(*entries)
        assert f"| one: a subject | {result} |" in page_of(*entries)


def test_the_page_names_the_commit_only_if_it_has_results() -> None:
    done = Entry(step="one", file="a", date="2027-01-02T03:04", passed=1)
    assert "for commit abc, with the seed 1, on 2027-01-02." in page_of(done)
    assert "has not run" in (page := page_of(Entry(step="one", file="a")))
    assert "abc" not in page


def test_the_page_is_short_whatever_fails() -> None:
    record = Record()
    for step in GATE.steps:
        skipped = {f"reason {number}": 1 for number in range(100)}
        record.add(Entry(step=step.name, file="a", date="d", skipped=skipped, failed=["x"] * 9))
    page = render(record, GATE)
    assert page.count("\n") == LINES_MAX
    assert page.count("more are in the record") == 2
