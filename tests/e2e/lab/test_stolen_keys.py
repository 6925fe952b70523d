"""Tries each kind of stolen key at each entry point of a pool of four machines.

security.md has the table of results; VMPOOL_WRITE_TABLE=1 regenerates it. Every key is presented at
every entry point in every supported way, even if that makes no sense. Each entry point accepts some
key, which shows that its refusals are real.
"""

import asyncio
import http.client
import os
import re
import socket
import ssl
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec
import pytest
from nats.errors import Error as NatsError

from deploy.lab.preflight import lab_unavailable_reason
from host_agent.config import PEER_PORT
from host_agent.core.control.lease import PeerRequest
from pool_master.shell.http.join_tokens import JOINING_PATH, SIGNATURE_HEADER
from pool_master.shell.sessions.credentials import consumer_user, subject_uuid_in
from shared.messaging.nats_bus import Credentials
from shared.messaging.nkeys import Nkey
from shared.messaging.topics import Topics
from shared.protocol.codec import encode
from shared.protocol.messages import ReportBatch
from shared.protocol.requests.console import OpenConsole
from shared.tls.contexts import TlsSettings
from shared.xenapi.enums import ConsoleProtocol, Role
from shared.xenapi.refs import role_ref
from tests.e2e.lab.pools import START_S_MAX, client_of, is_replicated, joins, live, target_of
from tests.integration.nats.attacks import intruder
from tests.source_files import ROOT
from tests.support.lab.machines import CleanMachine, clean_machines
from tests.support.pool import until
from tests.support.tls import greet
from tests.support.vms import vm_record
from vmpool.client.errors import ApiError, ClientError
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.settings import Target
from vmpool.machine.config.machine_files import CA_FILE, ETC, HOST_SEED, KEY_FILES, MASTER_SEED
from vmpool.machine.config.nats_config import CLIENT_PORT, CLUSTER_PORT
from vmpool.machine.config.plan import Plan
from vmpool.machine.config.service_keys import Service
from vmpool.machine.joining.client import connection_to
from vmpool.machine.joining.messages import MEMBER_PATH, MemberRequest

pytestmark = [
    pytest.mark.lab,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]
PAGE: Final = ROOT / "docs/explanation/security.md"
TABLE: Final = re.compile(r"(?<=test_stolen_keys\.py -->\n)(?:\|.*\n)*")
ANSWER_S_MAX: Final = 5.0
REPORT_ATTEMPTS: Final = 3
REPLICA: Final = "0e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f10"


@dataclass(frozen=True, slots=True)
class Key:
    """A password, seed file or certificate with key, stolen from the machine with UUID `owner`."""

    owner: str
    password: str = "a guess"
    seed: str = ""
    tls: TlsSettings | None = None
    session: PoolClient | None = None


@dataclass(frozen=True, slots=True)
class Attacked:
    """The attacked pool, and the master that receives the requests. No key of `host` is stolen."""

    plan: Plan
    master: CleanMachine
    target: Target

    @property
    def topics(self) -> Topics:
        """Its names on NATS."""
        return Topics(self.plan.pool)

    @property
    def host(self) -> str:
        """The uuid of the other host."""
        return self.plan.machines[0].uuid

    @property
    def trusted(self) -> ssl.SSLContext:
        """The context of a client."""
        return ssl.create_default_context(cadata=self.plan.authority.certificate)


def test_each_stolen_key_gives_only_the_documented_access(tmp_path: Path) -> None:
    with clean_machines(tmp_path, "stolen", 4, CleanMachine) as machines:
        first = machines[0]
        first.vmpool("pool", "init", "--name", first.name)
        first.start("pool", "run")
        for count, machine in enumerate(machines[1:], 1):
            until(
                lambda n=count: live([first]) == n,  # type: ignore[misc]
                what="all hosts are live",
                timeout_s=START_S_MAX,
            )
            joins(first, machine)
        until(
            lambda: is_replicated(first),
            what="the event log has three replicas",
            timeout_s=START_S_MAX,
        )
        until(lambda: live([first]) == 4, what="all hosts are live", timeout_s=START_S_MAX)
        plan = msgspec.json.decode((first.directory / ETC / "plan.json").read_bytes(), type=Plan)
        pool = Attacked(plan, first, target_of(machines[:3]))
        keys = stolen_keys(pool, master=machines[2], host=machines[3])
        with ExitStack() as sessions, ThreadPoolExecutor() as thieves:
            keys = {name: with_session(pool, key, sessions) for name, key in keys.items()}
            opened = {
                door: [*thieves.map(partial(opens, pool), keys.values())]
                for door, opens in DOORS.items()
            }
    assert [door for door, by in opened.items() if not any(by)] == []
    rows = [["", *keys], ["---", *[":-:"] * len(keys)]]
    rows += [[door, *("yes" if each else "" for each in by)] for door, by in opened.items()]
    table = "".join(f"| {' | '.join(row)} |\n" for row in rows)
    if os.environ.get("VMPOOL_WRITE_TABLE"):
        PAGE.write_text(TABLE.sub(table, PAGE.read_text()))
    assert TABLE.findall(PAGE.read_text()) == [table]


