"""Keeps a table of a pool's VMs and templates in an SQLite database, by following its events.

    python inventory.py inventory.sqlite
    sqlite3 inventory.sqlite 'SELECT name, power_state, host FROM inventory WHERE NOT is_template'

Each event and its position are stored in one transaction. The program can therefore be killed at
any time, and still applies every event exactly once.
"""

import argparse
import sqlite3
import sys
from contextlib import closing

from vmpool.events import ClientError, Event, follow

SCHEMA = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;  -- A power failure can undo transactions, but only as a whole.
CREATE TABLE IF NOT EXISTS progress (id PRIMARY KEY, position, events);
INSERT OR IGNORE INTO progress VALUES (1, '', 0);
CREATE TABLE IF NOT EXISTS hosts (ref PRIMARY KEY, name);
CREATE TABLE IF NOT EXISTS vms (ref PRIMARY KEY, uuid, name, is_template, power_state, host);
CREATE VIEW IF NOT EXISTS inventory AS
    SELECT uuid, vms.name, is_template, power_state, hosts.name AS host
    FROM vms LEFT JOIN hosts ON hosts.ref = vms.host;
"""
NULL = "OpaqueRef:NULL"


def apply(db: sqlite3.Connection, event: Event) -> None:  # noqa: C901, PLR0912 - one case per change
    """Update the tables for one event. Snapshots have no row, so their events change nothing."""
    detail = event.detail

    def update(**columns: object) -> None:
        assignments = ", ".join(f"{column} = ?" for column in columns)
        sql = f"UPDATE vms SET {assignments} WHERE ref = ?"  # noqa: S608 - constant column names
        db.execute(sql, (*columns.values(), detail.get("vm") or detail["ref"]))

    match event.type, detail:
        case "VmCreated", {"config": config} if detail.get("snapshot_of", NULL) == NULL:
            db.execute("INSERT INTO vms (ref, uuid) VALUES (?, ?)", (detail["vm"], detail["uuid"]))
            update(name=config.get("name_label", ""), power_state="Halted")
            update(is_template=config.get("is_a_template", False))
        case "VmReverted", {"config": config}:
            update(name=config.get("name_label", ""))
            update(is_template=config.get("is_a_template", False))
        case "VmDestroyed", _:
            db.execute("DELETE FROM vms WHERE ref = ?", (detail["vm"],))
        case "FieldSet", {"object_class": "VM", "field": "name_label"}:
            update(name=detail["value"])
        case "FieldSet", {"object_class": "VM", "field": "is_a_template"}:
            update(is_template=detail["value"])
        case "VmStarted", _:
            update(power_state=detail.get("power_state", "Running"), host=detail["host"])
        case "VmResumed", _:
            update(power_state=detail.get("power_state", "Paused"), host=detail["host"])
        case "VmMigrated", _:
            update(host=detail["host"])
        case "VmPaused", _:
            update(power_state="Paused")
        case "VmUnpaused", _:
            update(power_state="Running")
        case "VmSuspended" | "VmMemoryImageSet", _:
            update(power_state="Suspended", host=None)
        case "VmHalted" | "VmPowerStateReset", _:
            update(power_state="Halted", host=None)
        case "HostJoined", {"host": ref, "name_label": name}:
            db.execute("REPLACE INTO hosts VALUES (?, ?)", (ref, name))
        case "FieldSet", {"object_class": "host", "field": "name_label"}:
            db.execute("REPLACE INTO hosts VALUES (?, ?)", (detail["ref"], detail["value"]))
        case _:
            pass


def update_inventory(path: str, *, wait: bool) -> None:
    """Apply the events after the position in the database at `path`."""
    with closing(sqlite3.connect(path)) as db:
        db.executescript(SCHEMA)
        (position,) = db.execute("SELECT position FROM progress").fetchone()
        for event in follow(after=position, wait=wait):
            with db:
                apply(db, event)
                sql = "UPDATE progress SET position = ?, events = events + 1 WHERE position = ?"
                if not db.execute(sql, (event.position, position)).rowcount:
                    sys.exit(f"another process is updating {path}")
            position = event.position


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Keep a table of the pool's VMs up to date.")
    parser.add_argument("database", help="the SQLite file, which is created if necessary")
    parser.add_argument("--once", action="store_true", help="exit after the last event")
    arguments = parser.parse_args()
    try:
        update_inventory(arguments.database, wait=not arguments.once)
    except ClientError as error:
        sys.exit(f"inventory: {error}")
