"""Definitions about peer hosts that the leader and the agents share: digests and promise time."""

import hashlib
from collections.abc import Iterable, Mapping
from typing import Final

DIGEST_CHARACTERS: Final = 16
# When all its peers have promised to start no guest, a host keeps its guests for the duration of a
# lease, but at least this long, because the ports of a rebooted switch come up one after another.
# Failover after the loss of a single host never waits for this.
PROMISED_S_MIN: Final = 6.0
# After this long without a grant to any host, it is no longer certain that some host has held a
# lease all the time.
GRANT_GAP_S_MAX: Final = 2.0


def peers_digest(uuids: Iterable[str]) -> str:
    """Return a digest of a set of host UUIDs, independent of their order."""
    joined = "\n".join(sorted(uuids))
    return hashlib.sha256(joined.encode()).hexdigest()[:DIGEST_CHARACTERS]


def addresses_digest(addresses: Mapping[str, str]) -> str:
    """Return a digest of these hosts and their addresses."""
    return peers_digest(f"{uuid} {address}" for uuid, address in addresses.items())
