"""Writes the results of a run as Markdown. Runs that only damage log stores have their own table."""

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median
from typing import Final

from bench.faults.draw import (
    DECLARED_DEAD_S,
    KILL_BOTH_LEADERS,
    KILL_LEADER,
    KILL_LEADER_AND_HOST,
    POWER_CUT,
)
from bench.faults.results import Results
from bench.faults.run import DAMAGE_PREFIX, InjectionResult
from bench.faults.table import HEADER, format_median_and_max, summary_rows

# These faults must neither fail a call nor cause a host to be declared dead.
HARMLESS_FAULTS: Final = frozenset(
    f"server-{what} log-{whom}" for what in ("kill", "pause") for whom in ("leader", "follower")
)


def write_page(page: Path, results: Results) -> None:
    """Write the tables of the results to the file `page`."""
    is_store_run = all(row.name.startswith(DAMAGE_PREFIX) for row in results.rows)
    page.write_text((_render_store_results if is_store_run else _render_results)(results))


def _render_store_results(results: Results) -> str:
    rows = results.rows
    kinds = sorted({row.name.split()[-1] for row in rows})
    lines = [
        _damage_line(f"`{kind}`", [row for row in rows if row.name.endswith(f" {kind}")])
        for kind in kinds
    ]
    totals = (
        f"{sum(row.acknowledged for row in rows)} changes were acknowledged; "
        f"{sum(row.lost for row in rows)} were lost and {sum(row.doubled for row in rows)} were "
        f"duplicated.\n{sum(row.hosts_lost for row in rows)} hosts were declared dead, and "
        f"{sum(row.unanswered for row in rows)} calls got no response.\nThe slowest call took "
        f"{max(row.slowest_s for row in rows):.0f} s."
    )
    head = (
        "| Damage | Runs, 3 masters | Repaired (s) | Recovered (s) "
        "| Runs, 1 master | Repaired (s) | Recovered (s) |\n"
    )
    table = f"{head}|---|--:|--:|--:|--:|--:|--:|\n{''.join(lines)}{_damage_line('all', rows)}"
    return f"{_describe_run(results)}\n\n{table}\n{totals}\n"


def _damage_line(name: str, rows: Sequence[InjectionResult]) -> str:
    cells = [name]
    for masters in (3, 1):
        matching = [row for row in rows if row.masters == masters]
        repaired = format_median_and_max(row.whole_s for row in matching)
        cells += [
            str(len(matching)),
            repaired,
            format_median_and_max(row.recovered_s for row in matching),
        ]
    return f"| {' | '.join(cells)} |\n"


def _render_results(results: Results) -> str:
    lines = [HEADER, ["---", *["--:"] * (len(HEADER) - 1)], *summary_rows(results.rows)]
    cells = "".join(f"| {' | '.join(line)} |\n" for line in lines)
    guarantees = "".join(
        f"| {guarantee} | {measured} |\n" for guarantee, measured in _guarantee_rows(results.rows)
    )
    return f"{_describe_run(results)}\n\n{cells}\n| Guarantee | Measured |\n|---|---|\n{guarantees}"


def _describe_run(results: Results) -> str:
    rows = results.rows
    day = time.strftime("%Y-%m-%d", time.gmtime(results.began))
    loads = sorted(row.load for row in rows)
    failed = sum(bool(row.wrong) for row in rows)
    version = f"version {results.version}, " if results.version else ""
    guests = "libvirt and QEMU, emulated" if results.hypervisor == "lab" else "simulated"
    return (
        f"{len(rows)} injections ({sum(len(row.parts) for row in rows)} faults) in"
        f" {sum(row.took_s for row in rows) / 60:.0f} minutes on {day}, {version}seed"
        f" {results.seed}.\nHypervisors: {guests}. Load average on {results.cpus} cores:"
        f" {loads[0]:g} to {loads[-1]:g}, median {median(loads):g}.\n"
        + (f"**{failed} injections found errors.**" if failed else "No errors were found.")
    )


def _guarantee_rows(rows: Sequence[InjectionResult]) -> list[tuple[str, str]]:
    """Return (guarantee, measured result) as text for each recovery guarantee of the pool."""

    def times(
        is_relevant: Callable[[InjectionResult], bool],
        value_of: Callable[[InjectionResult], float | None],
    ) -> str:
        found = [value for row in rows if is_relevant(row) and (value := value_of(row)) is not None]
        return f"{format_median_and_max(found)} s, {len(found)} times" if found else "not measured"

    simultaneous = [row for row in rows if not any(row.after_s)]
    nats = [row for row in rows if row.name in HARMLESS_FAULTS]
    unaffected = [row for row in nats if not row.unanswered and not row.hosts_lost]
    slowest = max((row.slowest_s for row in nats), default=0.0)
    return [
        (
            "New leader within 5 s after the leader is killed",
            times(lambda row: row.name == KILL_LEADER, lambda row: row.leader_s),
        ),
        (
            "New leader within 1 s after a clean stop",
            times(lambda row: row.name == "stop leader", lambda row: row.leader_s),
        ),
        (
            "New leader within 12 s if the nats-server that leads the event log also dies",
            times(
                lambda row: row.name == KILL_BOTH_LEADERS and row in simultaneous,
                lambda row: row.leader_s,
            ),
        ),
        (
            "If one nats-server dies or freezes, no call fails and no host is declared dead",
            f"{len(unaffected)} of {len(nats)}; calls were delayed by up to {slowest:.0f} s",
        ),
        (
            "A damaged log store is repaired within 60 s",
            times(lambda row: row.name.startswith(DAMAGE_PREFIX), lambda row: row.recovered_s),
        ),
        (
            f"The restart of a protected VM begins within {DECLARED_DEAD_S + 2:.0f} s after its "
            "host dies",
            times(lambda r: r.name == POWER_CUT and not r.is_early, lambda row: row.detected_s),
        ),
        (
            "The same limit applies if the leader dies with the host",
            times(
                lambda row: row.name == KILL_LEADER_AND_HOST and row in simultaneous,
                lambda row: row.detected_s,
            ),
        ),
    ]
