"""Rate limits for failed logins, which slow down guessing without locking users out.

Each failure counts in two token buckets: one for the client's network and one for the user name.
Unknown names count too, because the limit would otherwise reveal which users exist.

An address from which a user has logged in before has a separate bucket for that user, and is exempt
from the per-user limit. The user can therefore still log in from there while others are guessing.

Memory is bounded. User names are hashed to a fixed number of shared buckets, so an attacker cannot
evict a user's failures by trying many other names.
"""

from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

from shared.network.listener import client_network
from shared.process.cache import store_newest

ENTRIES_MAX: Final = 10_000
USER_BUCKETS: Final = 4_096
FORWARDED_CLIENTS_MAX: Final = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class RateLimit:
    """A token bucket that allows `burst` failures, and then one every `interval_s` seconds."""

    burst: int
    interval_s: float


ADDRESS_LIMIT: Final = RateLimit(burst=20, interval_s=6.0)
USER_LIMIT: Final = RateLimit(burst=100, interval_s=10.0)


class LoginRateLimiter:
    """Rate-limits failed logins by address and by user. `now` is monotonic, in seconds."""

    def __init__(self) -> None:
        # For each bucket, the time when all its failures will have expired.
        self._drained_at: OrderedDict[tuple[str, str], float] = OrderedDict()
        self._users_drained_at = [0.0] * USER_BUCKETS
        self._trusted: OrderedDict[tuple[str, str], None] = OrderedDict()

    def retry_after_s(self, user: str, address: str, now: float) -> float:
        """Return the seconds until the next attempt is allowed, or 0 if it is allowed now.

        `user` is "" for a login with a token, which is limited only by address.
        """
        address_debt_s = self._drained_at.get(self._key(user, address), now) - now
        wait_s = address_debt_s - (ADDRESS_LIMIT.burst - 1) * ADDRESS_LIMIT.interval_s
        if user and not self.is_trusted(user, address):
            user_debt_s = self._users_drained_at[_user_bucket(user)] - now
            wait_s = max(wait_s, user_debt_s - (USER_LIMIT.burst - 1) * USER_LIMIT.interval_s)
        return max(0.0, wait_s)

    def record_failure(self, user: str, address: str, now: float) -> None:
        """Count a failed login against the address and, unless it is trusted, against the user."""
        key = self._key(user, address)
        expires_at = max(self._drained_at.get(key, now), now) + ADDRESS_LIMIT.interval_s
        store_newest(self._drained_at, key, expires_at, size_max=ENTRIES_MAX)
        if user and not self.is_trusted(user, address):
            bucket = _user_bucket(user)
            drained_at = max(self._users_drained_at[bucket], now) + USER_LIMIT.interval_s
            self._users_drained_at[bucket] = drained_at

    def record_success(self, user: str, address: str) -> None:
        """Mark the address's network as trusted for this user, after a successful login."""
        store_newest(self._trusted, (user, client_network(address)), None, size_max=ENTRIES_MAX)

    def is_trusted(self, user: str, address: str) -> bool:
        """Return whether the user is known to have logged in from this address's network."""
        return (user, client_network(address)) in self._trusted

    def _key(self, user: str, address: str) -> tuple[str, str]:
        return (user if self.is_trusted(user, address) else "", client_network(address))


class ForwardedClients:
    """Limits how many clients of each forwarding machine have their own rate limit at a time.

    A compromised machine can invent client addresses.
    """

    def __init__(self) -> None:
        self._seen_at: dict[str, dict[str, float]] = {}

    def admit(self, machine: str, client: str, now: float) -> bool:
        """Record a login attempt, and return whether the client has its own rate limit."""
        since = now - ADDRESS_LIMIT.burst * ADDRESS_LIMIT.interval_s
        recent = {each: at for each, at in self._seen_at.get(machine, {}).items() if at > since}
        if client in recent or len(recent) < FORWARDED_CLIENTS_MAX:
            recent[client] = now
        self._seen_at[machine] = recent
        return client in recent


def _user_bucket(user: str) -> int:
    # String hashes are randomized per process, so an attacker cannot compute names that share a
    # bucket.
    return hash(user) % USER_BUCKETS
