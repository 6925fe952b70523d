"""Tests for saving the results of `make faults`, and for writing them into a page."""

from pathlib import Path

from bench.faults.page import write_page
from bench.faults.results import Results
from bench.faults.run import InjectionResult


def row(name: str, **found: object) -> InjectionResult:
    made = InjectionResult(number=1, name=name, parts=["a"], lasts_s=[5.0], after_s=[0.0])
    for member, value in found.items():
        setattr(made, member, value)
    return made


FOUND = Results(
    "seed",
    "simulated",
    rows=[
        row("kill leader", leader_s=2.5, load=3.0, took_s=60.0),
        row("kill leader", leader_s=4.5, load=5.0, took_s=60.0),
        row("server-pause log-leader", unanswered=1, slowest_s=12.3),
        row("power-cut source while copying", detected_s=9.0),
    ],
)


def test_results_are_read_as_they_were_written(tmp_path: Path) -> None:
    FOUND.write(tmp_path / "found.json")
    assert Results.read([tmp_path / "found.json"]) == FOUND


def test_the_page_has_the_times_and_the_guarantees(tmp_path: Path) -> None:
    write_page(tmp_path / "page.md", FOUND)
    once = (tmp_path / "page.md").read_text()
    assert "| New leader within 5 s after the leader is killed | 3.5 / 4.5 s, 2 times |" in once
    assert "| 0 of 1; calls were delayed by up to 12 s |" in once
    assert "| during a migration: source | 1 | 9.0 / 9.0 |" in once
    assert "No errors were found." in once


def test_damaged_stores_have_a_table_of_their_own_from_several_runs(tmp_path: Path) -> None:
    for masters in (1, 3):
        damaged = row("damage-store log-leader bit", masters=masters, whole_s=10.0 * masters)
        Results("seed", "simulated", rows=[damaged]).write(tmp_path / f"{masters}.json")
    page = tmp_path / "page.md"
    write_page(page, Results.read([tmp_path / "1.json", tmp_path / "3.json"]))
    written = page.read_text()
    assert "| `bit` | 1 | 30.0 / 30.0 | 0.0 / 0.0 | 1 | 10.0 / 10.0 | 0.0 / 0.0 |" in written
