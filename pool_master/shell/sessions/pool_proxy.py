"""Combines the pool's HTTP proxy setting with its password from the masters' secret store.

Each password has its own ID, and is stored before the event that refers to it. A proxy therefore
never receives the password of another one, even if a change is interrupted.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

import structlog

from pool_master.core.api.http_proxy import PASSWORD_ID, changed_proxy
from pool_master.core.log.events import Event, FieldSet
from pool_master.core.state.pool import Pool
from pool_master.shell.http.outbound import host_names, machines_of
from pool_master.shell.log.writer import Proposal, Writer
from pool_master.shell.process.sources import REAL_SOURCES, Sources
from pool_master.shell.sessions.secret_store import SecretMap, SecretStoreUnavailable
from shared.limits.names import is_server
from shared.messaging.bus import KeyValue
from shared.network.http_proxy import HttpProxy

log = structlog.get_logger(__name__)


class PoolProxy:
    """The pool's HTTP proxy, whose password is in the NATS key `key`. Standby masters use it too.

    Attributes:
        pool: returns the pool state as far as this master has read the event log.
        masters: returns the addresses of all masters.
    """

    def __init__(self, key: KeyValue | None = None, sources: Sources = REAL_SOURCES) -> None:
        self.pool: Callable[[], Pool] = Pool
        self.masters: Callable[[], Sequence[str]] = tuple
        self._passwords = SecretMap(key, str)
        self._new_id = sources.new_id
        # The password of an ID never changes, so alerts can be sent while the store is down.
        self._cache: dict[str, str] = {}
        self._lock = asyncio.Lock()

    async def current(self) -> HttpProxy | None:
        """Return the proxy, or None. An unavailable password is empty, and the proxy rejects it."""
        try:
            return await self.read()
        except SecretStoreUnavailable:
            log.warning("http_proxy.password_unavailable")
            return self._from_cache()

    async def read(self) -> HttpProxy | None:
        """Return the proxy, or None. Raise SecretStoreUnavailable if the password is unreadable."""
        password_id = self._setting().get(PASSWORD_ID)
        if password_id and password_id not in self._cache:
            self._cache = await self._passwords.read()
        return self._from_cache()

    def _setting(self) -> Mapping[str, str]:
        return self.pool().record.http_proxy if self.pool().pools else {}

    def _from_cache(self) -> HttpProxy | None:
        if not (setting := self._setting()):
            return None
        machines = filter(is_server, machines_of(self.pool(), self.masters()))
        exceptions = ",".join((setting["exceptions"], *host_names(machines)))
        password = self._cache.get(setting.get(PASSWORD_ID, ""), "")
        return HttpProxy.from_map({**setting, "exceptions": exceptions, "password": password})

    async def is_password_lost(self, pool: Pool) -> bool:
        """Return whether the setting refers to a password that the secret store lacks."""
        password_id = pool.record.http_proxy.get(PASSWORD_ID)
        return bool(password_id) and password_id not in await self._passwords.read()

    async def change(
        self,
        changes: Mapping[str, str],
        writer: Writer,
        *,
        propose: Callable[[Callable[[Pool], list[Event]]], Proposal],
    ) -> None:
        """Execute `pool.set_http_proxy`, and delete the passwords that it makes obsolete."""
        async with self._lock:
            record, new_id = writer.pool.record, self._new_id()
            value = changed_proxy(record.http_proxy, changes, password_id=new_id)
            known: dict[str, str] = {}
            with suppress(SecretStoreUnavailable):  # The next change deletes them.
                known = await self._passwords.read()
            if value.get(PASSWORD_ID) == new_id:
                await self._passwords.update(lambda x: x.update({new_id: changes["password"]}))
            event = FieldSet(object_class="pool", ref=record.ref, field="http_proxy", value=value)
            await writer.submit(propose(lambda _: [event]))
            obsolete = known.keys() - {writer.pool.record.http_proxy.get(PASSWORD_ID)}
            with suppress(SecretStoreUnavailable):
                await self._passwords.update(lambda x: [x.pop(each, "") for each in obsolete])
