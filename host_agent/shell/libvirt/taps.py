"""Maps each tap device of the host to its domain and virtual NIC."""

from typing import Any

import libvirt

from host_agent.core.domains.nic_locks import read_taps
from host_agent.core.domains.xml import NAME_PREFIX, read_metadata
from host_agent.core.networks.filter_state import Tap
from host_agent.shell.libvirt.live_xml import observe_xml
from shared.protocol.guest_networks import GuestNic


def list_taps(connection: Any) -> dict[str, Tap]:
    """Return the guest NIC behind each tap device of the active domains, by device name.

    Unmanaged domains are included. A tap is marked `is_foreign` if its domain has neither vmpool's
    metadata nor its name prefix.
    """
    taps = {}
    for domain in connection.listAllDomains(libvirt.VIR_CONNECT_LIST_DOMAINS_ACTIVE):
        try:
            xml = observe_xml(domain)
        except libvirt.libvirtError as error:
            if error.get_error_code() != libvirt.VIR_ERR_NO_DOMAIN:
                raise
            continue
        # Check the name too. The source of an incoming migration controls the metadata, but not the
        # name.
        is_foreign = read_metadata(xml) is None and not domain.name().startswith(NAME_PREFIX)
        for mac, name in read_taps(xml).items():
            taps[name] = Tap(GuestNic(domain.UUIDString(), mac), is_foreign=is_foreign)
    return taps
