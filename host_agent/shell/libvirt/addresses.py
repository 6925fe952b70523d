"""Defines a domain with the device addresses that the pool has recorded (ADR 77)."""

from typing import Any

import libvirt
import structlog

from host_agent.core.domains.addresses import with_drive_positions, with_pci_addresses
from host_agent.core.domains.xml import read_metadata
from shared.protocol.requests.found_domains import HARDWARE

log = structlog.get_logger(__name__)


def define_with_addresses(connection: Any, xml: str) -> Any:
    """Define a domain with the addresses in its metadata, and return libvirt's domain.

    If libvirt rejects the addresses, it assigns its own, so that the guest can still start.

    Raises:
        libvirt.libvirtError: the definition is invalid for another reason.
    """
    domain = connection.defineXML(xml)
    metadata = read_metadata(xml)
    if metadata is None or not (addresses := metadata.config.addresses):
        return domain
    # The definition of an adopted domain has its own PCI controllers.
    is_adopted = bool(metadata.config.platform.get(HARDWARE))
    try:
        if (moved := with_drive_positions(xml, addresses)) != xml:
            domain = connection.defineXML(moved)
        expanded = domain.XMLDesc(libvirt.VIR_DOMAIN_XML_INACTIVE | libvirt.VIR_DOMAIN_XML_SECURE)
        if pinned := with_pci_addresses(expanded, addresses, keeps_buses=is_adopted):
            domain = connection.defineXML(pinned)
    except libvirt.libvirtError as error:
        if not connection.isAlive():
            raise
        log.warning("domain.addresses_rejected", vm=metadata.vm_uuid, error=str(error))
    return domain