def stolen_keys(pool: Attacked, *, master: CleanMachine, host: CleanMachine) -> dict[str, Key]:
    uuids = {machine.name: machine.uuid for machine in pool.plan.machines}
    of_host = partial(Key, uuids[host.name])

    def of_service(machine: CleanMachine, service: Service) -> Key:
        paths = (*KEY_FILES[service][0], CA_FILE)
        certificate, key, authority = (str(machine.directory / x) for x in paths)
        tls = TlsSettings(certificate=certificate, key=key, authority=authority)
        return Key(uuids[machine.name], tls=tls)

    with client_of([pool.master]) as client:
        site, backups = (
            client.call("subject.create_token", name, role_ref(role), "29991231T00:00:00Z")
            for name, role in (("site", Role.REPLICATOR), ("backups", Role.POOL_OPERATOR))
        )
        consumer = of_host(password=client.call("subject.create_consumer", "billing")["token"])
    until(lambda: reads_events(pool, consumer), what="nats-server accepts the consumer")
    return {
        "none": of_host(),
        "event consumer": consumer,
        "`host.seed`": of_host(seed=str(host.directory / HOST_SEED)),
        "`key.pem`": of_service(host, Service.AGENT),
        "QEMU's key of a master": of_service(master, Service.QEMU),
        "`api-key.pem`": of_service(master, Service.API),
        "`nats-key.pem`": of_service(master, Service.NATS),
        "`master.seed` of a host": of_host(seed=str(host.directory / MASTER_SEED)),
        "`master.seed` of a master": Key(
            uuids[master.name], seed=str(master.directory / MASTER_SEED)
        ),
        "replication account": of_host(password=site),
        "backup account": of_host(password=backups),
    }


# --- NATS


def answered(pool: Attacked, key: Key, subject: str, data: bytes, **headers: str) -> bytes | None:
    """Return what a request is answered with; None if it is not, or the key is not let in."""
    who = Credentials(nkey_seed_file=key.seed, tls=showing(pool, key))
    if not key.seed:
        who = replace(who, user=consumer_user(subject_uuid_in(key.password)), password=key.password)

    async def ask() -> bytes | None:
        with suppress(NatsError, TimeoutError):
            async with (
                asyncio.timeout(ANSWER_S_MAX),
                intruder(f"tls://{pool.master.address}:{CLIENT_PORT}", who, tries=1) as client,
            ):
                answer = await client.request(subject, data, ANSWER_S_MAX, headers=headers or None)
                return bytes(answer.data)
        return None

    return asyncio.run(ask())


def reads_events(pool: Attacked, key: Key) -> bool:
    return bool(answered(pool, key, f"$JS.API.DIRECT.GET.{pool.topics.event_stream}", b'{"seq":1}'))


def reads_stream(stream: str, pool: Attacked, key: Key) -> bool:
    asked = f"$JS.API.STREAM.INFO.{stream.format(pool.plan.pool)}"
    return b'"state"' in (answered(pool, key, asked, b"{}") or b"")


def writes_log(pool: Attacked, key: Key) -> bool:
    """Return whether a write to the event log is refused only for its wrong position."""
    headers = {"Nats-Expected-Last-Sequence": "1"}
    return b"wrong last" in (answered(pool, key, pool.topics.log, b"x", **headers) or b"")


def reports(pool: Attacked, key: Key, host: str = "") -> bool:
    """Return whether the leader acknowledges a report for `host`, or else for the key's owner.

    The report is resent, because the leader ignores it while it handles one from the real agent.
    """
    subject, batch = pool.topics.reports(host or key.owner), encode(ReportBatch(reports=()))
    return any(answered(pool, key, subject, batch) is not None for _ in range(REPORT_ATTEMPTS))


def asks_for_console(pool: Attacked, key: Key) -> bool:
    asked = OpenConsole(console="x", vm_uuid=REPLICA, incarnation=1, protocol=ConsoleProtocol.VT100)
    return answered(pool, key, pool.topics.requests(pool.host), encode(asked)) is not None


