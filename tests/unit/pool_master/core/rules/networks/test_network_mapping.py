"""A foreign network maps only to the same network, or to one that a user has chosen for it."""

import pytest

from pool_master.core.log.network_events import NetworkCreated
from pool_master.core.rules.networks.network_mapping import DISCOVERED_NAME_PREFIX, counterpart
from pool_master.core.state.network import NetworkConfig
from shared.xenapi.refs import NULL_NETWORK, NetworkRef
from tests.support.facts import a_pool
from tests.support.spec import given

# By UUID: the name, the bridge and `stands-for`.
NETWORKS = {
    "hosts": (f"{DISCOVERED_NAME_PREFIX}eth0", "br0", ""),
    "storage": ("storage", "br1", ""),
    "own": ("lan", "br2", ""),
    "guests": ("guests", "br3", "lan"),
    "twin-1": ("twin", "br4", ""),
    "twin-2": ("twin", "br5", ""),
    "chosen": ("chosen", "br6", "foreign"),
    "unnamed": ("", "br7", ""),
}


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        ({"name_label": "storage"}, "storage"),
        ({"name_label": "lan"}, "guests"),
        ({"name_label": "twin", "uuid": "foreign"}, "chosen"),
        ({"name_label": "dmz", "stands-for": "storage"}, "storage"),
        ({"name_label": f"{DISCOVERED_NAME_PREFIX}eno1", "bridge": "br0"}, "hosts"),
        # A mapping for another pool does not redirect a VM whose own network exists.
        ({"name_label": "lan", "uuid": "own"}, "own"),
        ({"name_label": "guests", "uuid": "guests", "stands-for": "lan"}, "guests"),
        ({"name_label": "dmz", "bridge": "br0"}, ""),
        ({"name_label": f"{DISCOVERED_NAME_PREFIX}eth1", "bridge": "br1"}, ""),
        ({"name_label": "twin"}, ""),
        ({"name_label": ""}, ""),
    ],
)
def test_only_an_unambiguous_match_counts(wanted: dict[str, str], expected: str) -> None:
    created = [
        NetworkCreated(
            network=NetworkRef(f"OpaqueRef:{uuid}"),
            uuid=uuid,
            config=NetworkConfig(
                name_label=name, bridge=bridge, other_config={"stands-for": alias}
            ),
        )
        for uuid, (name, bridge, alias) in NETWORKS.items()
    ]
    found = counterpart(given(*a_pool(), *created).pool, wanted)
    assert found == (f"OpaqueRef:{expected}" if expected else NULL_NETWORK)
