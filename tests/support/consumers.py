"""Runs event consumers, and compares the inventory example with a pool."""

import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from shared.process.programs import die_with_parent
from tests.source_files import ROOT
from tests.support.cli import environment


@contextmanager
def running(directory: Path, *argv: str | Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a Python program in a data directory, and kill it after the block.

    Its output is appended to the files `out` and `err` there.
    """
    with (directory / "out").open("a") as out, (directory / "err").open("a") as err:
        process = subprocess.Popen(
            [sys.executable, "-u", *argv],
            cwd=directory,
            env=environment(directory, PYTHONPATH=str(ROOT)),
            stdout=out,
            stderr=err,
            preexec_fn=die_with_parent,
        )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def rows(database: Path, sql: str) -> list[Any]:
    """Return the result of a query."""
    with closing(sqlite3.connect(database, timeout=60)) as db:
        return db.execute(sql).fetchall()


def stored_inventory(database: Path) -> dict[str, tuple[Any, ...]]:
    """Return the rows of the inventory example by UUID."""
    return {uuid: tuple(rest) for uuid, *rest in rows(database, "SELECT * FROM inventory")}


def actual_inventory(records: Callable[[str], Any]) -> dict[str, tuple[Any, ...]]:
    """Return the expected `stored_inventory`. `records` returns all records of a class."""
    hosts = {ref: host["name_label"] for ref, host in records("host").items()}
    return {
        x["uuid"]: (
            x["name_label"],
            x["is_a_template"],
            x["power_state"],
            hosts.get(x["resident_on"]),
        )
        for x in records("VM").values()
        if not (x["is_a_snapshot"] or x["is_control_domain"])
    }
