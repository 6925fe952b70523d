"""Adoption of domains whose disks are volumes of libvirt's storage pools, with its test driver."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import libvirt
import pytest

from host_agent.core.domains.xml import read_disks
from host_agent.shell.libvirt.adoption import _adopt, find_domains
from shared.protocol.requests.found_domains import HARDWARE, FindDomains, FoundDomain
from shared.protocol.storage import DiskConfig
from tests.contract.hypervisors import config


@pytest.fixture
def domain(tmp_path: Path) -> Iterator[Any]:
    """A halted domain, whose disk is the volume web.raw of the pool images."""
    (tmp_path / "web.raw").write_bytes(b"data")
    (node := tmp_path / "node.xml").write_text(
        f"""<node><pool type='dir'><name>images</name><target><path>{tmp_path}</path></target>
        <volume><name>web.raw</name><capacity>4</capacity></volume></pool></node>"""
    )
    connection = libvirt.open(f"test://{node}")
    yield connection.defineXML(
        """<domain type='test'><name>web</name><memory>131072</memory>
        <os><type arch='x86_64'>hvm</type></os><devices><disk type='volume'>
        <source pool='images' volume='web.raw'/><target dev='vda' bus='virtio'/></disk></devices>
        </domain>"""
    )
    connection.close()


def found(domain: Any) -> FoundDomain:
    return find_domains(domain.connect(), FindDomains()).domains[0]


def test_a_volume_is_adopted_as_its_file_once_the_guest_is_shut_down(
    domain: Any, tmp_path: Path
) -> None:
    domain.create()
    assert found(domain).obstacles == (
        "its disk vda is a volume of a libvirt storage pool: shut it down first",
    )
    domain.destroy()
    disk = DiskConfig(device="vda", source=str(tmp_path / "new.raw"), format="raw")
    platform = {HARDWARE: found(domain).hardware}
    wanted = config(7, vm_uuid=domain.UUIDString(), adopts=True, disks=(disk,), platform=platform)

    _adopt(domain.connect(), wanted)

    (defined,) = read_disks(domain.XMLDesc(0))
    assert Path(defined.source).resolve() == Path(disk.source)
    assert Path(disk.source).read_bytes() == b"data"


def test_a_volume_of_a_stopped_storage_pool_is_an_obstacle(domain: Any) -> None:
    domain.connect().storagePoolLookupByName("images").destroy()
    (obstacle,) = found(domain).obstacles
    assert obstacle.startswith("its disk vda is not a file in an active storage pool: start")
