"""Keeps the CHAP passwords of iSCSI SRs and the keys of Ceph SRs out of the event log.

Problem: clients put the password into a `device_config`. That map is stored in PBDs, and in the
tasks of `Async.` calls, which every user can read and which the event log retains forever.

Mechanism: before a call is executed, its password is moved to the masters' secret store, and the
`device_config` gets the entry's ID as `chappassword_secret` or `key_secret`. The leader adds the
password again only to the messages that it sends to a host.

Safety: the ID is public, so an entry is bound to the servers and the user for which the password
was given. A host therefore never answers the challenge of another server with it.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import timedelta
from hashlib import sha256
from typing import Any, Final, TypeVar

import structlog
from msgspec import Struct
from msgspec.structs import replace

from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Pbd, StorageOperationRecord
from pool_master.shell.log.writer import Writer
from pool_master.shell.process.sources import REAL_SOURCES, Sources
from pool_master.shell.sessions.secret_store import SecretMap, SecretStoreUnavailable
from shared.messaging.bus import KeyValue
from shared.process.periodic_jobs import periodic
from shared.protocol.storage import AttachStorage, DetachStorage, InspectStorage, StorageConfig
from shared.storage.drivers import ceph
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
    "SR.reattach": 1,
    "SR.relocate": 1,
    "SR.probe": 1,
    "SR.probe_ext": 1,
    "PBD.create": 0,
    "PBD.set_device_config": 1,
}
_FIELD: Final = "device_config"
_HIDDEN: Final = "(hidden)"

Message = TypeVar("Message", bound=Struct)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Login:
    """A kind of password in a `device_config`.

    Attributes:
        key: The key under which clients give the password, and hosts receive it.
        id_key: The key that has the password's ID instead.
        bound_to: The keys that name the servers and the user.
        validate: Raises InvalidValue for an invalid password, without showing it.
        actions: The host actions that need the password.
    """

    key: str
    id_key: str
    bound_to: tuple[str, ...]
    validate: Callable[[str], object]
    actions: tuple[type, ...]

    def scope(self, config: Mapping[str, Any]) -> str:
        """Return a digest of the servers and the user in `config`."""
        names = [str(config.get(key, "")) for key in self.bound_to]
        return sha256(repr(names).encode()).hexdigest()


_LOGINS: Final = (
    _Login(
        key=CHAP_PASSWORD,
        id_key=CHAP_SECRET,
        bound_to=(TARGET, PORT, PORTAL_LIST, CHAP_USER),
        validate=lambda password: lun_address({CHAP_PASSWORD: password}),
        actions=(Struct,),
    ),
    _Login(
        key=ceph.KEY,
        id_key=ceph.KEY_SECRET,
        bound_to=(ceph.MONITORS, ceph.USER),
        validate=ceph.decode_key,
        actions=(AttachStorage, DetachStorage, InspectStorage),
    ),
)


class StoredPassword(Struct, frozen=True, kw_only=True):
    """A CHAP password or a Ceph key.

    Attributes:
        scope: A digest of the servers and the user name to which the password is bound.
        given_us: When a client last supplied the password, by the event log's clock.
    """

    password: str
    scope: str
    given_us: int


class StoragePasswords:
    """The pool's CHAP passwords and Ceph keys, stored in the NATS key `key`.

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

        The same password for the same servers and user always gets the same ID, so a repeated call
        has the same parameters. Malformed parameters are returned unchanged, because they are
        rejected before anything is recorded.

        Raises:
            InvalidValue: The password is invalid, or an ID does not belong to these servers.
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
            key: _HIDDEN if value and _is_other_password(str(key).lower()) else value
            for key, value in config.items()
            if all(key != login.key for login in _LOGINS)
        }
        for login in _LOGINS:
            if config.get(login.key):
                hidden[login.id_key] = await self._store(login, config, now_us)
            elif config.get(login.id_key) and await self._find(login, config) is None:
                raise InvalidValue(
                    login.id_key,
                    f"the pool has no such password for this target and user; give {login.key}",
                )
        return hidden

    async def _store(self, login: _Login, config: Mapping[str, Any], now_us: int) -> str:
        """Store the password in `config`, and return its ID."""
        password, scope = config[login.key], login.scope(config)
        if not isinstance(password, str):
            raise InvalidValue(login.key, "must be a string")
        login.validate(password)
        entry = StoredPassword(password=password, scope=scope, given_us=now_us)

        def add(entries: dict[str, StoredPassword]) -> str:
            same = (x for x, old in entries.items() if replace(old, given_us=now_us) == entry)
            secret = next(same, None) or self._new_id()
            entries[secret] = entry
            if len(entries) > ENTRIES_MAX:
                raise OperationNotAllowed(
                    f"the pool already stores {ENTRIES_MAX} storage passwords; unused passwords are"
                    " deleted after an hour"
                )
            return secret

        return await self._entries.update(add)

    async def _find(self, login: _Login, config: Mapping[str, Any]) -> str | None:
        """Return the password that a `device_config` refers to, if it is bound to that config."""
        if str(config.get(login.id_key, "")) not in self._cache:
            self._cache = await self._entries.read()
        return _password_in(self._cache, login, config)

    async def pbds_without_password(self, pool: Pool) -> list[Pbd]:
        """Return the PBDs that refer to a password which the store lacks.

        Raises:
            SecretStoreUnavailable: the store does not respond.
        """
        uses = [
            (x, login)
            for x in pool.pbds.values()
            for login in _LOGINS
            if x.device_config.get(login.id_key)
        ]
        entries = await self._entries.read() if uses else {}
        return [x for x, login in uses if _password_in(entries, login, x.device_config) is None]

    async def reveal(
        self, config: dict[str, str], logins: Iterable[_Login] = _LOGINS
    ) -> dict[str, str]:
        """Return a `device_config` with its password, to be sent to a host.

        If the password is unavailable, the config is returned unchanged. A host that is logged in
        does not need it, and another host reports that it is missing.
        """
        try:
            for login in logins:
                if config.get(login.id_key) and (password := await self._find(login, config)):
                    config = config | {login.key: password}
        except SecretStoreUnavailable:
            log.warning("storage_passwords.unavailable")
        return config

    async def add_to(self, action: Message) -> Message:
        """Return a host's action with the password of the SR in its field `storage`, if needed."""
        storage = getattr(action, "storage", None)
        if not isinstance(storage, StorageConfig):
            return action
        logins = [login for login in _LOGINS if isinstance(action, login.actions)]
        config = await self.reveal(storage.device_config, logins)
        if config is storage.device_config:
            return action
        return replace(action, storage=replace(storage, device_config=config))

    @periodic("expiry of storage passwords", every_s=600.0, expected=(SecretStoreUnavailable,))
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


def _password_in(
    entries: Mapping[str, StoredPassword], login: _Login, config: Mapping[str, Any]
) -> str | None:
    entry = entries.get(str(config.get(login.id_key, "")))
    return entry.password if entry is not None and entry.scope == login.scope(config) else None


def _is_other_password(key: str) -> bool:
    return key.endswith("password") or key in {"secret", "keyring", ceph.KEY}


def _possible_users(pool: Pool) -> Iterator[object]:
    """Yield the values in the pool's state that can contain the ID of a password."""
    yield from (pbd.device_config for pbd in pool.pbds.values())
    yield from (x.arguments for x in pool.in_flight(StorageOperationRecord).values())
    yield from (task.parameters for task in pool.tasks.values() if not task.is_finished)
