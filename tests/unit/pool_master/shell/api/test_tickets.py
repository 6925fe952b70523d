"""host.migrate_receive: which host and network a VM of another pool may come to."""

import pytest

from pool_master.core.cross_pool.migrate_send import MigrateReceive
from pool_master.core.log.network_events import NetworkCreated
from pool_master.core.state.network import NetworkConfig
from pool_master.shell.api.tickets import Tickets
from shared.xenapi.errors import HandleInvalid
from shared.xenapi.refs import NULL, NetworkRef
from tests.support.facts import HOST, a_pool
from tests.support.spec import given
from tests.unit.pool_master.shell.api.callers import SESSION

ASKED = MigrateReceive(host=HOST, network=NetworkRef(NULL))


async def test_migrate_receive_requires_a_network_only_if_the_pool_has_networks() -> None:
    bare = given(*a_pool(1)).pool
    assert not bare.networks
    assert Tickets().issue(bare, ASKED, SESSION, ())["host"] == HOST

    made = NetworkCreated(
        network=NetworkRef("OpaqueRef:n"), uuid="n", config=NetworkConfig(bridge="br0")
    )
    connected = given(*a_pool(1), made).pool
    with pytest.raises(HandleInvalid):
        Tickets().issue(connected, ASKED, SESSION, ())
