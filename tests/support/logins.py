"""The API of a master with only what logins need: a pool's state, a secret store and a clock."""

import asyncio
import random
from dataclasses import replace
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any, Final, cast

from pool_master.core.apply.record import apply
from pool_master.core.log.events import Event, RecordedEvent
from pool_master.shell.api.dispatch import Api
from pool_master.shell.api.shell_calls import ShellCalls
from pool_master.shell.http.calls import Call, Failure
from pool_master.shell.http.peers import Remote
from pool_master.shell.log.changes import ChangeNotifier
from pool_master.shell.log.writer import Proposal
from pool_master.shell.process.sources import REAL_SOURCES
from pool_master.shell.sessions.accounts import LoginSecrets, User
from pool_master.shell.sessions.directory import LdapDirectory
from pool_master.shell.sessions.sessions import Sessions
from shared.protocol.machine_login import MachineLogin
from shared.xenapi.errors import ReportedError
from tests.support.facts import a_pool
from tests.support.spec import given
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus, MemoryKeyValue

PEER: Final = Remote(address="192.0.2.9")
MASTER_ROOT: Final = MachineLogin("machine-secret-1", is_service=False)


def empty_store() -> LoginSecrets:
    """Return an empty in-memory store for TOTP and LDAP secrets."""
    bus = MemoryBus(MemoryBroker(random.Random(0)), "master")
    totp, directory = (MemoryKeyValue(bus, "leader", key) for key in ("totp", "directory"))
    return LoginSecrets(totp=totp, directory=directory)


class LoginPool:
    """A fake leader that also acts as its own writer.

    `root` is a session of the user from the password file, as `sudo vmpool` has it on a master.
    """

    is_open = True

    def __init__(self, *facts: Event, directory: LdapDirectory | None = None) -> None:
        self.pool = given(*a_pool(1), *facts).pool
        self.now = datetime(2030, 1, 1, tzinfo=UTC)
        self.log: list[RecordedEvent] = []
        self.store = empty_store()
        self.root = ""
        self._directory = directory

    async def start_leader(self) -> LoginPool:
        """Replace the leader by another master, which shares only the log and the secret store."""
        self.sessions = Sessions(
            {"root": User.with_password("root", "secret")},
            directory=self._directory,
            secrets=self.store,
            sources=replace(REAL_SOURCES, now=lambda: self.now),
        )
        digest_file = SimpleNamespace(read_bytes=lambda: MASTER_ROOT.digest)
        self.sessions.machine_digest_file = cast("Any", digest_file)
        nothing = cast("Any", None)
        self.api = Api(self.sessions, ShellCalls(self.sessions, nothing, nothing))
        self.api.leader.followed_pool = lambda: self.pool
        transfer = SimpleNamespace(addresses=tuple)
        services = SimpleNamespace(
            writer=self,
            changes=ChangeNotifier(),
            is_current=lambda: True,
            wait_until_trusted=lambda: asyncio.sleep(0, True),
            now=self.now,
            leadership_transfer=transfer,
        )
        self.api.leader.services = cast("Any", services)
        self.root = await self.log_in("root", "secret", MASTER_ROOT.originator)
        return self

    async def submit(self, proposal: Proposal) -> list[RecordedEvent]:
        return await self.enqueue(proposal)

    def enqueue(self, proposal: Proposal) -> asyncio.Future[list[RecordedEvent]]:
        first = len(self.log)
        for event in proposal.decide(self.pool):
            sequence, time_us = self.pool.sequence + 1, self.pool.time_us
            self.log.append(RecordedEvent(sequence, 1, time_us, proposal.actor, "id", "", event))
            apply(self.pool, self.log[-1])
        self.sessions.on_commit(cast("Any", SimpleNamespace(events=self.log[first:])))
        done = asyncio.Future[list[RecordedEvent]]()
        done.set_result(self.log[first:])
        return done

    async def call(self, method: str, *parameters: Any) -> Any:
        """Return the result of a call, or raise its error as a ReportedError."""
        response = await self.api.call(Call(method=method, parameters=list(parameters)), PEER)
        if isinstance(response, Failure):
            raise ReportedError(*response.description)
        return response.value

    async def refusal(self, method: str, *parameters: Any) -> str:
        """Return the code and parameters of the error that a call must fail with."""
        response = await self.api.call(Call(method=method, parameters=list(parameters)), PEER)
        assert isinstance(response, Failure), f"{method} succeeded"
        return " ".join(response.description)

    async def log_in(self, name: str, password: str, originator: str = "") -> str:
        """Log in, and return the session's reference."""
        return str(await self.call("session.login_with_password", name, password, "", originator))

    async def refused_login(self, name: str, password: str) -> str:
        """Return the code and parameters of the error that a login must fail with."""
        return await self.refusal("session.login_with_password", name, password)
