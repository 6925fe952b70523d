"""A pool of several machines, with real processes that tests can kill, freeze and restart.

This module starts the processes on free ports, finds the leader, opens sessions with it, and
reliably stops everything.

All calls are synchronous and have a timeout. No process outlives the `with` block, even if the test
process dies.
"""

import asyncio
import http.client
import json
import os
import signal
import subprocess
import time
import xmlrpc.client
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import msgspec
import XenAPI
from msgspec.structs import replace

from shared.messaging.bus import BusUnavailable
from shared.messaging.nats_bus import Credentials, NatsBus
from tests.support.failure_logs import (
    register_logs,
    release_logs,
    tails_of,
)
from tests.support.forked import ForkedProcess, start_process
from tests.support.keys import authority, client_tls, connection_to, session_at
from tests.support.nats import connect_with_long_timeouts
from tests.support.nats_consumers import CONSUMER, consumer_login
from tests.support.parallel import free_port
from tests.support.pool import (
    MASTER_UNAVAILABLE_ERRORS,
    WAIT_TIMEOUT_S,
    kill_processes_naming,
    until,
)
from vmpool.machine.config.machine_files import (
    AGENT,
    AGENT_DATA,
    HOST_SEED,
    MASTER,
    MASTER_DATA,
    MASTER_SEED,
    NATS,
    NATS_STORE,
    MachineLayout,
    nats_urls,
    write_private,
)
from vmpool.machine.config.machines import PLAN
from vmpool.machine.config.nats_config import CLIENT_PORT, CLUSTER_PORT
from vmpool.machine.config.one_machine import (
    AGENT_SERVICE,
    MASTER_SERVICE,
    NATS_SERVER,
    PoolOnOneMachine,
)
from vmpool.machine.config.plan import Machine, new_plan, with_consumers
from vmpool.machine.joining.messages import API_PORT

USER: Final = "root"
PASSWORD: Final = "correct horse"
POOL: Final = "pool"
HOST: Final = "host"
# The name prefix of each service's process. On machine hostN, the name ends with N.
PROCESS_PREFIXES: Final = {NATS_SERVER: "nats", MASTER_SERVICE: "master", AGENT_SERVICE: HOST}
RESPONSE_TIMEOUT_S: Final = 3.0
# After these errors, a client finds the leader again and retries.
TRANSIENT_ERRORS: Final = {"HOST_IS_SLAVE", "HOST_STILL_BOOTING", "SESSION_INVALID"}


class Loopback:
    """Places a cluster's machines on the loopback interface, each with its own address.

    All machines use the same ports, which are free when this object is created.
    """

    def __init__(self) -> None:
        self._ports = {usual: free_port() for usual in (API_PORT, CLIENT_PORT, CLUSTER_PORT)}

    def address(self, machine: str) -> str:
        """The machine's address."""
        return f"127.0.1.{machine.removeprefix(HOST)}"

    def port(self, usual: int) -> int:
        """Return the port that all machines use instead of the default port `usual`."""
        return self._ports[usual]

    def argv(self, _machine: str, argv: list[str]) -> list[str]:
        """Return the command line that runs `argv` on a machine, which here is `argv` itself."""
        return argv

    def host_settings(self, machine: str, data: Path) -> dict[str, object]:
        """Return the agent settings for a machine: a simulated hypervisor and ephemeral ports."""
        return {
            "hypervisor_uri": f"simulated:{data / 'fabric'}?host={machine}",
            **dict.fromkeys(("peer_port", "transfer_port", "nbd_port"), 0),
        }


class ClusterProcess:
    """One process of the cluster."""

    def __init__(self, name: str, argv: list[str], log: Path) -> None:
        self.name = name
        self.argv = argv
        self.log = log
        self._process: subprocess.Popen[bytes] | ForkedProcess | None = None

    @property
    def pid(self) -> int:
        """The process ID."""
        assert self._process is not None
        return self._process.pid

    @property
    def is_running(self) -> bool:
        """Whether the process is alive, which includes being frozen."""
        return self._process is not None and self._process.poll() is None

    @property
    def exit_code(self) -> int | None:
        """The exit code; None while the process is running."""
        assert self._process is not None
        return self._process.poll()

    def start(self) -> None:
        """Start the process, which must not be running."""
        assert not self.is_running
        self._process = start_process(self.argv, self.log)

    def kill(self) -> None:
        """Send SIGKILL, and wait until the process has exited."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def stop(self) -> int:
        """Send SIGTERM, wait for the process to exit, and return its exit code."""
        assert self._process is not None
        self._process.terminate()
        return self._process.wait(WAIT_TIMEOUT_S)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Freeze the process with SIGSTOP during the block, and send SIGCONT afterwards."""
        os.kill(self.pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self.pid, signal.SIGCONT)


