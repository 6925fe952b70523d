"""What leader and hosts agree on about peers: digests of those that a host knows, and for how long their word counts."""

import hashlib
from collections.abc import Iterable, Mapping
from typing import Final

DIGEST_CHARACTERS: Final = 16
# When all its peers have promised to start nothing, a host keeps its guests for a lease, and for so long at least: after a
# switch has restarted, its ports come up one after another. No restart after the loss of a single host waits for this.
PROMISED_S_MIN: Final = 6.0


def peers_digest(uuids: Iterable[str]) -> str:
    """Return a digest of these hosts, independent of their order."""
    joined = "\n".join(sorted(uuids))
    return hashlib.sha256(joined.encode()).hexdigest()[:DIGEST_CHARACTERS]


def addresses_digest(addresses: Mapping[str, str]) -> str:
    """Return a digest of these hosts and their addresses."""
    return peers_digest(f"{uuid} {address}" for uuid, address in addresses.items())
