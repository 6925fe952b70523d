"""Keeps the CHAP passwords of iSCSI SRs out of the event log.

Problem: clients put the password into a `device_config`. That map is stored in PBDs, and in the
tasks of `Async.` calls, which every user can read and which the event log retains forever.

Mechanism: before a call is executed, its password is moved to the masters' secret store, and the
`device_config` gets the entry's ID as `chappassword_secret`. The leader adds the password again
only to the messages that it sends to a host.

Safety: the ID is public, so an entry is bound to the portals and the user for which the password
was given. A host therefore never answers the CHAP challenge of another server with it.
"""

from collections.abc import Iterator, Mapping
from datetime import timedelta
from hashlib import sha256
from typing import Any, Final, TypeVar

import structlog
from msgspec import Struct
from msgspec.structs import replace

from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.shell.log.writer import Writer
from pool_master.shell.process.sources import REAL_SOURCES, Sources
from pool_master.shell.sessions.secret_store import SecretMap, SecretStoreUnavailable
from shared.messaging.bus import KeyValue
from shared.process.periodic_jobs import periodic
from shared.protocol.storage import StorageConfig
from shared.storage.luns import (
    CHAP_PASSWORD,
    CHAP_SECRET,
    CHAP_USER,
    PORT,
    PORTAL_LIST,
    TARGET,
    lun_address,
)
from shared.xenapi.errors import InvalidValue, OperationNotAllowed

log = structlog.get_logger(__name__)

ENTRIES_MAX: Final = 1_000
# An entry that nothing refers to is retained this long, because its call may still be waiting.
UNUSED_AGE_MAX: Final = timedelta(hours=1)
# The methods with a `device_config`, and its position after the session. For PBD.create, that
# parameter is a record with the field `device_config`.
DEVICE_CONFIG_POSITIONS: Final = {
    "SR.create": 1,
    "SR.probe": 1,
    "SR.probe_ext": 1,
    "PBD.create": 0,
    "PBD.set_device_config": 1,
}
_FIELD: Final = "device_config"
_HIDDEN: Final = "(hidden)"

Message = TypeVar("Message", bound=Struct)


class StoredPassword(Struct, frozen=True, kw_only=True):
    """A CHAP password.

    Attributes:
        scope: A digest of the portals and the user name to which the password is bound.
        given_us: When a client last supplied the password, by the event log's clock.
    """

    password: str
    scope: str
    given_us: int