def opens_route(pool: Attacked, key: Key) -> bool:
    """Return whether a nats-server completes the TLS handshake of a route, and sends its INFO."""
    with (
        suppress(OSError),
        socket.create_connection((pool.master.address, CLUSTER_PORT), ANSWER_S_MAX) as plain,
        showing(pool, key).wrap_socket(plain, server_hostname=pool.master.address) as connection,
    ):
        return connection.recv(4) == b"INFO"
    return False


def poses_as_server(pool: Attacked, key: Key) -> bool:
    """Return whether a client trusting the pool's CA accepts the key for its machine's address."""
    server, machine = key.tls.server_context() if key.tls else None, pool.plan.member(key.owner)
    assert machine is not None
    with suppress(ssl.SSLError):
        return server is not None and greet(server, pool.trusted, machine.address)
    return False


# --- vmpool-machine, and agents


def told(pool: Attacked, key: Key, path: str) -> str:
    """Return what a master's machine answers; "" if it refuses."""
    body = msgspec.json.encode(MemberRequest(uuid=key.owner))
    signature = key.password
    if key.seed:
        signature = Nkey.from_seed(Path(key.seed).read_text().strip()).sign(body).decode()
    with closing(connection_to(pool.master.address, showing(pool, key))) as connection:
        connection.request("POST", path, body, {SIGNATURE_HEADER: signature})
        response = connection.getresponse()
        return response.read().decode() if response.status == http.client.OK else ""


def asks_for_lease(pool: Attacked, key: Key) -> bool:
    question = encode(PeerRequest(asker=REPLICA, promise_s=0.0))
    with (
        suppress(OSError),
        socket.create_connection((pool.master.address, PEER_PORT), ANSWER_S_MAX) as plain,
        showing(pool, key).wrap_socket(plain, server_hostname=pool.master.address) as connection,
    ):
        connection.sendall(len(question).to_bytes(4, "big") + question)
        return bool(connection.recv(1))
    return False


def showing(pool: Attacked, key: Key) -> ssl.SSLContext:
    """Return the context of a client that shows the key's certificate, if it has one."""
    context = pool.trusted
    if key.tls:
        context.load_cert_chain(key.tls.certificate, key.tls.key)
    return context


# --- the API


def with_session(pool: Attacked, key: Key, sessions: ExitStack) -> Key:
    """Log in by the key, or by what a master's machine tells for it; once, as many failures keep everybody out."""
    logins = [("token", key.password), ("root", key.password)]
    if pool.plan.password in told(pool, key, MEMBER_PATH):
        logins = [("root", pool.plan.password)]
    for user, password in logins:
        with suppress(ClientError):
            login = open_client(replace(pool.target, user=user, password=password))
            return replace(key, session=sessions.enter_context(login))
    return key


def calls(call: Callable[[PoolClient, str], Any], pool: Attacked, key: Key) -> bool:
    """Return whether a call about a VM of the pool succeeds."""
    if key.session is None:
        return False
    with open_client(pool.target) as owner:
        vm = owner.call("VM.create", vm_record("db"))
    with suppress(ApiError):
        call(key.session, vm)
        return True
    return False


def brings_replica(client: PoolClient, vm: str) -> None:
    uuid = REPLICA[:-8] + vm[-8:]
    client.call("VM.prepare_replica", uuid, vm_record("replica"), "site", False)


DOORS: Final[dict[str, Callable[[Attacked, Key], bool]]] = {
    "read events on NATS": reads_events,
    "read the event log on NATS": partial(reads_stream, "vmpool-{}-log"),
    "write to the event log on NATS": writes_log,
    "report for its own host": reports,
    "report for another host": lambda pool, key: reports(pool, key, pool.host),
    "open consoles on another host, bypassing the API": asks_for_console,
    "reach the password check of a NATS route": opens_route,
    "impersonate a server on its machine": poses_as_server,
    "query the lease status of hosts": asks_for_lease,
    "get the list of machines": lambda pool, key: pool.host in told(pool, key, MEMBER_PATH),
    "get the certificate authority's key": lambda pool, key: (
        "PRIVATE KEY" in told(pool, key, MEMBER_PATH)
    ),
    "get a join token, bypassing the API": lambda pool, key: bool(told(pool, key, JOINING_PATH)),
    "create a replica": partial(calls, brings_replica),
    "read a VM's record": partial(calls, lambda x, vm: x.call("VM.get_record", vm)),
    "destroy a VM": partial(calls, lambda x, vm: x.call("VM.destroy", vm)),
    "read the keys of backups on S3": partial(
        calls, lambda x, _: x.call("pool.get_backup_secrets", "")
    ),
    "create a join token through the API": partial(
        calls, lambda x, _: x.call("pool.create_join_token")
    ),
    "add a user": partial(
        calls, lambda x, vm: x.call("subject.create", {"subject_identifier": f"u{vm[-8:]}"})
    ),
}
