"""The master registry: one key in NATS in which each master maintains an entry about itself.

Problem: during a rolling update, a new master must not write a log format that a running master
cannot read. A leader can also append faster if it knows that no other master reads the log.

Mechanism: each master periodically rewrites its own entry, by compare-and-set on the key. Another
master counts as live for `LIVENESS_TIMEOUT_S` after its entry last changed, by the reader's clock.
A master becomes the leader only if every live master can read its log format, so a rolling update
changes the format last (docs/design/event-log.md#updates).

Safety: a master's update is rejected if another master has registered since its last one. A
successful update with no other entries therefore proves that the master is alone. It relies on that
proof for `SOLE_MASTER_VALIDITY_S`, and a new master waits longer (`REGISTRATION_DELAY_S`) before it
reads the log.
"""

import asyncio
import math
from collections.abc import Callable, Collection
from typing import Final

import structlog
from msgspec import Struct, field
from msgspec.structs import replace

from shared.messaging.bus import BusUnavailable, KeyValue, WrongLastSequence
from shared.protocol.codec import DecodeError, decode, encode

log = structlog.get_logger(__name__)

ANNOUNCE_INTERVAL_S: Final = 1.5
# Allows for two lost updates.
LIVENESS_TIMEOUT_S: Final = 5.0
SOLE_MASTER_VALIDITY_S: Final = 2.0
REGISTRATION_DELAY_S: Final = 3.0
REQUEST_TIMEOUT_S: Final = 2.0
ATTEMPTS_MAX: Final = 5


class LogDamage(Struct, frozen=True, kw_only=True):
    """The damage that a master has found in the event log or in its log replica.

    Attributes:
        places: identifies the findings, so that the same damage raises only one alert.
        text: the findings and the runbook, for operators.
        check: the number of the verification, counted from the start of the master.
    """

    places: str
    text: str
    check: int


class ServedCertificate(Struct, frozen=True, kw_only=True):
    """The state of a master's API certificate.

    Attributes:
        expires_at_us: the end of its validity (UTC, microseconds).
        warn_at_us: the time from which it counts as expiring.
        error: the reason why the master has not loaded an administrator's certificate, or "".
    """

    expires_at_us: int
    warn_at_us: int
    error: str = ""


