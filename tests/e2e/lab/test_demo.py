"""The demonstration of `make run`, checked against the hypervisors and the log, not against its own
output.
"""

import asyncio
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from deploy.lab.guest import real_guests_unavailable_reason
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.fabric_store import DirectoryStore
from pool_master.core.log import events as ev
from pool_master.core.log.codec import events_of
from pool_master.core.log.hash_chain import unseal
from pool_master.shell.log.replica import LogReplica
from shared.process.programs import die_with_parent
from shared.protocol.messages import DomainState
from tests.support.http import short_directory
from tests.support.lab.networks import own_network
from tests.support.pool import processes_naming, until
from vmpool.machine.config.machine_files import MASTER_DATA

DEMO_S_MAX = 800.0
STOP_S_MAX = 200.0
SAMPLE_S = 0.05
LOOK_S_MAX = 200.0
# File managers name a copied directory like this.
COPY = "pool (1)"

Look = Callable[[], set[tuple[str, str]]]


@contextmanager
def playing(data: Path, **options: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run the demonstration with its output in DATA.out."""
    environment = {**os.environ, "DATA": str(data), "LISTEN": "127.0.0.1:0", **options}
    with output_file(data).open("wb") as output:
        process = subprocess.Popen(
            ["deploy/demo.sh"],
            cwd=Path(__file__).parents[3],
            env=environment,
            stdout=output,
            stderr=output,
            preexec_fn=die_with_parent,
        )
    try:
        yield process
    except BaseException:
        sys.stderr.write(output_file(data).read_text())
        raise
    finally:
        process.terminate()
        process.wait(STOP_S_MAX)


def output_file(data: Path) -> Path:
    return data.with_name(f"{data.name}.out")


class Observer:
    """Looks at all hypervisors over and over; what runs in two looks in a row ran all the time between them."""

    def __init__(self, look: Look) -> None:
        self.seen: set[str] = set()
        self.doubled: list[set[tuple[str, str]]] = []
        self._look = look
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._observe, daemon=True)

    def __enter__(self) -> Observer:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join(LOOK_S_MAX)
        assert not self._thread.is_alive(), "a hypervisor does not answer"

    def _observe(self) -> None:
        before: set[tuple[str, str]] = set()
        while not self._is_over.wait(SAMPLE_S):
            now = self._look()
            self.seen |= {host for host, _ in now}
            throughout = before & now
            if len({guest for _, guest in throughout}) < len(throughout):
                self.doubled.append(throughout)
            before = now


def history(data: Path) -> list[Any]:
    """All events, from the master's verified copy of the log."""

    async def read() -> list[Any]:
        replica = await LogReplica.open(data / "master1" / MASTER_DATA / "log.sqlite")
        try:
            records = await replica.records(after=0, limit=100_000)
        finally:
            await replica.close()
        return [one.event for record in records for one in events_of(unseal(record.data))]

    return asyncio.run(read())


def made(events: list[ev.Event]) -> list[ev.VmCreated]:
    """The VMs that were made, without the templates that every pool has."""
    created = [event for event in events if isinstance(event, ev.VmCreated)]
    return [event for event in created if not event.config.is_a_template]


def assert_log_is_right(data: Path) -> None:
    """Assert that the event log has the expected events, in the order that safety requires."""
    events = history(data)
    (created,) = made(events)
    names = {event.host: event.name_label for event in events if isinstance(event, ev.HostJoined)}
    kinds = ev.OperationAccepted | ev.VmStarted | ev.VmMigrated | ev.VmHalted | ev.VmPowerStateReset
    of_vm = [event for event in events if isinstance(event, kinds) and event.vm == created.vm]
    assert [type(event) for event in of_vm] == [
        *(ev.OperationAccepted, ev.VmStarted, ev.OperationAccepted, ev.VmMigrated),
        *(ev.VmPowerStateReset, ev.OperationAccepted, ev.VmStarted),
    ]
    first, second = (event for event in of_vm if isinstance(event, ev.VmStarted))
    (moved,) = (event for event in of_vm if isinstance(event, ev.VmMigrated))
    (lost,) = (event for event in events if isinstance(event, ev.HostDeclaredDead))
    places = [names[host] for host in (first.host, moved.host, lost.host, second.host)]
    assert places[:3] == ["host1", "host2", "host2"]
    assert places[3] in {"host1", "host3"}
    assert (first.incarnation, second.incarnation) == (1, 2)
    # The leader was replaced while the migration was in progress.
    during = events[events.index(of_vm[2]) : events.index(moved)]
    assert any(isinstance(event, ev.MasterElected) for event in during)
    reset, again = of_vm[4], of_vm[5]
    assert events.index(moved) < events.index(lost) < events.index(reset) < events.index(again)


# --- on simulated hosts


def simulated_guests(data: Path) -> Look:
    def look() -> set[tuple[str, str]]:
        if not (data / "fabric").exists():
            return set()
        running = SimulatedFabric(DirectoryStore(data / "fabric")).running_guests()
        return {
            (guest.host, guest.vm_uuid) for guest in running if guest.state is DomainState.RUNNING
        }

    return look


@pytest.mark.nats
@pytest.mark.nightly
def test_the_demonstration_on_simulated_hosts_and_a_second_one_on_the_same_pool(
    tmp_path: Path,
) -> None:
    data = tmp_path / COPY
    with (
        Observer(simulated_guests(data)) as observer,
        playing(data, HYPERVISOR="simulated", ONCE="1") as demo,
    ):
        assert demo.wait(DEMO_S_MAX) == 0

    # On the other hosts, the guest may stay for less than one poll interval. The event log shows
    # where it ran.
    assert "host2" in observer.seen
    assert observer.doubled == []
    assert_log_is_right(data)
    assert processes_naming(data) == {}

    # This demo runs until it is stopped.
    with playing(data, HYPERVISOR="simulated") as demo:
        until(
            lambda: "runs until" in output_file(data).read_text() or demo.poll() is not None,
            what="the second demonstration has ended",
            timeout_s=DEMO_S_MAX,
        )
        demo.send_signal(signal.SIGTERM)
        assert demo.wait(STOP_S_MAX) == 0

    output = output_file(data).read_text()
    assert "migrated demo from host1 to host2" in output
    assert processes_naming(data) == {}
    names = [event.config.name_label for event in made(history(data))]
    assert names == ["demo", "demo"]


def test_a_port_that_is_in_use_is_reported_immediately(tmp_path: Path) -> None:
    import socket

    data = tmp_path / "pool"
    with socket.create_server(("127.0.0.1", 0)) as taken:
        listen = f"127.0.0.1:{taken.getsockname()[1]}"
        with playing(data, HYPERVISOR="simulated", LISTEN=listen) as demo:
            assert demo.wait(STOP_S_MAX) == 1
    assert "Address already in use" in output_file(data).read_text()
    assert processes_naming(data) == {}


# --- on real hosts

REASON = real_guests_unavailable_reason()
TICK = re.compile(r"tick (\d+) cpus=\d+ mem=\d+ blocks=\S+ nics=\S+\r?\n")


def boots_in(console: Path) -> list[list[int]]:
    """Return the ticks that a guest has printed since each boot, across all its hosts."""
    boots: list[list[int]] = []
    for tick in map(int, TICK.findall(console.read_text(errors="replace"))):
        if tick == 1:
            boots.append([])
        boots[-1].append(tick)
    return boots


def real_guests(data: Path) -> Look:
    """Ask each host's libvirtd; one that does not answer runs nothing that anybody could know of."""
    import libvirt

    libvirt.registerErrorHandler(lambda *_: None, None)
    connections: dict[Path, Any] = {}

    def running_on(socket: Path) -> set[str]:
        try:
            # Bypass the lab's network: a closed socket is noticed immediately, but a pulled cable
            # is not.
            uri = f"qemu+unix:///system?socket={quote(str(socket))}"
            connection = connections.get(socket) or libvirt.open(uri)
            connections[socket] = connection
            domains = connection.listAllDomains(libvirt.VIR_CONNECT_LIST_DOMAINS_ACTIVE)
            states = [(domain.UUIDString(), domain.state()[0]) for domain in domains]
        except libvirt.libvirtError:
            connections.pop(socket, None)
            return set()
        return {uuid for uuid, state in states if state == libvirt.VIR_DOMAIN_RUNNING}

    def look() -> set[tuple[str, str]]:
        folders = sorted((data / "lab").glob("host*"))
        return {
            (folder.name, uuid)
            for folder in folders
            for uuid in running_on(folder / "run/libvirt/libvirt-sock")
        }

    return look


@pytest.mark.lab
@pytest.mark.libvirt
@pytest.mark.nats
@pytest.mark.skipif(REASON is not None, reason=str(REASON))
def test_the_demonstration_on_real_hosts() -> None:
    # The path of a Unix socket is limited to 107 characters.
    with short_directory() as folder:
        play_on_real_hosts(folder / COPY)


def play_on_real_hosts(data: Path) -> None:
    from tests.support.lab.leftovers import remains

    name = own_network("demo").name
    with (
        Observer(real_guests(data)) as observer,
        playing(data, POOL=name, ONCE="1") as demo,
    ):
        assert demo.wait(DEMO_S_MAX) == 0

    # On the other hosts, the guest may stay for less than one poll interval. The event log shows
    # where it ran.
    assert "host2" in observer.seen
    assert observer.doubled == []
    assert_log_is_right(data)
    (console,) = (data / "lab/shared/consoles").glob("*.log")
    migrated, restarted = boots_in(console)
    # Each tick appears exactly once, so the guest neither stopped nor rebooted during the
    # migration.
    assert migrated == list(range(1, len(migrated) + 1))
    assert len(migrated) >= 6
    assert restarted == list(range(1, len(restarted) + 1))
    assert remains(data, name) == []