class RunningCluster:
    """A cluster of real processes.

    `parts` has the processes by name: machine host1 runs nats1, master1 and the agent host1, and so
    on. The first `masters` machines (1 or 3) run a master and a nats-server. The first `hosts`
    machines run an agent.
    """

    def __init__(
        self, data: Path, *, masters: int, hosts: int, place: Loopback | None = None
    ) -> None:
        self.data = data
        self.place = place or Loopback()
        self.parts: dict[str, ClusterProcess] = {}
        (data / "logs").mkdir(parents=True)
        self._write_plan(masters)
        machines = [
            Machine(name=name, address=self.place.address(name), is_host=number <= hosts)
            for number, name in enumerate(
                [f"{HOST}{n}" for n in range(1, max(masters, hosts) + 1)], start=1
            )
        ]
        self.pool = PoolOnOneMachine.write(
            data, machines, self._layout_of, pool=POOL, masters=masters, shared=data
        )
        members = self.pool.plan.members
        self.host_uuids = {each.name: each.uuid for each in members if each.is_host}
        self.nats_urls = nats_urls(self.pool.plan, self._layout_of(members[0]))
        # The API address of each master, by name.
        self.addresses = {
            f"master{number}": self._api_address(each)
            for number, each in enumerate(self.pool.plan.master_machines, start=1)
        }
        for machine in members:
            for program, argv in self.pool.command_lines(machine.name).items():
                name = machine.name.replace(HOST, PROCESS_PREFIXES[program])
                command_line = self.place.argv(machine.name, argv)
                self.parts[name] = ClusterProcess(name, command_line, data / "logs" / f"{name}.log")

    def _write_plan(self, masters: int) -> None:
        """Write the pool's plan with the CA and the password that all tests know."""
        plan = replace(new_plan(POOL, masters), authority=authority(), password=PASSWORD)
        # Hosts reject each other's certificates if another authority has signed the revocation
        # list.
        plan = replace(plan, revocations=plan.authority.sign_crl([]))
        plan = with_consumers(plan, added=[CONSUMER])
        write_private(self.data / PLAN, msgspec.json.encode(plan))

    def _api_address(self, machine: Machine) -> str:
        return f"{machine.address}:{self.place.port(API_PORT)}"

    def _layout_of(self, machine: Machine) -> MachineLayout:
        listen = self._api_address(machine)
        return MachineLayout(
            root=str(self.data / machine.name),
            listen=machine.address,
            nats_port=self.place.port(CLIENT_PORT),
            cluster_port=self.place.port(CLUSTER_PORT),
            master={
                "name": machine.name.replace(HOST, "master"),
                "listen": listen,
                "address": listen,
                "tls": "on",
            },
            agent=self.place.host_settings(machine.name, self.data) if machine.is_host else {},
        )

    def config(self, part: str) -> Path:
        """Return the configuration file of the named process."""
        return self._file(part, nats=NATS, master=MASTER, host=AGENT)

    def state(self, part: str) -> Path:
        """Return the data directory of the named process."""
        return self._file(part, nats=NATS_STORE, master=MASTER_DATA, host=AGENT_DATA)

    def _file(self, part: str, **paths_by_kind: Path) -> Path:
        kind = part.rstrip("0123456789")
        return self.data / part.replace(kind, HOST) / paths_by_kind[kind]

    def start(self) -> None:
        """Start all processes, add the hosts to the pool, and wait until they are live."""
        self.start_parts()
        self.call_with_retry(self._create_hosts)
        self.wait_for_hosts()

    def start_parts(self) -> None:
        """Start all stopped processes, and wait for one leader with all others as standbys."""
        register_logs(self.data, self.logs)
        for part in self.parts.values():
            if not part.is_running:
                part.start()
        until(self.leader, what="a leader is elected")
        # A master that has only just started has no signal handlers yet, so a signal would kill it.
        until(
            lambda: len(self.standbys()) + 1 == len(self.addresses),
            what="all masters respond",
        )

    def wait_for_hosts(self) -> None:
        """Wait until the pool considers every host live."""
        until(lambda: self.call_with_retry(are_hosts_live), what="all hosts are live")

    def _create_hosts(self, xenapi: Any) -> None:
        for name, host_uuid in self.host_uuids.items():
            xenapi.host.create(host_uuid, name, "", name, self.place.address(name))

    def stop(self) -> None:
        """Kill all remaining processes, including the agents' watchdogs."""
        for part in reversed(self.parts.values()):
            part.kill()
        kill_processes_naming(self.data)
        release_logs(self.logs)

    def logs(self) -> str:
        """Return the end of each process's service log."""
        return tails_of(sorted((self.data / "logs").iterdir()))

    def leader(self) -> str:
        """Return the name of the master that responds as the leader, or "" if there is none."""
        for name, address in self.addresses.items():
            if self.parts[name].is_running and probe_role(address) == "leader":
                return name
        return ""

    def wait_for_leader(self) -> str:
        """Wait until a master responds as the leader, and return its name.

        A leader that is briefly unsure of its authority does not respond as one.
        """
        return until(self.leader, what="a leader is elected")

    def refusal_of(self, master: str) -> list[str]:
        """Log in to a master, and return the XenAPI error description, such as HOST_IS_SLAVE.

        The list is empty if the login succeeds or the master does not respond.
        """
        return _try_login(self.addresses[master])[1]

    async def nats_of(self, name: str) -> NatsBus:
        """Connect to NATS with the credentials of the named master or host, or of CONSUMER."""
        return await connect_with_long_timeouts(self.nats_urls, "test", self.nats_login(name))

    def nats_login(self, name: str) -> Credentials:
        """Return the NATS credentials of a master, a host, or the event consumer CONSUMER."""
        if name == CONSUMER:
            return consumer_login(self.pool.plan, CONSUMER, client_tls())
        seed = self._file(name, master=MASTER_SEED, host=HOST_SEED)
        return Credentials(nkey_seed_file=str(seed), tls=client_tls())

    def current_replica_count(self) -> int:
        """Return the lowest number of up-to-date replicas of any JetStream stream.

        The result is 0 if NATS is unavailable or a stream is missing. A test may destroy a server's
        disk only when the other servers have all of its data.
        """

        async def ask() -> int:
            bus = await self.nats_of("master1")
            try:
                response = await bus.request(
                    "$JS.API.STREAM.LIST", b"", timeout_s=RESPONSE_TIMEOUT_S
                )
            finally:
                await bus.close()
            listed = json.loads(response)
            if not listed.get("streams") or listed.get("missing"):
                return 0
            return min(
                _count_current_replicas(stream.get("cluster", {})) for stream in listed["streams"]
            )

        try:
            return asyncio.run(ask())
        except BusUnavailable:
            return 0

    def standbys(self) -> list[str]:
        """Return the names of the masters that respond with HOST_IS_SLAVE."""
        return [
            name for name, address in self.addresses.items() if probe_role(address) == "standby"
        ]

    @contextmanager
    def session(self) -> Iterator[Any]:
        """Yield a XenAPI SDK session with the current leader."""
        address = self.addresses[self.wait_for_leader()]
        session = session_at(address)
        try:
            session.xenapi.login_with_password(USER, PASSWORD, "2.21", "vmpool-tests")
            yield session.xenapi
        finally:
            session("close")()

    def call_with_retry(
        self, call: Callable[[Any], Any], *, timeout_s: float = WAIT_TIMEOUT_S
    ) -> Any:
        """Run `call` with a new session on the leader, and return its result.

        After a connection error or one of TRANSIENT_ERRORS, find the leader and retry, for up to
        `timeout_s`.
        """
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                with self.session() as xenapi:
                    return call(xenapi)
            except MASTER_UNAVAILABLE_ERRORS as error:
                if isinstance(error, XenAPI.Failure) and error.details[0] not in TRANSIENT_ERRORS:
                    raise
                if time.monotonic() >= deadline:
                    raise
                time.sleep(0.05)