class MasterEntry(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One master's entry in the registry.

    Attributes:
        name: the master's name.
        address: the address of its API.
        reads: the newest log format that it can read. This field has no default, because default
            values are not encoded, and the default would differ between versions.
        version: its vmpool version.
        system: its operating system.
        beat: a counter that increases with each update.
        archived: the position up to which it has archived the event log.
        time_us: its wall clock at the update (UTC, microseconds); 0 if it has not sent one.
        log_damage: the damage that its latest verification of the event log has found, if any.
        is_log_intact: whether that verification has found none. False before the first one.
        certificate: None without TLS, and until the master has read its certificate.
        password_file_problem: `PasswordFile.problem` at the master's start; None before 0.4.0.
    """

    name: str
    address: str
    reads: int
    version: str = ""
    system: str = ""
    beat: int = 0
    archived: int = 0
    time_us: int = 0
    log_damage: LogDamage | None = None
    is_log_intact: bool = False
    certificate: ServedCertificate | None = None
    password_file_problem: str | None = None


class _RegistryValue(Struct, frozen=True):
    masters: dict[str, MasterEntry] = field(default_factory=dict)


class MasterRegistry:
    """Maintains this master's registry entry (`me`), and caches all entries as last read."""

    def __init__(self, key: KeyValue, me: MasterEntry) -> None:
        self.me = me
        self.entries: dict[str, MasterEntry] = {}
        self.wall_clock_us: Callable[[], int] = lambda: 0
        self._key = key
        self._changed_at: dict[str, float] = {}
        self._revision = 0  # of this master's last write; 0 after a failure
        self._is_announced = False
        self._announced_at = self._alone_since = math.inf

    def live_masters(self) -> list[MasterEntry]:
        """Return the entries of the other masters that have changed within `LIVENESS_TIMEOUT_S`."""
        now = asyncio.get_running_loop().time()
        return [
            entry
            for name, entry in self.entries.items()
            if name != self.me.name and now - self._changed_at[name] < LIVENESS_TIMEOUT_S
        ]

    def clock_readings(self) -> dict[str, tuple[int, float]]:
        """Return (wall clock in µs, loop time of the reading) for each other live master, by name."""
        return {
            entry.name: (entry.time_us, self._changed_at[entry.name])
            for entry in self.live_masters()
        }

    def addresses(self) -> list[str]:
        """Return the addresses of all registered masters, including unreachable ones."""
        return [entry.address for entry in self.entries.values()]

    def other_names(self) -> list[str]:
        """Return the names of all other registered masters, including unreachable ones."""
        return [name for name in self.entries if name != self.me.name]

    def live_names(self) -> list[str]:
        """Return the names of the other live masters."""
        return [entry.name for entry in self.live_masters()]

    def may_lead(self) -> bool:
        """Return whether this master is registered and every live master can read its log format."""
        return self._is_announced and all(
            entry.reads >= self.me.reads for entry in self.live_masters()
        )

    def is_alone(self) -> bool:
        """Return whether it is certain that no other master reads the event log.

        This master must have been the only entry for `LIVENESS_TIMEOUT_S`: if the key was lost,
        other masters need that time to register again.
        """
        now = asyncio.get_running_loop().time()
        return (
            self._alone_since + LIVENESS_TIMEOUT_S
            < now
            < self._announced_at + SOLE_MASTER_VALIDITY_S
        )

    async def register(self) -> None:
        """Add this master's entry, and wait until no other master can believe that it is alone.

        Retries until the entry is stored. Returns immediately if this master has already announced
        itself.
        """
        while not self._is_announced:
            await self.announce()
            if self.other_names() or not self._is_announced:
                await asyncio.sleep(REGISTRATION_DELAY_S)

    def archived_position(self) -> int:
        """Return the position up to which this and all live masters have archived the log.

        The result is 0 if other masters are registered but none is live. In such a pool, two
        archives must have a record before the log store may delete it.
        """
        live = self.live_masters()
        if not live and len(self.entries) > 1:
            return 0
        return min(entry.archived for entry in (self.me, *live))

    async def run(self) -> None:
        """Update this master's entry periodically, until cancelled."""
        while True:
            await self.announce()
            await asyncio.sleep(ANNOUNCE_INTERVAL_S)

    async def announce(self) -> None:
        """Refresh the cached entries, and rewrite this master's entry with the current time.

        Best effort: a store outage or repeated write conflicts raise no error.
        """
        for _ in range(ATTEMPTS_MAX):
            try:
                # The only master can skip the read. If another master has written since, the
                # compare-and-set fails.
                can_skip_read = self._revision > 0 and not self.other_names()
                revision = self._revision if can_skip_read else await self._read()
                self.me = replace(self.me, beat=self.me.beat + 1, time_us=self.wall_clock_us())
                await self._write({**self.entries, self.me.name: self.me}, revision)
            except WrongLastSequence:
                continue
            except BusUnavailable as error:
                log.info("master_registry.update_failed", why=str(error))
            else:
                self._is_announced = True
            return

    async def leave(self) -> None:
        """Remove this master's entry, so that no other master waits for it. Best effort."""
        await self.remove([self.me.name])

    async def remove(self, names: Collection[str]) -> None:
        """Remove the entries of these masters. Best effort.

        A master that is still running registers again with its next update.
        """
        for _ in range(ATTEMPTS_MAX):
            try:
                revision = await self._read()
                others = {n: entry for n, entry in self.entries.items() if n not in names}
                await self._write(others, revision)
            except WrongLastSequence:
                continue
            except BusUnavailable as error:
                log.info("master_registry.removal_failed", why=str(error))
            return

    async def _read(self) -> int:
        """Refresh the cached entries, and return the key's revision (0 if it does not exist)."""
        stored = await self._key.get(timeout_s=REQUEST_TIMEOUT_S)
        revision, value = (
            (0, _RegistryValue()) if stored is None else (stored[0], _decode_or_empty(stored[1]))
        )
        now = asyncio.get_running_loop().time()
        for name, entry in value.masters.items():
            if self.entries.get(name) != entry:
                self._changed_at[name] = now
        self.entries = value.masters
        return revision

    async def _write(self, entries: dict[str, MasterEntry], revision: int) -> None:
        """Replace all entries by compare-and-set on `revision`, and update the cache."""
        self._revision, now = 0, asyncio.get_running_loop().time()
        self._revision = await self._key.put(
            encode(_RegistryValue(entries)), revision=revision, timeout_s=REQUEST_TIMEOUT_S
        )
        self.entries = entries
        self._announced_at = now
        self._alone_since = math.inf if self.other_names() else min(self._alone_since, now)


def _decode_or_empty(value: bytes) -> _RegistryValue:
    try:
        return decode(value, _RegistryValue)
    except DecodeError:
        return _RegistryValue()
