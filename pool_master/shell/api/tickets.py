"""The tickets that host.migrate_receive issues: whoever has one can send a VM to that host, without an account.

They are in the memory of the master that has issued them. A migration that has begun does not need that: the log knows it.

A ticket outlives the logout of the session that requested it, because clients log out before the
migration begins. It is revoked whenever the pool ends its user's sessions, and expires no later than
the user's API token.
"""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Final
from urllib.parse import urlsplit

from pool_master.core.api.session import Session
from pool_master.core.cross_pool.migrate_send import AUTHORITY, MASTERS, TICKET, MigrateReceive
from pool_master.core.rules.lookup import host_of, network_of
from pool_master.core.rules.revocation import subject_digests
from pool_master.core.state.pool import Pool
from pool_master.core.vm.disk_migration import HOST
from pool_master.shell.http.addresses import netloc_of
from pool_master.shell.process.sources import REAL_SOURCES
from shared.protocol.quotas import TICKETS
from shared.xenapi.refs import NULL, HostRef, SubjectRef

VALID_S: Final = 3_600.0


@dataclass(frozen=True, slots=True)
class Ticket:
    """For which host it is, who has asked for it, and until when it is valid (the loop's time).

    `subjects` has the digests of the user's subjects at the time of the request.
    """

    host: HostRef
    session: Session
    subjects: dict[SubjectRef, str]
    valid_until: float
    is_revoked: bool = False


class Tickets:
    """All valid tickets of this master; `authority` returns the certificates (PEM) by which clients know the masters."""

    def __init__(self) -> None:
        self.authority: Callable[[], str] = str
        self._held: dict[str, Ticket] = {}

    def issue(
        self, pool: Pool, request: MigrateReceive, session: Session, addresses: Iterable[str]
    ) -> dict[str, str]:
        """Return what VM.migrate_send needs in another pool; `addresses` are those of this pool's masters.

        Raises:
            HandleInvalid: the host or network does not exist.
        """
        if pool.networks or request.network != NULL:
            network_of(pool, request.network)
        host, ticket = host_of(pool, request.host).ref, REAL_SOURCES.new_id()
        now = asyncio.get_running_loop().time()
        valid_s = VALID_S
        if session.valid_until is not None:
            valid_s = min(valid_s, (session.valid_until - session.last_active).total_seconds())
        subjects = subject_digests(pool, session.subjects)
        self._held[ticket] = Ticket(host, session, subjects, now + valid_s)
        for evicted in TICKETS.surplus(
            (key, x.session.quota_owner) for key, x in self._held.items()
        ):
            del self._held[evicted]
        leader = urlsplit(pool.master_url)
        others = (f"{leader.scheme}://{netloc_of(each, leader.port)}" for each in addresses)
        masters = ",".join(dict.fromkeys((pool.master_url, *others)))
        return {HOST: host, TICKET: ticket, MASTERS: masters, AUTHORITY: self.authority()}

    def find(self, ticket: str) -> Ticket | None:
        """Return a ticket if it is valid."""
        held = self._held.get(ticket)
        is_valid = held is not None and asyncio.get_running_loop().time() < held.valid_until
        return held if is_valid and not self.is_revoked(ticket) else None

    def is_revoked(self, ticket: str) -> bool:
        """Return whether this master has revoked a ticket, which may also have expired."""
        return ticket in self._held and self._held[ticket].is_revoked

    def revoke(self, is_affected: Callable[[Session], bool]) -> None:
        """Revoke the tickets that were requested in the affected sessions."""
        for ticket, held in list(self._held.items()):
            if is_affected(held.session):
                self._held[ticket] = replace(held, is_revoked=True)
