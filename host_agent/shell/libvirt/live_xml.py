"""Reads a domain's XML for observations, without waiting for a QEMU that hangs.

Problem: since libvirt 11, a request for the XML waits up to 30 s for the domain's current call. A
few guests on stalled storage would thus make every scan of the host's domains time out.

Mechanism: if the domain stays busy, its XML is taken from libvirt's status file. Unlike a cache,
that file is also available after a restart of the agent.

Safety: that file has private elements, and may precede the call in progress. Its XML must therefore
never be passed back to libvirt. An operation that changes a domain uses `XMLDesc`.
"""

import time
from contextlib import suppress
from typing import Any, Final

import libvirt

from host_agent.shell.qemu.status_files import read_saved_xml

XML_WAITS_FOR_CALLS: Final = libvirt.getVersion() >= 11_000_000
# Short, because a scan waits this long for each guest that hangs.
BUSY_TIMEOUT_S: Final = 0.1
POLL_INTERVAL_S: Final = 0.005


def observe_xml(domain: Any) -> str:
    """Return the domain's current XML. This waits for QEMU only if there is no status file."""
    if XML_WAITS_FOR_CALLS and stays_busy(domain):
        saved = read_saved_xml(domain.connect().getURI(), domain.name())
        if xml := saved.get(domain.UUIDString()):
            return xml
    return str(domain.XMLDesc(0))


def stays_busy(domain: Any) -> bool:
    """Return whether other calls occupy the domain for the next BUSY_TIMEOUT_S."""
    deadline = time.monotonic() + BUSY_TIMEOUT_S
    with suppress(libvirt.libvirtError):  # The domain is not running, or has disappeared.
        while domain.controlInfo()[0] != libvirt.VIR_DOMAIN_CONTROL_OK:
            if time.monotonic() >= deadline:
                return True
            time.sleep(POLL_INTERVAL_S)
    return False
