"""host.migrate_receive: which host and network a VM of another pool may come to."""

import pytest

from pool_master.core.api.accounts.session import Session
from pool_master.core.cross_pool.migrate_send import MigrateReceive
from pool_master.core.log.network_events import NetworkCreated
from pool_master.core.state.network import NetworkConfig
from pool_master.shell.api.tickets import Tickets
from shared.xenapi.enums import Role
from shared.xenapi.errors import HandleInvalid
from shared.xenapi.refs import NULL, NetworkRef, SessionRef
from tests.support.facts import HOST, a_pool
from tests.support.spec import given

ASKED = MigrateReceive(host=HOST, network=NetworkRef(NULL))
SESSION = Session(ref=SessionRef(NULL), uuid="1", role=Role.POOL_ADMIN)


async def test_a_pool_without_networks_receives_vms_and_one_with_networks_wants_one_named() -> None:
    bare = given(*a_pool(1)).pool
    assert not bare.networks
    assert Tickets().issue(bare, ASKED, SESSION, ())["host"] == HOST

    made = NetworkCreated(
        network=NetworkRef("OpaqueRef:n"), uuid="n", config=NetworkConfig(bridge="br0")
    )
    connected = given(*a_pool(1), made).pool
    with pytest.raises(HandleInvalid):
        Tickets().issue(connected, ASKED, SESSION, ())
