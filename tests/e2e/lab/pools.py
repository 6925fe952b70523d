"""Forms pools of lab machines, and queries them as a client does."""

import json
import ssl
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import count

from tests.support.lab.booted import BootedMachine
from tests.support.lab.machines import CleanMachine
from tests.support.pool import polling_in_background, until
from tests.support.vms import vm_record
from vmpool.client.errors import ClientError
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.settings import Target

START_S_MAX = 600.0
# NATS repeats a stalled catch-up after five seconds.
CATCH_UP_TIMEOUT_S = 30.0


def joins(first: CleanMachine, machine: CleanMachine) -> None:
    """Join a machine to the pool."""
    token = first.vmpool("pool", "token").split()[-1]
    machine.vmpool("pool", "join", token, "--name", machine.name)
    machine.start("pool", "run")


def verify_log(machine: CleanMachine) -> None:
    """Assert that the event log is valid, once all nats-servers have caught up."""

    def has_caught_up() -> bool:
        done = machine.run("log", "verify", "--json", "--config", "/etc/vmpool/master.toml")
        assert done.stdout, done.stderr
        report = json.loads(done.stdout)
        is_behind = any("are missing" in (x or "") for x in report["servers"].values())
        assert report["is_valid"] or (is_behind and not report["findings"]), done.stdout
        return bool(report["is_valid"])

    until(has_caught_up, what="all log stores have all records", timeout_s=CATCH_UP_TIMEOUT_S)


@contextmanager
def vms_being_created_anywhere(machines: Sequence[CleanMachine]) -> Iterator[list[str]]:
    """Create VMs continuously across leader changes, and yield the acknowledged names."""
    created, names = list[str](), (f"vm{number}" for number in count())

    def create() -> None:
        if creates(machines, name := next(names)):
            created.append(name)

    with polling_in_background(create, pause_s=0.1):
        yield created
    assert created


def answers(machine: CleanMachine) -> bool:
    """Return whether the machine accepts TLS connections on its port for other machines."""
    return listens(machine, 7464)


def listens(machine: CleanMachine, port: int) -> bool:
    """Return whether the port accepts TLS connections."""
    try:
        return bool(ssl.get_server_certificate((machine.address, port), timeout=5))
    except OSError:
        return False


def is_replicated(first: CleanMachine) -> bool:
    """Return whether the event log is replicated, so that the arbiter has been removed."""
    return not (first.directory / "etc/vmpool/nats-arbiter.conf").exists()


@contextmanager
def vms_being_created(*machines: CleanMachine, pause_s: float = 0.1) -> Iterator[list[str]]:
    """Keep creating VMs in one session, and yield their names. No call may fail.

    A client with only one address depends on that machine, so name several if they restart.
    """
    created: list[str] = []

    def create() -> None:
        name = f"vm{len(created)}"
        client.call("VM.create", vm_record(name))
        created.append(name)

    with client_of(machines) as client, polling_in_background(create, pause_s=pause_s):
        yield created
    assert created


def creates(machines: Sequence[CleanMachine], name: str) -> bool:
    """Return whether a VM can be created."""
    try:
        with client_of(machines) as client:
            return bool(client.call("VM.create", vm_record(name)))
    except ClientError:
        return False


def live(machines: Sequence[CleanMachine]) -> int:
    """How many hosts live, as the pool says over TLS."""
    try:
        with client_of(machines) as client:
            records = client.call("host_metrics.get_all_records")
    except ClientError:
        return 0
    return sum(record["live"] for record in records.values())


def hosts_with_storage(machine: CleanMachine) -> int:
    """How many hosts can use the pool's default SR."""
    with client_of([machine]) as client:
        (pool,) = client.call("pool.get_all_records").values()
        pbds = client.call("PBD.get_all_records").values()
    return sum(pbd["currently_attached"] and pbd["SR"] == pool["default_SR"] for pbd in pbds)


@contextmanager
def client_of(machines: Sequence[CleanMachine]) -> Iterator[PoolClient]:
    """A session with the leader, as the command line has it."""
    with open_client(target_of(machines), response_timeout_s=30) as client:
        yield client


def target_of(machines: Sequence[CleanMachine]) -> Target:
    """Where the pool is, and its password."""
    etc = machines[0].directory / "etc"
    password = etc / "vmpool/password"
    return Target(
        servers=tuple(f"https://{machine.address}" for machine in machines),
        user="root",
        password=password.read_text().strip() if password.exists() else "",
        ca_file=str(etc / "pki/CA/cacert.pem"),
        is_insecure=False,
    )


def leader_of(machines: Sequence[BootedMachine]) -> BootedMachine:
    """Return the machine whose master leads."""
    with client_of(machines) as client:
        (pool,) = client.call("pool.get_all_records").values()
        name = client.call("host.get_name_label", pool["master"])
    return next(machine for machine in machines if machine.name == name)


def agent_versions(master: BootedMachine) -> set[str]:
    with client_of([master]) as client:
        hosts = client.call("host.get_all_records").values()
    return {host["software_version"]["vmpool"] for host in hosts}


def agent_starts(machine: CleanMachine) -> set[tuple[str, str]]:
    """Return the uuid of each responsive host, with the start time of its agent."""
    with client_of([machine]) as client:
        hosts = client.call("host.get_all_records").values()
    responsive = (host for host in hosts if not host["is_unresponsive"])
    return {(host["uuid"], host["other_config"]["agent_start_time"]) for host in responsive}
