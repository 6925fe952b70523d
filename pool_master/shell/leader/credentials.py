"""Stores the pool's credentials for backup targets and for other pools, by name.

Credentials cannot be in the event log, which others can read and which is retained forever. They
are stored in a NATS key that only the masters can access, and that is replicated to each master's
disk.

Credentials are bound to the first server for which they are requested. A user who may change the
server therefore cannot obtain them by doing so.
"""

import asyncio
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

import msgspec

from pool_master.core.log.events import Actor, MapKeySet
from pool_master.core.protection.backup.schedules import NAME_PATTERN
from pool_master.core.state.pool import Pool
from pool_master.shell.leader.alert_settings import (
    KEY_TIMEOUT_S,
    SECRET_CHARACTERS_MAX,
    put_secrets,
)
from pool_master.shell.log.writer import Proposal, Writer
from pool_master.shell.sessions.pool_proxy import PoolProxy
from pool_master.shell.sessions.storage_passwords import StoragePasswords
from shared.messaging.bus import BusUnavailable, KeyValue
from shared.settings.definitions import BACKUPS_WITH_SECRETS
from shared.tls.certificates import missing_extensions_in_pem
from shared.xenapi.errors import InvalidValue, OperationNotAllowed
from shared.xenapi.vm_keys import BACKUP_SECRETS, SITE_ACCOUNT, SITE_ACCOUNTS, SITE_NAME

NAMES_MAX: Final = 100
# The entry, stored with the secrets, that names the server to which they are bound.
_SERVER: Final = "for"
# The event log lists the empty name as this word.
_UNNAMED: Final = "-"

_Secrets = dict[str, dict[str, str]]


@dataclass(frozen=True, slots=True, kw_only=True)
class CredentialKind:
    """A kind of credentials, and the rules for validating them.

    Attributes:
        index_key: the key of the pool's other_config that lists the names with credentials.
        name: matches the valid names.
        parts: the secrets that the credentials may contain.
        characters_max: the maximum length of each secret.
    """

    index_key: str
    name: re.Pattern[str]
    parts: tuple[str, ...]
    characters_max: int = SECRET_CHARACTERS_MAX


BACKUPS: Final = CredentialKind(
    index_key=BACKUPS_WITH_SECRETS.key, name=NAME_PATTERN, parts=BACKUP_SECRETS
)
# The limit is higher because these include the other pool's CA certificates.
SITES: Final = CredentialKind(
    index_key=SITE_ACCOUNTS, name=SITE_NAME, parts=SITE_ACCOUNT, characters_max=20_000
)


class CredentialStore:
    """The credentials of one kind, stored in the NATS key `key`.

    Without a key, as in simulations, nothing is stored.
    """

    def __init__(self, kind: CredentialKind, key: KeyValue | None = None) -> None:
        self._kind = kind
        self._key = key
        self._lock = asyncio.Lock()

    async def get(self, name: str, server: str = "") -> dict[str, str]:
        """Return the secrets stored under `name`; {} if none, or if bound to another server.

        Unbound secrets become bound to `server`. An empty `server` skips both the binding and the
        check.

        Raises:
            OperationNotAllowed: the key cannot be read or written now.
        """
        async with self._lock:
            stored = await self._read_all()
            secrets = stored.get(name, {})
            if secrets and server and _SERVER not in secrets and self._key is not None:
                await put_secrets(self._key, stored | {name: secrets | {_SERVER: server}})
        if server and secrets.get(_SERVER, server) != server:
            return {}
        return {part: value for part, value in secrets.items() if part != _SERVER}

    async def lost_names(self, pool: Pool) -> list[str]:
        """Return the names that have credentials according to the event log, but not in the store.

        Raises:
            OperationNotAllowed: the key cannot be read now.
        """
        listed = self._listed_names(pool)
        return sorted(listed - (await self._read_all()).keys()) if listed else []

    def _listed_names(self, pool: Pool) -> set[str]:
        words = pool.record.other_config.get(self._kind.index_key, "").split()
        return {"" if word == _UNNAMED else word for word in words}

    async def update(
        self, name: str, changes: Mapping[str, str], writer: Writer, actor: Actor, command_id: str
    ) -> None:
        """Merge `changes` into the secrets stored under `name`; empty `changes` delete them all.

        Replacing all existing secrets also removes their binding to a server. `name` may be empty,
        and is then listed as "-". The event log records `actor` and the names that have
        credentials, but never the secrets. That event gets the ID `command_id`. A name whose
        credentials are lost stays listed until they are entered again or deleted.

        Raises:
            InvalidValue: the name or a secret is invalid, or there are too many names.
            OperationNotAllowed: the masters cannot store the secrets now.
        """
        if name and not self._kind.name.fullmatch(name):
            # The name is written to the event log.
            raise InvalidValue("name", "not a short word of letters, digits and hyphens")
        for part, value in changes.items():
            if part not in self._kind.parts or len(value) > self._kind.characters_max:
                raise InvalidValue("value", part)
        if authority := changes.get("authority"):
            _validate_ca_certificates(authority)
        async with self._lock:
            stored = await self._read_all()
            old = stored.pop(name, {})
            # Replacing all secrets also removes their binding to a server.
            replaces_all = changes.keys() >= old.keys() - {_SERVER}
            new = {**({} if replaces_all else old), **changes} if changes else {}
            updated = stored | ({name: new} if new else {})
            if len(updated) > NAMES_MAX:
                raise InvalidValue("name", name)
            if self._key is not None:
                await put_secrets(self._key, updated)
            names = self._listed_names(writer.pool) - {name} | updated.keys()
            event = MapKeySet(
                object_class="pool",
                ref=writer.pool.record.ref,
                field="other_config",
                key=self._kind.index_key,
                value=" ".join(each or _UNNAMED for each in sorted(names)),
            )
            await writer.submit(
                Proposal(
                    lambda _: [event], actor, command_id, self._kind.index_key.replace("-", " ")
                )
            )

    async def _read_all(self) -> _Secrets:
        if self._key is None:
            return {}
        try:
            entry = await self._key.get(timeout_s=KEY_TIMEOUT_S)
        except BusUnavailable as error:
            raise OperationNotAllowed(
                f"the masters cannot read the secrets now: {error}"
            ) from error
        return msgspec.json.decode(entry[1], type=_Secrets) if entry else {}


def _validate_ca_certificates(authority: str) -> None:
    """Raise InvalidValue unless all TLS clients accept these PEM certificates as CAs."""
    try:
        missing = missing_extensions_in_pem(authority.encode())
    except ValueError as error:
        raise InvalidValue("authority", "not a certificate in PEM format") from error
    if missing:
        raise InvalidValue("authority", f"a certificate that lacks {missing}")


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolSecrets:
    """The credentials for backup targets, recovery sites, iSCSI targets and the HTTP proxy."""

    backups: CredentialStore = field(default_factory=lambda: CredentialStore(BACKUPS))
    sites: CredentialStore = field(default_factory=lambda: CredentialStore(SITES))
    storage: StoragePasswords = field(default_factory=StoragePasswords)
    proxy: PoolProxy = field(default_factory=PoolProxy)
