"""Runs event consumers, and compares the inventory example with a pool."""

import json
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

from tests.support.cluster import RunningCluster
from vmpool.client.settings import CONFIG_FILE
from vmpool.machine.config.machine_files import CA_FILE


def client_directory(cluster: RunningCluster, directory: Path, token: str) -> Path:
    """Create a data directory with which a consumer on another machine reaches all masters."""
    directory.mkdir(exist_ok=True)
    (directory / "token").write_text(token)
    (directory / "cacert.pem").write_text(
        (cluster.config("master1").parent / CA_FILE.name).read_text()
    )
    servers = ",".join(f"https://{address}" for address in cluster.addresses.values())
    config = {"server": servers, "password_file": "token", "ca_file": "cacert.pem"}
    (directory / CONFIG_FILE).write_text(json.dumps(config))
    return directory


def rows(database: Path, sql: str) -> list[Any]:
    """Return the result of a query."""
    with closing(sqlite3.connect(database, timeout=60)) as db:
        return db.execute(sql).fetchall()


def stored_inventory(database: Path) -> dict[str, tuple[Any, ...]]:
    """Return the rows of the inventory example by UUID."""
    return {uuid: tuple(rest) for uuid, *rest in rows(database, "SELECT * FROM inventory")}


def actual_inventory(records: Callable[[str], Any]) -> dict[str, tuple[Any, ...]]:
    """Return what `stored_inventory` should. `records` returns all records of a class."""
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
