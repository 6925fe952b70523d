"""A map in the masters' secret store, held in one NATS key that only masters can read."""

import asyncio
from collections.abc import Callable
from typing import Final, TypeVar

import msgspec
import structlog

from shared.messaging.bus import BusUnavailable, KeyValue, WrongLastSequence
from shared.xenapi.errors import OperationNotAllowed

log = structlog.get_logger(__name__)

STORE_TIMEOUT_S: Final = 5.0
QUEUE_TIMEOUT_S: Final = 10.0
ATTEMPTS_MAX: Final = 10

Result = TypeVar("Result")


class SecretStoreUnavailable(OperationNotAllowed):
    """The secret store cannot be read or written now."""

    def __init__(self) -> None:
        super().__init__("the masters' secret store does not respond: try again")


class SecretMap[Entry]:
    """A map of secret entries by ID, stored as JSON in one NATS key.

    Without a `key`, as in simulations, the store is always unavailable.
    """

    def __init__(self, key: KeyValue | None, entry_type: type[Entry]) -> None:
        self._key = key
        self._entry_type = entry_type
        # Of concurrent updates, only one would succeed in each attempt.
        self._update_lock = asyncio.Lock()

    async def read(self) -> dict[str, Entry]:
        """Return all entries. A corrupt stored value is logged and treated as empty.

        Raises:
            SecretStoreUnavailable: the store does not respond.
        """
        return (await self._read())[1]

    async def update(self, change: Callable[[dict[str, Entry]], Result]) -> Result:
        """Let `change` modify the entries, store them by compare-and-set, and return its result.

        After a concurrent update, `change` is called again with the new entries. Nothing is written
        if it leaves them unchanged.

        Raises:
            SecretStoreUnavailable: ATTEMPTS_MAX attempts have conflicted, or the store does not
                respond. In the second case, the change may have been stored.
        """
        try:
            async with asyncio.timeout(QUEUE_TIMEOUT_S):
                await self._update_lock.acquire()
        except TimeoutError:
            raise SecretStoreUnavailable from None
        try:
            return await self._compare_and_set(change)
        finally:
            self._update_lock.release()

    async def _compare_and_set(self, change: Callable[[dict[str, Entry]], Result]) -> Result:
        for _ in range(ATTEMPTS_MAX):
            revision, stored = await self._read()
            entries = dict(stored)
            result = change(entries)
            if entries == stored:
                return result
            assert self._key is not None
            try:
                value = msgspec.json.encode(entries)
                await self._key.put(value, revision=revision, timeout_s=STORE_TIMEOUT_S)
            except WrongLastSequence:
                continue
            except BusUnavailable as error:
                raise SecretStoreUnavailable from error
            return result
        raise SecretStoreUnavailable

    async def _read(self) -> tuple[int, dict[str, Entry]]:
        """Return the key's revision and the entries; (0, {}) if the key does not exist.

        A corrupt value is logged and treated as empty.

        Raises:
            SecretStoreUnavailable: there is no store, or it does not respond.
        """
        if self._key is None:
            raise SecretStoreUnavailable
        try:
            revision, value = await self._key.get(timeout_s=STORE_TIMEOUT_S) or (0, b"{}")
        except BusUnavailable as error:
            raise SecretStoreUnavailable from error
        try:
            plain = msgspec.json.decode(value, type=dict[str, object])
            return revision, {id_: msgspec.convert(x, self._entry_type) for id_, x in plain.items()}
        except msgspec.DecodeError:
            # Treated as lost: logins that need an entry fail, and new entries can be stored.
            log.warning("secret_store.damaged", revision=revision)
            return revision, {}
