"""Writes the results of a run into docs/reference/faults.md, between two marks; those of damaged stores have their own."""

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median
from typing import Final

from bench.faults.draw import BOTH_DIE, DECLARED_DEAD_S, KILL, POWER_CUT, WORST
from bench.faults.results import Results
from bench.faults.run import DAMAGE, Row
from bench.faults.table import HEADER, spread_of, summary

BEGIN: Final = "<!-- written by `python -m bench.faults --page` -->\n"
BEGIN_STORES: Final = "<!-- written by `python -m bench.faults --stores --page` -->\n"
END: Final = "<!-- until here -->\n"
UNHARMING: Final = frozenset(
    f"server-{what} log-{whom}" for what in ("kill", "pause") for whom in ("leader", "follower")
)


def write_page(page: Path, results: Results) -> None:
    """Replace the text between the marks."""
    is_of_stores = all(row.name.startswith(DAMAGE) for row in results.rows)
    begin, figures = (BEGIN_STORES, _of_stores) if is_of_stores else (BEGIN, _figures)
    before, after = around_figures(page, begin)
    page.write_text(f"{before}{begin}\n{figures(results)}\n{END}{after}")


def around_figures(page: Path, begin: str = BEGIN) -> tuple[str, str]:
    """Return the text before and after the marks, which must exist."""
    before, _, rest = page.read_text().partition(begin)
    _, mark, after = rest.partition(END)
    assert mark, f"{page} has no place for figures: {begin}{END}"
    return before, after


def _of_stores(results: Results) -> str:
    rows = results.rows
    kinds = sorted({row.name.split()[-1] for row in rows})
    lines = [
        _damage_line(f"`{kind}`", [row for row in rows if row.name.endswith(f" {kind}")])
        for kind in kinds
    ]
    said = (
        f"{sum(row.acknowledged for row in rows)} changes were acknowledged, {sum(row.lost for row in rows)} lost,"
        f" {sum(row.doubled for row in rows)} done twice; {sum(row.hosts_lost for row in rows)} hosts were given up,"
        f" and {sum(row.unanswered for row in rows)} calls not answered. Calls waited for up to"
        f" {max(row.slowest_s for row in rows):.0f} s."
    )
    head = "| damage | with three | whole after s | all answers after s | with one | whole after s | all answers after s |\n"
    table = f"{head}|---|--:|--:|--:|--:|--:|--:|\n{''.join(lines)}{_damage_line('all', rows)}"
    return f"{_what(results)}\n\n{table}\n{said}\n"


def _damage_line(name: str, rows: Sequence[Row]) -> str:
    cells = [name]
    for masters in (3, 1):
        found = [row for row in rows if row.masters == masters]
        whole = spread_of(row.whole_s for row in found)
        cells += [str(len(found)), whole, spread_of(row.recovered_s for row in found)]
    return f"| {' | '.join(cells)} |\n"


def _figures(results: Results) -> str:
    lines = [HEADER, ["---", *["--:"] * (len(HEADER) - 1)], *summary(results.rows)]
    cells = "".join(f"| {' | '.join(line)} |\n" for line in lines)
    promised = "".join(f"| {what} | {found} |\n" for what, found in _promises(results.rows))
    return f"{_what(results)}\n\n{cells}\n| what is promised | measured |\n|---|---|\n{promised}"


def _what(results: Results) -> str:
    rows = results.rows
    day = time.strftime("%Y-%m-%d", time.gmtime(results.began))
    loads = sorted(row.load for row in rows)
    wrong = sum(bool(row.wrong) for row in rows)
    version = f"version {results.version}, " if results.version else ""
    guests = "libvirt and QEMU, emulated" if results.hypervisor == "lab" else "simulated"
    return (
        f"{len(rows)} strikes ({sum(len(row.parts) for row in rows)} faults) in"
        f" {sum(row.took_s for row in rows) / 60:.0f} minutes on {day}, {version}seed"
        f" {results.seed}; hypervisors: {guests}; {results.cpus} cores at a load of {loads[0]:g} to"
        f" {loads[-1]:g}, mostly {median(loads):g}.\n"
        + (f"**Wrong: {wrong} of them.**" if wrong else "Nothing was found wrong.")
    )


def _promises(rows: Sequence[Row]) -> list[tuple[str, str]]:
    def times(is_meant: Callable[[Row], bool], of: Callable[[Row], float | None]) -> str:
        found = [value for row in rows if is_meant(row) and (value := of(row)) is not None]
        return f"{spread_of(found)} s, {len(found)} times" if found else "not measured"

    at_once = [row for row in rows if not any(row.after_s)]
    nats = [row for row in rows if row.name in UNHARMING]
    unharmed = [row for row in nats if not row.unanswered and not row.hosts_lost]
    slowest = max((row.slowest_s for row in nats), default=0.0)
    return [
        (
            "a new leader within 5 s of a kill",
            times(lambda row: row.name == KILL, lambda row: row.leader_s),
        ),
        (
            "within 1 s of a clean stop",
            times(lambda row: row.name == "stop leader", lambda row: row.leader_s),
        ),
        (
            "within 12 s where the log's nats-server dies with it",
            times(lambda row: row.name == WORST and row in at_once, lambda row: row.leader_s),
        ),
        (
            "one nats-server's death or freezing fails no call and fences nobody",
            f"{len(unharmed)} of {len(nats)}: calls wait instead, up to {slowest:.0f} s",
        ),
        (
            "a damaged store of the log is whole within 60 s",
            times(lambda row: row.name.startswith(DAMAGE), lambda row: row.recovered_s),
        ),
        (
            f"a protected guest's restart begins within {DECLARED_DEAD_S + 2:.0f} s of its host's death",
            times(lambda r: r.name == POWER_CUT and not r.is_early, lambda row: row.detected_s),
        ),
        (
            "the same where the leader dies with it",
            times(lambda row: row.name == BOTH_DIE and row in at_once, lambda row: row.detected_s),
        ),
    ]
