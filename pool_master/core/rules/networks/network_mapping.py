"""Maps a network that a VM used in another pool, or in the past, to a network of this pool.

A wrong match connects a guest to a network that the user did not select, whereas a missing match
only isolates the guest or fails with an error. A match must therefore be unambiguous
(docs/design/backups.md#copies-and-networks).

A bridge name alone is no evidence: `br0` can be the DMZ in one pool and the hosts' network in
another. It counts only between networks that no user has named.

A scoped user's import omits the NIC, because that user could otherwise create the network for
another team's later import. The link state is part of a NIC. Only a VM without a source gets a
default network.
"""

import re
from collections.abc import Mapping
from typing import Final

from pool_master.core.state.network import Network
from pool_master.core.state.pool import Pool
from shared.xenapi.refs import NULL_NETWORK, NetworkRef
from shared.xenapi.vm_keys import STANDS_FOR

# The name of a discovered network begins with this text, as in XenServer.
DISCOVERED_NAME_PREFIX: Final = "Pool-wide network associated with "
# The pool reuses such a name for the next new network, which may be a different VLAN.
_GENERATED_BRIDGE: Final = re.compile(r"xapi\d+", re.ASCII)


def counterpart(pool: Pool, wanted: Mapping[str, str]) -> NetworkRef:
    """Return this pool's network that corresponds to `wanted`, or NULL_NETWORK if none does.

    `wanted` describes the original network with the keys `uuid`, `name_label`, `bridge` and
    `stands-for`, all optional. The first of these rules that matches any network decides:

    1. A network's `stands-for` is the UUID.
    2. A network has the UUID, so it is the original itself.
    3. A network's `stands-for` is the name.
    4. The original's `stands-for` is a network's UUID or name.
    5. A network has the name.
    6. A network has the bridge, and neither network was named by a user.

    If the rule matches several networks, the result is NULL_NETWORK.
    """
    uuid, name, alias = (wanted.get(key, "") for key in ("uuid", "name_label", STANDS_FOR))
    bridge = _unnamed_bridge(name, wanted.get("bridge", ""))
    rules = (
        lambda network: uuid and _stands_for(network) == uuid,
        lambda network: network.uuid == uuid,
        lambda network: name and _stands_for(network) == name,
        lambda network: alias and alias in {network.uuid, network.config.name_label},
        lambda network: name and network.config.name_label == name,
        lambda network: (
            bridge and _unnamed_bridge(network.config.name_label, network.config.bridge) == bridge
        ),
    )
    for matches in rules:
        if found := [network.ref for network in pool.networks.values() if matches(network)]:
            return found[0] if len(found) == 1 else NULL_NETWORK
    return NULL_NETWORK


def _stands_for(network: Network) -> str:
    return network.config.other_config.get(STANDS_FOR, "")


def _unnamed_bridge(name: str, bridge: str) -> str:
    """Return a network's bridge, or "" if a user has named the network or a pool has named the bridge."""
    is_unnamed = not name or name.startswith(DISCOVERED_NAME_PREFIX)
    return bridge if is_unnamed and not _GENERATED_BRIDGE.fullmatch(bridge) else ""
