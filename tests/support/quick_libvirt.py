"""Runs the product's libvirt adapter on libvirt's test driver.

The driver's guests start immediately and react to every request. It lacks some features of the QEMU
driver, and has no disks, networks or bridges. This module patches those gaps in the test process,
so the product needs no special cases.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import pytest

from host_agent.core.domains.xml import read_metadata
from host_agent.shell.libvirt import connection, devices, hypervisor, process, settings
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.settings import LibvirtSettings
from host_agent.shell.networks.interfaces import MachineNetworks

URI: Final = "test:///default"


def quick_hypervisor(suspend_directory: str = "") -> LibvirtHypervisor:
    """Return a hypervisor adapter for the test driver, for use within `patched_test_driver`."""
    return LibvirtHypervisor(LibvirtSettings(uri=URI, suspend_directory=suspend_directory))


@contextmanager
def patched_test_driver() -> Iterator[None]:
    """Emulate the features that libvirt's test driver lacks during the block."""
    import libvirt

    def create(domain: Any, flags: int = 0) -> None:
        # Starting and then pausing is equivalent, because these guests execute nothing.
        domain.create()
        if flags & libvirt.VIR_DOMAIN_START_PAUSED:
            domain.suspend()

    original_restore = libvirt.virConnect.restoreFlags

    def restore(link: Any, path: str, xml: str, _flags: int) -> None:
        # The driver cannot restore with a different definition, so replace the one in the file
        # first.
        link.saveImageDefineXML(path, xml, 0)
        original_restore(link, path, None, 0)
        metadata = read_metadata(xml)
        assert metadata is not None
        link.lookupByUUIDString(metadata.vm_uuid).suspend()

    original_dump = libvirt.virDomain.coreDumpWithFormat

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(libvirt.virDomain, "createWithFlags", create)
        patch.setattr(libvirt.virConnect, "restoreFlags", restore)
        patch.setattr(
            libvirt.virDomain, "coreDumpWithFormat", lambda *given: original_dump(*given[:-1], 0)
        )
        # A second connection to the test driver would see a different host.
        patch.setattr(process, "is_shared_connection", lambda _uri: True)
        patch.setattr(connection, "prepare_host", lambda _uri, xml, **_: xml)
        patch.setattr(devices, "create_internal_bridges", lambda _nics: None)
        patch.setattr(devices, "assert_disk_exists", lambda _source: None)
        patch.setattr(devices, "add_backing_chains", lambda xml: xml)
        patch.setattr(settings, "can_create_bridges", lambda: True)
        patch.setattr(settings, "free_interfaces", dict)
        patch.setattr(hypervisor, "can_create_bridges", lambda: False)
        patch.setattr(MachineNetworks, "observe", lambda _self: ())
        yield