class ChapPasswords:
    """The pool's CHAP passwords, stored in the NATS key `key`.

    Without a key, as in simulations, no password can be stored.
    """

    def __init__(self, key: KeyValue | None = None, sources: Sources = REAL_SOURCES) -> None:
        self._has_store = key is not None
        self._entries = SecretMap(key, StoredPassword)
        self._new_id = sources.new_id
        # The password of an ID never changes, so hosts can be served while the store is down.
        self._cache: dict[str, StoredPassword] = {}

    async def hide(self, method: str, values: list[Any], now_us: int) -> list[Any]:
        """Return the parameters of a call without the passwords in its `device_config`.

        The same password for the same portals and user always gets the same ID, so a repeated call
        has the same parameters. Malformed parameters are returned unchanged, because they are
        rejected before anything is recorded.

        Raises:
            InvalidValue: The password is invalid, or an ID does not belong to these portals.
            OperationNotAllowed: The secret store is full or does not respond.
        """
        position = DEVICE_CONFIG_POSITIONS.get(method, len(values))
        if position >= len(values) or not isinstance(value := values[position], dict):
            return values
        if isinstance(config := value.get(_FIELD), dict):
            hidden = {**value, _FIELD: await self._hide_in(config, now_us)}
        else:
            hidden = await self._hide_in(value, now_us)
        return [*values[:position], hidden, *values[position + 1 :]]

    async def _hide_in(self, config: dict[str, Any], now_us: int) -> dict[str, Any]:
        # No SR type uses another password, such as XenServer's cifspassword. Only its key is kept.
        hidden = {
            key: _HIDDEN if value and str(key).lower().endswith("password") else value
            for key, value in config.items()
            if key != CHAP_PASSWORD
        }
        if password := config.get(CHAP_PASSWORD):
            return hidden | {CHAP_SECRET: await self._store(password, _scope(config), now_us)}
        if config.get(CHAP_SECRET) and await self._find(config) is None:
            raise InvalidValue(
                CHAP_SECRET,
                f"the pool has no such password for this target and user; give {CHAP_PASSWORD}",
            )
        return hidden

    async def _store(self, password: object, scope: str, now_us: int) -> str:
        """Store a password, and return its ID."""
        if not isinstance(password, str):
            raise InvalidValue(CHAP_PASSWORD, "must be a string")
        lun_address({CHAP_PASSWORD: password})
        entry = StoredPassword(password=password, scope=scope, given_us=now_us)

        def add(entries: dict[str, StoredPassword]) -> str:
            same = (x for x, old in entries.items() if replace(old, given_us=now_us) == entry)
            secret = next(same, None) or self._new_id()
            entries[secret] = entry
            if len(entries) > ENTRIES_MAX:
                raise OperationNotAllowed(
                    f"the pool already stores {ENTRIES_MAX} CHAP passwords; unused passwords are"
                    " deleted after an hour"
                )
            return secret

        return await self._entries.update(add)

    async def _find(self, config: Mapping[str, Any]) -> str | None:
        """Return the password that a `device_config` refers to, if it is bound to that config."""
        secret = str(config.get(CHAP_SECRET, ""))
        if secret not in self._cache:
            self._cache = await self._entries.read()
        entry = self._cache.get(secret)
        return entry.password if entry is not None and entry.scope == _scope(config) else None

    async def reveal(self, config: dict[str, str]) -> dict[str, str]:
        """Return a `device_config` with its CHAP password, to be sent to a host.

        If the password is unavailable, the config is returned unchanged. A host that is logged in
        does not need it, and another host reports that it is missing.
        """
        try:
            password = await self._find(config) if config.get(CHAP_SECRET) else None
        except SecretStoreUnavailable:
            log.warning("chap_passwords.unavailable")
            return config
        return config if password is None else config | {CHAP_PASSWORD: password}

    async def add_to(self, action: Message) -> Message:
        """Return a host's action with the CHAP password of the SR in its field `storage`, if any."""
        storage = getattr(action, "storage", None)
        if not isinstance(storage, StorageConfig) or CHAP_SECRET not in storage.device_config:
            return action
        config = await self.reveal(storage.device_config)
        return replace(action, storage=replace(storage, device_config=config))

    @periodic("expiry of CHAP passwords", every_s=600.0, expected=(SecretStoreUnavailable,))
    async def delete_unused(self, writer: Writer) -> None:
        """Delete the passwords that nothing has referred to for UNUSED_AGE_MAX."""

        def delete(entries: dict[str, StoredPassword]) -> None:
            oldest_us = writer.now_us() - UNUSED_AGE_MAX // timedelta(microseconds=1)
            users = "".join(map(repr, _possible_users(writer.pool))) if entries else ""
            for secret, entry in list(entries.items()):
                if entry.given_us < oldest_us and secret not in users:
                    del entries[secret]
                    self._cache.pop(secret, None)

        if self._has_store:
            await self._entries.update(delete)


def _scope(config: Mapping[str, Any]) -> str:
    names = [str(config.get(key, "")) for key in (TARGET, PORT, PORTAL_LIST, CHAP_USER)]
    return sha256(repr(names).encode()).hexdigest()


def _possible_users(pool: Pool) -> Iterator[object]:
    """Yield the values in the pool's state that can contain the ID of a password."""
    yield from (pbd.device_config for pbd in pool.pbds.values())
    yield from (x.arguments for x in pool.in_flight(StorageOperationRecord).values())
    yield from (task.parameters for task in pool.tasks.values() if not task.is_finished)
