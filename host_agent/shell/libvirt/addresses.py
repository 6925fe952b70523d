"""Defines a domain with the device addresses that the pool has recorded.

See docs/design/guests.md#device-addresses.
"""

from typing import Any

import libvirt
import structlog

from host_agent.core.domains.addresses import (
    with_drive_positions,
    with_pci_addresses,
    with_spare_bridge,
)
from host_agent.core.domains.pci_xml import with_further_functions
from host_agent.core.domains.xml import read_metadata
from shared.protocol.requests.found_domains import HARDWARE

log = structlog.get_logger(__name__)


def define_with_addresses(connection: Any, xml: str) -> Any:
    """Define a domain with the addresses in its metadata, and return libvirt's domain.

    If libvirt rejects the addresses, it assigns its own, so that the guest can still start. An
    i440FX without a slot for hot-plugging gets another bridge. A passed-through card gets its
    remaining functions.

    Raises:
        libvirt.libvirtError: the definition is invalid for another reason.
    """
    domain = connection.defineXML(xml)
    if (metadata := read_metadata(xml)) is None:
        return domain
    # The definition of an adopted domain has its own PCI controllers.
    is_adopted = bool(metadata.config.platform.get(HARDWARE))
    try:
        if addresses := metadata.config.addresses:
            if (moved := with_drive_positions(xml, addresses)) != xml:
                domain = connection.defineXML(moved)
            if pinned := with_pci_addresses(_expanded(domain), addresses, keeps_buses=is_adopted):
                domain = connection.defineXML(pinned)
        if extended := with_spare_bridge(_expanded(domain)):
            domain = connection.defineXML(extended)
    except libvirt.libvirtError as error:
        if not connection.isAlive():
            raise
        log.warning("domain.addresses_rejected", vm=metadata.vm_uuid, error=str(error))
    if cards := [x for x in metadata.config.pci_devices if len(x.functions) > 1]:
        try:
            domain = connection.defineXML(with_further_functions(_expanded(domain), cards))
        except libvirt.libvirtError:
            domain.undefineFlags(libvirt.VIR_DOMAIN_UNDEFINE_NVRAM)
            raise
    return domain


def _expanded(domain: Any) -> str:
    return str(domain.XMLDesc(libvirt.VIR_DOMAIN_XML_INACTIVE | libvirt.VIR_DOMAIN_XML_SECURE))
