"""Event consumers on a cluster of real processes, under faults."""

import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from itertools import count
from pathlib import Path
from sqlite3 import connect
from typing import Any, Final

import pytest

from examples.inventory import SCHEMA
from shared.xenapi.positions import position_of
from tests.e2e.cluster.checks import assert_one_history, create, followers
from tests.e2e.cluster.lost_logs import wipe_servers
from tests.source_files import ROOT
from tests.support.cli import run_vmpool, vmpool_on
from tests.support.cluster import PASSWORD, USER, RunningCluster, running_cluster
from tests.support.consumers import actual_inventory, rows, running, stored_inventory
from tests.support.pool import WAIT_TIMEOUT_S, until
from tests.support.vms import vm_record
from vmpool import events
from vmpool.client.errors import ApiError, Unreachable, is_leader_unavailable
from vmpool.client.pool_client import PoolClient
from vmpool.client.settings import GlobalOptions, resolve_target
from vmpool.events import PositionNotFound, follow

pytestmark = [pytest.mark.nats, pytest.mark.nightly]

CHANGES: Final = 10_000
WRITERS: Final = 8
VMS_PER_WRITER: Final = 5
VICTIMS: Final = 20 * ["consumer"] + 3 * ["leader", "nats-server"]
NEXT_OPERATIONS: Final[dict[str, list[tuple[Any, ...]]]] = {
    "Halted": [("VM.start", False, False), ("VM.destroy",)],
    "Running": [("VM.pause",), ("VM.hard_shutdown",)],
    "Paused": [("VM.unpause",), ("VM.hard_shutdown",)],
}
# Records each position and name that the inventory commits, without its knowledge.
TRIGGERS: Final = """
CREATE TABLE positions (position);
CREATE TABLE names (name);
CREATE TRIGGER a AFTER UPDATE ON progress BEGIN INSERT INTO positions VALUES (new.position); END;
CREATE TRIGGER b AFTER UPDATE OF name ON vms BEGIN INSERT INTO names VALUES (new.name); END;
"""


def consumer_directory(cluster: RunningCluster, directory: Path) -> Path:
    """Create a consumer's credentials in a new directory, and return the directory."""
    # The leader learns of a master that has just started only at its next announcement.
    until(lambda: len(followers(cluster)) == 2, what="the leader knows both standbys")
    vmpool_on(cluster, "consumer", "create", "inventory", "--directory", str(directory))
    return directory


class Writers:
    """Clients that change VMs at random until they are stopped."""

    def __init__(self, directory: Path) -> None:
        self._target = resolve_target(
            GlobalOptions(data=str(directory), user=USER, password=PASSWORD)
        )
        self.should_stop = threading.Event()
        # One item for each acknowledged change: the name that it has set, or "".
        self.changes: list[str] = []

    def run(self, number: int) -> None:
        client, chance = PoolClient(self._target, response_timeout_s=60), random.Random(number)
        vms: list[str] = []
        try:
            for name in (f"vm-{number}-{x}" for x in count()):
                if self.should_stop.is_set():
                    return
                try:
                    self.changes.append(self._change(client, vms, name, chance))
                except (ApiError, Unreachable) as error:
                    if is_leader_unavailable(error):
                        client.disconnect()
                    # Fixed delay: the pause before a retry.
                    time.sleep(0.2)
        finally:
            client.logout()

    def _change(self, client: PoolClient, vms: list[str], name: str, chance: random.Random) -> str:
        if len(vms) < VMS_PER_WRITER:
            vms.append(client.call("VM.create", vm_record(name)))
            return name
        vm = vms.pop(chance.randrange(len(vms)))  # After an error, the VM is left as it is.
        if chance.random() < 0.7:
            method, values = "VM.set_name_label", [name]
        else:
            method, *values = chance.choice(NEXT_OPERATIONS[client.call("VM.get_power_state", vm)])
        client.call(method, vm, *values)
        vms += [] if method == "VM.destroy" else [vm]
        return name if values == [name] else ""


def kill_and_restart(cluster: RunningCluster, victim: str, chance: random.Random) -> None:
    until(lambda: cluster.current_replica_count() == 3, what="three servers have the event log")
    name = cluster.wait_for_leader() if victim == "leader" else f"nats{chance.randint(1, 3)}"
    cluster.parts[name].kill()
    # Fixed delay: the duration of the fault.
    time.sleep(chance.uniform(0, 3))
    cluster.parts[name].start()


