"""The page of the release check is short, and claims no more than the record shows."""

from deploy.release_check.page import LINES_MAX, render
from deploy.release_check.record import Entry, Record
from deploy.release_check.steps import STEPS, Step

STEP = Step("one", "a subject", minutes=1)


def page_of(*entries: Entry) -> str:
    return render(Record(1, {(x.step, x.file): x for x in entries}), [STEP])


def test_a_step_passes_only_if_all_its_files_have_run_and_a_test_has_passed() -> None:
    passed = Entry(step="one", file="a", commit="abc", passed=2)
    skipped = Entry(step="one", file="b", commit="abc", skipped={"no `kvm` | here": 3})
    assert "1 of 1 steps have passed" in page_of(passed, skipped)
    assert "| no kvm here | 3 | one |" in page_of(passed, skipped)
    for entries, result in (
        ([], "not run"),
        ([skipped], "skipped"),
        ([passed, Entry(step="one", file="b")], "unfinished: 1 of 2 files"),
        ([passed, Entry(step="one", file="b", commit="abc", failed=["b.py::x"])], "failed"),
    ):
        assert "0 of 1 steps have passed" in page_of(*entries)
        assert f"| one: a subject | {result} |" in page_of(*entries)


def test_the_page_says_whether_the_results_are_from_one_commit() -> None:
    first = Entry(step="one", file="a", commit="abc", passed=1)
    assert "All results are from commit abc," in page_of(first)
    mixed = page_of(first, Entry(step="one", file="b", commit="abc-dirty", passed=1))
    assert "from 2 different commits" in mixed
    assert "uncommitted changes" in mixed


def test_the_page_is_short_whatever_fails() -> None:
    record = Record()
    for step in STEPS:
        skipped = {f"reason {number}": 1 for number in range(100)}
        record.add(Entry(step=step.name, file="a", commit="c", skipped=skipped, failed=["x"] * 9))
    page = render(record, STEPS)
    assert page.count("\n") == LINES_MAX
    assert page.count("more are in the record") == 2
