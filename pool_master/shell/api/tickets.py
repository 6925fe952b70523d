"""Migration tickets, which let another pool send a VM to a host without an account.

`host.migrate_receive` issues them, and they exist only in the memory of the issuing master. A
migration that has started no longer depends on that memory, because it is in the event log.

A ticket outlives the logout of the session that requested it, because clients log out before the
migration begins. It is revoked whenever the pool ends its user's sessions, and expires no later
than the user's API token.
"""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Final
from urllib.parse import urlsplit

from pool_master.core.api.accounts.session import Session
from pool_master.core.cross_pool.migrate_send import (
    AUTHORITY,
    MASTERS,
    PROTOCOL,
    TICKET,
    MigrateReceive,
)
from pool_master.core.migration.disk_migration import HOST
from pool_master.core.rules.access.revocation import subject_digests
from pool_master.core.rules.lookup import host_of, network_of
from pool_master.core.rules.networks.migration_network import NETWORK
from pool_master.core.rules.networks.pifs import pifs_of
from pool_master.core.state.pool import Pool
from pool_master.shell.http.addresses import netloc_of
from pool_master.shell.process.sources import REAL_SOURCES
from shared.limits.quotas import TICKETS
from shared.protocol.guest_networks import SECURITY_GROUPS
from shared.protocol.version import PROTOCOL_VERSION
from shared.xenapi.refs import NULL, HostRef, SubjectRef
from shared.xenapi.virtual_hardware import CURRENT_HARDWARE_VERSION, HARDWARE_VERSION

TICKET_LIFETIME_S: Final = 3_600.0


@dataclass(frozen=True, slots=True)
class Ticket:
    """The permission to migrate a VM to `host`, as requested in `session`.

    Attributes:
        subjects: the digests of the user's subjects at the time of the request.
        valid_until: the expiry, in the event loop's time.
    """

    host: HostRef
    session: Session
    subjects: dict[SubjectRef, str]
    valid_until: float
    is_revoked: bool = False


class Tickets:
    """The migration tickets that this master has issued.

    `authority` returns the CA certificates, in PEM format, with which clients verify the masters.
    """

    def __init__(self) -> None:
        self.authority: Callable[[], str] = str
        self._tickets: dict[str, Ticket] = {}

    def issue(
        self, pool: Pool, request: MigrateReceive, session: Session, addresses: Iterable[str]
    ) -> dict[str, str]:
        """Issue a ticket, and return the `dest` map for `VM.migrate_send` in the other pool.

        The ticket expires after TICKET_LIFETIME_S, or with the session's `valid_until` if that is
        earlier. `addresses` are those of this pool's masters. Tickets above the quota are evicted.

        Raises:
            HandleInvalid: the host or the network does not exist. The null network is accepted if
                the pool has no networks.
        """
        if pool.networks or request.network != NULL:
            network_of(pool, request.network)
        host, ticket = host_of(pool, request.host).ref, REAL_SOURCES.new_id()
        now = asyncio.get_running_loop().time()
        lifetime_s = TICKET_LIFETIME_S
        if session.valid_until is not None:
            lifetime_s = min(
                lifetime_s, (session.valid_until - session.last_active).total_seconds()
            )
        subjects = subject_digests(pool, session.subjects)
        self._tickets[ticket] = Ticket(host, session, subjects, now + lifetime_s)
        for evicted in TICKETS.surplus(
            (key, x.session.quota_owner) for key, x in self._tickets.items()
        ):
            del self._tickets[evicted]
        leader = urlsplit(pool.master_url)
        others = (f"{leader.scheme}://{netloc_of(each, leader.port)}" for each in addresses)
        masters = ",".join(dict.fromkeys((pool.master_url, *others)))
        # A client must name a network even if the host has an address on none.
        has_choice = any(pif.IP for pif in pifs_of(pool, host))
        return {
            HOST: host,
            **({NETWORK: request.network} if has_choice else {}),
            TICKET: ticket,
            PROTOCOL: str(PROTOCOL_VERSION),
            MASTERS: masters,
            AUTHORITY: self.authority(),
            HARDWARE_VERSION: CURRENT_HARDWARE_VERSION,
            SECURITY_GROUPS: "true",
        }

    def find(self, ticket: str) -> Ticket | None:
        """Return the ticket with this ID, or None if it is unknown, expired or revoked."""
        entry = self._tickets.get(ticket)
        is_valid = entry is not None and asyncio.get_running_loop().time() < entry.valid_until
        return entry if is_valid and not self.is_revoked(ticket) else None

    def is_revoked(self, ticket: str) -> bool:
        """Return whether this master has revoked the ticket, regardless of its expiry."""
        return ticket in self._tickets and self._tickets[ticket].is_revoked

    def revoke(self, is_affected: Callable[[Session], bool]) -> None:
        """Revoke the tickets that were requested in the sessions that match `is_affected`."""
        for ticket, entry in list(self._tickets.items()):
            if is_affected(entry.session):
                self._tickets[ticket] = replace(entry, is_revoked=True)