def logged_positions(xenapi: Any) -> list[str]:
    positions: list[str] = []
    while page := xenapi.event.get_log({"after": str(len(positions)), "limit": "1000"}):
        positions += map(position_of, page)
    return positions


@pytest.mark.timeout(1_800)
def test_an_inventory_misses_no_event_while_processes_are_killed(tmp_path: Path) -> None:
    seed = random.randrange(2**32)
    print(f"seed {seed}")  # noqa: T201 - shown if the test fails
    chance, database = random.Random(seed), tmp_path / "inventory.sqlite"
    victims = chance.sample(VICTIMS, len(VICTIMS))
    kills = zip(sorted(chance.sample(range(CHANGES), len(victims))), victims, strict=True)
    with closing(connect(database)) as db:
        db.executescript(SCHEMA + TRIGGERS)
    with running_cluster(tmp_path / "c") as cluster, ExitStack() as consumer:
        directory = consumer_directory(cluster, tmp_path / "consumer")
        inventory = (ROOT / "examples" / "inventory.py", database)
        process, writers = (
            consumer.enter_context(running(directory, *inventory)),
            Writers(directory),
        )

        def wait_for_changes(number: int) -> None:
            until(lambda: len(writers.changes) >= number, what=f"{number} changes are made")
            assert process.poll() is None, (directory / "err").read_text()

        # when
        with ThreadPoolExecutor(WRITERS) as threads, ExitStack() as stop:
            stop.callback(writers.should_stop.set)
            writing = threads.map(writers.run, range(WRITERS))
            for number, victim in kills:
                wait_for_changes(number)
                if victim == "consumer":
                    consumer.close()
                    process = consumer.enter_context(running(directory, *inventory))
                else:
                    kill_and_restart(cluster, victim, chance)
            wait_for_changes(CHANGES)
        list(writing)
        # then
        until(lambda: is_inventory_current(cluster, database), what="the inventory is current")
        logged = cluster.call_with_retry(logged_positions)
        seen = partial(rows, database, "SELECT position FROM positions ORDER BY rowid")
        until(lambda: (logged[-1],) in seen(), what="the consumer has the last event")
        assert [position for (position,) in seen()][: len(logged)] == logged
        names = {name for (name,) in rows(database, "SELECT name FROM names")}
        assert set(writers.changes) - {""} <= names
        print(f"{len(writers.changes)} changes, {len(logged)} events")  # noqa: T201


def is_inventory_current(cluster: RunningCluster, database: Path) -> bool:
    def records(name: str) -> Any:
        return cluster.call_with_retry(lambda x: getattr(x, name).get_all_records())

    return actual_inventory(records) == stored_inventory(database)


def wait_for_vm(consumer: Iterator[events.Event], name: str) -> events.Event:
    return next(x for x in consumer if (x.type, x.object_name) == ("VmCreated", name))


def test_a_consumer_outlasts_a_hung_leader_and_notices_a_pool_restore(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "LONG_POLL_TIMEOUT_S", 1)
    monkeypatch.setattr(events, "RESPONSE_TIMEOUT_S", 8.0)
    with running_cluster(tmp_path / "c", hosts=1) as cluster:
        monkeypatch.setenv("VMPOOL_DATA", str(consumer_directory(cluster, tmp_path / "consumer")))
        consumer = follow(retry_timeout_s=WAIT_TIMEOUT_S)
        create(cluster, "kept")
        kept = wait_for_vm(consumer, "kept")
        assert_one_history(cluster)
        backup, leader = str(tmp_path / "backup"), cluster.wait_for_leader()
        run_vmpool(cluster.data, "pool", "backup", backup, "--config", str(cluster.config(leader)))
        # when: the consumer's master hangs
        with cluster.parts[leader].frozen():
            until(lambda: cluster.leader() not in {"", leader}, what="another master leads")
            create(cluster, "discarded")
            discarded = wait_for_vm(consumer, "discarded")
        # when: the pool is restored while the consumer is running
        for name in cluster.addresses:
            cluster.parts[name].kill()
            for copy in cluster.state(name).glob("log.sqlite*"):
                copy.unlink()
        wipe_servers(cluster)
        config = str(cluster.config("master2"))
        run_vmpool(cluster.data, "pool", "restore", backup, "--config", config, "--yes")
        cluster.parts["master2"].start()
        # then
        for each in (consumer, follow(discarded.position)):
            with pytest.raises(PositionNotFound, match="was restored at event"):
                next(x for x in each if x.time > discarded.time and x.type == "MasterElected")
        assert "PoolRestored" in [x.type for x in follow(kept.position, wait=False)]
