"""The removal of the storage pools that earlier releases defined for LVM SRs."""

import uuid
from contextlib import closing
from pathlib import Path

import pytest

libvirt = pytest.importorskip("libvirt")
pytestmark = pytest.mark.libvirt


def test_only_vmpools_logical_pools_are_removed_and_none_is_stopped(tmp_path: Path) -> None:
    from host_agent.shell.libvirt.pools import retire_logical_pools

    (tmp_path / "node.xml").write_text("<node/>")
    with closing(libvirt.open(f"test://{tmp_path}/node.xml")) as connection:
        pools = []
        for kind, prefix in (("logical", "vmpool"), ("logical", "machine"), ("dir", "vmpool")):
            identity = uuid.uuid4()
            xml = (
                f"<pool type='{kind}'><name>{prefix}-{identity}</name><uuid>{identity}</uuid>"
                f"<source><name>{prefix}</name></source><target><path>/{kind}</path></target></pool>"
            )
            pools.append(pool := connection.storagePoolDefineXML(xml))
            pool.setAutostart(1)
            pool.create()

        retire_logical_pools(connection)
        assert [(x.isActive(), x.autostart()) for x in pools] == [(1, 0), (1, 1), (1, 1)]

        for pool in pools:
            pool.destroy()
        retire_logical_pools(connection)
        assert {x.name() for x in connection.listAllStoragePools()} == {x.name() for x in pools[1:]}
