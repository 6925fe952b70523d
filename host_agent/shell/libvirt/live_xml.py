"""Reads a domain's XML for observations, without waiting for a QEMU that hangs.

Problem: since libvirt 11, a request for the XML waits up to 30 s for the domain's current call. A
few guests on stalled storage would thus make every scan of the host's domains time out.

Mechanism: if the domain stays busy, its XML is taken from libvirt's status file, which libvirt
rewrites after each change of a running domain. This also works after a restart of the agent.

Safety: that file has private elements, and may precede the call in progress. Its XML must therefore
never be passed back to libvirt. An operation that changes a domain uses `XMLDesc`.
"""

import time
from contextlib import suppress
from typing import Any, Final
from xml.etree.ElementTree import ParseError, tostring

import defusedxml.ElementTree
import libvirt

from host_agent.shell.qemu.pid_files import run_directory

XML_WAITS_FOR_CALLS: Final = libvirt.getVersion() >= 11_000_000
BUSY_TIMEOUT_S: Final = 1.0
POLL_INTERVAL_S: Final = 0.005


def observe_xml(domain: Any) -> str:
    """Return the domain's current XML. This waits for QEMU only if there is no status file."""
    if XML_WAITS_FOR_CALLS and _stays_busy(domain) and (saved := read_status_file(domain)):
        return saved
    return str(domain.XMLDesc(0))


def _stays_busy(domain: Any) -> bool:
    """Return whether other calls have occupied the domain for BUSY_TIMEOUT_S."""
    deadline = time.monotonic() + BUSY_TIMEOUT_S
    with suppress(libvirt.libvirtError):  # The domain is not running, or has disappeared.
        while (control := domain.controlInfo())[0] != libvirt.VIR_DOMAIN_CONTROL_OK:
            state, _, duration_ms = control
            # During a job such as a migration, the duration is the job's, and not the call's.
            is_call = state == libvirt.VIR_DOMAIN_CONTROL_OCCUPIED
            if (is_call and duration_ms >= 1000 * BUSY_TIMEOUT_S) or time.monotonic() >= deadline:
                return True
            time.sleep(POLL_INTERVAL_S)
    return False


def read_status_file(domain: Any) -> str:
    """Return the XML that libvirt has last saved for a running domain, or "" if there is none."""
    path = run_directory(domain.connect().getURI()) / f"{domain.name()}.xml"
    with suppress(OSError, ParseError):
        saved = defusedxml.ElementTree.fromstring(path.read_bytes()).find("domain")
        if saved is not None and saved.findtext("uuid") == domain.UUIDString():
            return tostring(saved, encoding="unicode")
    return ""