def are_hosts_live(xenapi: Any) -> bool:
    """Return whether the pool considers every host live."""
    return all(record["live"] for record in xenapi.host_metrics.get_all_records().values())


def probe_role(address: str) -> str:
    """Return "leader" for the leader, "standby" for a standby master, and otherwise ""."""
    status, description = _try_login(address)
    if status == "Success":
        return "leader"
    return "standby" if description[:1] == ["HOST_IS_SLAVE"] else ""


def _try_login(address: str) -> tuple[str, list[str]]:
    """Log in once; return the status and error description, both empty without a response."""
    connection = connection_to(address, RESPONSE_TIMEOUT_S)
    body = xmlrpc.client.dumps((USER, PASSWORD), "session.login_with_password")
    try:
        connection.request("POST", "/", body, {"Content-Type": "text/xml"})
        (response,), _ = xmlrpc.client.loads(connection.getresponse().read())
    except OSError, http.client.HTTPException:
        return "", []
    finally:
        connection.close()
    assert isinstance(response, dict)
    return str(response["Status"]), [str(word) for word in response.get("ErrorDescription", [])]


@contextmanager
def running_cluster(
    data: Path,
    *,
    masters: int = 3,
    hosts: int = 3,
    prepare: Callable[[RunningCluster], None] = lambda _: None,
) -> Iterator[RunningCluster]:
    """Run a cluster during the block. `prepare` may change its configuration beforehand."""
    cluster = RunningCluster(data, masters=masters, hosts=hosts)
    prepare(cluster)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


def _count_current_replicas(cluster_info: dict[str, Any]) -> int:
    """Return how many servers have all of a stream, given its JetStream cluster info."""
    others = [each for each in cluster_info.get("replicas", []) if each["current"]]
    return bool(cluster_info.get("leader")) + len(others)
